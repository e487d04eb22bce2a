//! [`SavedState`]: statistics about the state files.

use crate::persistence::state_dir::UnusedFile;

/// The results of loading and saving the state file since the process started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedState {
    /// Number of files that were written.
    pub saves: u64,
    /// Number of files that could not be written.
    pub failures: u64,
    /// Size of the last file that was read or written, in bytes.
    pub bytes: u64,
    /// The error from the last save, or `None` if it succeeded.
    pub error: Option<String>,
    /// The files that the gateway could not use, as of its start or its last save.
    pub unused: Vec<UnusedFile>,
}

impl SavedState {
    /// Returns the unused files that an operator should look at.
    pub fn needs_attention(&self) -> impl Iterator<Item = &UnusedFile> {
        self.unused.iter().filter(|file| file.needs_attention)
    }
}
