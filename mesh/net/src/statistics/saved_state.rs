//! [`SavedState`]: statistics about the state file.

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
    /// Why the file was ignored at startup, if it was.
    pub ignored: Option<String>,
}
