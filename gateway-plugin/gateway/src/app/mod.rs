//! Wires up the components of a gateway process, starts them and shuts them down.

mod run;

pub use run::{RunError, Running, run, start};
