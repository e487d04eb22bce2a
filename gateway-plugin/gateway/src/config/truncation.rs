//! [`CompleteFiles`] recognizes a credential file whose copying was interrupted. The first half of a key must not become a
//! valid key.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};

use super::secrets::Secret;

/// What the credential files have contained since the gateway started.
#[derive(Clone, Default)]
pub(super) struct CompleteFiles {
    latest: BTreeMap<PathBuf, String>,
    /// The hashes of all contents. An operator can go back to one of them, even if it is the start of a later one.
    accepted: HashSet<Secret>,
}

impl CompleteFiles {
    /// Records a file's new content.
    ///
    /// # Errors
    /// Fails if the content is the start of the previous one, and ends within a word.
    pub(super) fn accept(&mut self, path: &Path, text: &str) -> Result<(), String> {
        let is_in_word = |character: char| !character.is_whitespace();
        let missing = self.latest.get(path).and_then(|old| old.strip_prefix(text));
        let is_cut_off =
            text.ends_with(is_in_word) && missing.is_some_and(|rest| rest.starts_with(is_in_word));

        let hash = Secret::new(text);
        if is_cut_off && !self.accepted.contains(&hash) {
            return Err("it is cut off in the middle of a line".to_owned());
        }
        self.accepted.insert(hash);
        self.latest.insert(path.to_owned(), text.to_owned());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_a_line_is_refused_unless_it_was_once_the_whole_file() {
        let mut files = CompleteFiles::default();
        let contents = ["old", "oldnew\nnext\n", "oldne", "oldnew\n", "old"];
        let results = contents.map(|text| files.accept(Path::new("key"), text).is_ok());
        assert_eq!(results, [true, true, false, true, true]);
    }
}
