//! [`UnknownModels`] bounds the names under which failures are counted when no worker serves the requested model (I9).

use std::collections::BTreeMap;

use covey_mesh::input::sanitize_text;
use covey_router::ANY_MODEL;
use smol_str::SmolStr;

/// How many such names a gateway reports at a time. Clients can make up any number of them.
const NAMES_MAX: usize = 8;
/// How long a name keeps its place without a request. This is at least as long as its counts are displayed.
const RETENTION_MS: u64 = 15 * 60_000;

/// The names in use, each with the Unix time of its latest request.
#[derive(Debug, Default)]
pub(super) struct UnknownModels(BTreeMap<SmolStr, u64>);

impl UnknownModels {
    /// Returns the name under which to count a request for `model`: its own, or [`ANY_MODEL`] if there is no room.
    pub(super) fn name(&mut self, model: &str, now_ms: u64) -> SmolStr {
        self.0
            .retain(|_, at_ms| now_ms.saturating_sub(*at_ms) < RETENTION_MS);

        let name = sanitize_text(model);
        if name.is_empty() || (self.0.len() >= NAMES_MAX && !self.0.contains_key(&name)) {
            return ANY_MODEL.into();
        }
        self.0.insert(name.clone(), now_ms);
        name
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn made_up_names_are_bounded_and_expire() {
        let mut models = UnknownModels::default();
        let names: BTreeSet<_> = (0..1_000)
            .map(|nth| models.name(&nth.to_string(), nth))
            .collect();
        assert_eq!(names.len(), NAMES_MAX + 1);
        assert_eq!(models.name("real", 1_000 + RETENTION_MS), "real");
    }
}
