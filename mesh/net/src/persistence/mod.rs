//! Persistence: saves the replica to disk, so that a restarted gateway does not begin with empty coverage.
//!
//! Start at [`saver`], which schedules the saves and restores the replica at startup. [`state_file`] defines the format.

pub(crate) mod saver;
pub(crate) mod state_file;
