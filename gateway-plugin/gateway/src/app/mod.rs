//! The running process: connects the parts of a gateway, and starts and stops them.

mod run;

pub use run::{RunError, Running, run, start};
