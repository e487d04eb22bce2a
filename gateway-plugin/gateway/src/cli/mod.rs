//! The `covey` command line: argument parsing and the operator commands.
//!
//! Most commands query a running gateway's admin port. They return their output as text, which [`crate::program`]
//! prints.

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
pub mod rotate_secret;
pub mod status;
pub mod trace;
pub mod workers;

pub use client::ToolError;
