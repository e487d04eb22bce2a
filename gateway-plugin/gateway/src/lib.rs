//! The parts of the `covey` binary: command line ([`cli`]), settings ([`config`]), HTTP gateway ([`server`]), admin port
//! ([`admin`]), and the [`dashboard`] with its snapshots ([`status`]).
//!
//! The simulator uses the dashboard alone (feature `dashboard`). Not here: routing and coverage (`covey`).

#[cfg(feature = "server")]
pub mod admin;
#[cfg(feature = "server")]
pub mod cli;
#[cfg(feature = "server")]
pub mod config;
#[cfg(feature = "dashboard")]
pub mod dashboard;
#[cfg(feature = "otel")]
pub mod otel;
#[cfg(feature = "server")]
pub mod server;
pub mod status;
