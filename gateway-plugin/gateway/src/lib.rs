//! The implementation of the `covey` binary.
//!
//! - [`app`] wires up a [`gateway`], starts it and shuts it down.
//! - [`config`] and `reload` parse, validate and hot-reload the settings.
//! - `discovery` finds workers in DNS and Kubernetes.
//! - [`lifecycle`] tracks readiness and graceful shutdown.
//! - `proxy` (for HTTP clients) and [`picker`] (for Envoy) are the front ends of the router in the [`covey`] library.
//! - [`http`] has what both front ends need: listeners, TLS, API keys and resource limits.
//! - [`admin`] is the admin server, and [`cli`] has the commands that query it.
//! - [`dashboard`] displays [`covey_status`] snapshots, and [`telemetry`] exports metrics, traces and logs.
//! - `embedded`, behind the feature of that name, offers the admin server to gateways that embed the library.
//! - `traffic` records requests for replay in the simulator.
//!
//! The `dashboard` feature builds the dashboard without the server, so that the simulator can reuse it.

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
#[cfg(feature = "embedded")]
pub mod embedded;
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
