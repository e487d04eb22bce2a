//! Wires up the components of a gateway process, starts them and shuts them down.

pub(crate) mod control_plane;
mod run;

pub(crate) use run::bind;
pub use run::{RunError, Running, run, start};
