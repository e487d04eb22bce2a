//! The tasks that drive the router with real sockets and clocks. This is the only module with I/O.

mod connection;
pub(crate) mod covey;
mod mesh_event_log;
mod peers;
pub(crate) mod registry;
pub mod runner;
pub(crate) mod subscribers;
pub mod workers;
pub mod zmtp;
