//! [`Stable`] debounces the polling of the mesh secret file, because a single poll can see a file that is half written.

/// The latest content of a file.
pub(super) struct Stable<T> {
    last: Option<T>,
    is_applied: bool,
}

impl<T: PartialEq> Stable<T> {
    pub(super) const fn new() -> Self {
        Self {
            last: None,
            is_applied: false,
        }
    }

    /// Records a poll. Returns its content once, when two consecutive polls agree on it.
    pub(super) fn poll(&mut self, content: T) -> Option<T> {
        if self.last.as_ref() != Some(&content) {
            self.last = Some(content);
            self.is_applied = false;
            return None;
        }

        let was_applied = std::mem::replace(&mut self.is_applied, true);
        (!was_applied).then_some(content)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_that_only_one_poll_sees_is_never_applied() {
        let mut stable = Stable::new();
        let polls = ["old", "old", "old", "", "new", "new", "new"];
        let applied: Vec<_> = polls
            .into_iter()
            .filter_map(|content| stable.poll(content))
            .collect();
        assert_eq!(applied, ["old", "new"]);
    }
}
