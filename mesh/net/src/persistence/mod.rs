//! Persistence: saves the replica and the operators' commands to disk, so that they survive a restart of all gateways.
//!
//! [`saver`] schedules the saves, and [`restore`] loads the files at startup. [`state_file`] defines their format, and
//! [`state_dir`] their names and which ones may be replaced. A [`claim`] keeps other meshes out of the directory.

pub(crate) mod claim;
pub(crate) mod restore;
pub(crate) mod saver;
pub(crate) mod state_dir;
pub(crate) mod state_file;
