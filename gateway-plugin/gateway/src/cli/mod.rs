//! The command line of `covey`, and the commands that query the admin port.

pub mod args;
pub(crate) mod client;
pub mod diff;
pub mod explain;
pub mod gateway;
pub mod indexer;
pub mod picker;
pub mod status;

pub use client::ToolError;
