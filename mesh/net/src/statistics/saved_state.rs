//! [`SavedState`]: statistics about the state files.

use std::time::SystemTime;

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

/// A file as it was at some moment. Another gateway that shares the directory may have replaced it since.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SeenFile {
    pub(crate) name: String,
    /// The file's size and modification time, or `None` if the disk did not respond.
    pub(crate) version: Option<(u64, SystemTime)>,
}

/// A file in the state directory that the gateway could not use, and keeps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnusedFile {
    pub(crate) file: SeenFile,
    /// Why the file could not be used.
    pub reason: String,
    /// False for the coverage that a standalone gateway leaves behind when it joins a mesh, which is no fault.
    pub needs_attention: bool,
}

impl UnusedFile {
    pub(crate) const fn new(file: SeenFile, reason: String) -> Self {
        Self {
            file,
            reason,
            needs_attention: true,
        }
    }

    /// Returns the file's name within the state directory.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.file.name
    }
}
