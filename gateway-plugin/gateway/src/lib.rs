//! The parts of the `covey` binary.
//!
//! - [`app`] connects the parts of a [`gateway`], and starts and stops them. No other module imports it.
//! - [`config`], `reload`, `discovery` and [`lifecycle`]: settings and their changes; DNS and Kubernetes; readiness.
//! - [`http`]: listeners, TLS, API keys and limits.
//! - `proxy` and [`picker`]: two front ends of the router in the library [`covey`].
//! - [`admin`] and [`cli`]: the admin server; the command line and the clients of that server.
//! - [`dashboard`] and [`telemetry`]: pages for the snapshots of [`covey_status`]; metrics, traces and logs.
//! - `traffic`: recordings of requests for the simulator.
//!
//! The simulator uses only the dashboard (feature `dashboard`).

#[cfg(feature = "server")]
pub mod admin;
#[cfg(feature = "server")]
pub mod app;
#[cfg(feature = "server")]
pub mod cli;
#[cfg(feature = "server")]
mod clock;
#[cfg(feature = "command-line")]
pub mod command_line;
#[cfg(feature = "server")]
pub mod config;
#[cfg(feature = "dashboard")]
pub mod dashboard;
#[cfg(feature = "server")]
mod discovery;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
#[cfg(feature = "server")]
pub mod gateway;
#[cfg(feature = "server")]
pub mod http;
#[cfg(feature = "server")]
pub mod lifecycle;
#[cfg(feature = "server")]
pub mod picker;
#[cfg(feature = "server")]
pub mod program;
#[cfg(feature = "server")]
mod proxy;
#[cfg(feature = "server")]
mod reload;
#[cfg(feature = "server")]
pub mod telemetry;
#[cfg(feature = "server")]
mod traffic;
