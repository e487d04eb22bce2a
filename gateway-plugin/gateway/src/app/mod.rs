//! Wires up the components of a gateway process, starts them and shuts them down.

mod check;
pub(crate) mod control_plane;
mod run;

pub(crate) use self::check::check;
pub(crate) use run::bind_operator_ports;
pub use run::{RunError, Running, run, start};
