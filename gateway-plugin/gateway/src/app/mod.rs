//! The running process: the state that all tasks share ([`Gateway`]), its start, reloads and shutdown.

pub(crate) mod clock;
pub(crate) mod gateway;
mod reload;
mod rotation;
mod run;

pub use gateway::{ConfigSource, Gateway, Readiness};
pub use run::{RunError, Running, run, start};
