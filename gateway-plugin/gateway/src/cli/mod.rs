//! The command line of `covey`, and the commands that query the admin port.

pub mod args;
pub(crate) mod client;
pub mod diff;
pub mod doctor;
pub mod explain;
mod fleet;
pub mod gateway;
mod incidents;
pub mod init;
pub mod picker;
pub mod status;
pub mod trace;
pub mod workers;

pub use client::ToolError;
