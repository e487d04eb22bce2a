//! The implementation of the `covey` binary.
//!
//! - [`app`] wires up a [`gateway`], starts it and shuts it down.
//! - [`config`] and `reload` parse, validate and hot-reload the settings.
//! - `discovery` finds workers in DNS and Kubernetes.
//! - [`lifecycle`] tracks readiness and graceful shutdown. `client_gate` makes authentication fail closed.
//! - `proxy` (for HTTP clients) and [`picker`] (for Envoy) are the front ends of the router in the [`covey`] library.
//! - [`http`] has what both front ends need: listeners, TLS, API keys and resource limits.
//! - [`admin`] is the admin server, and [`cli`] has the commands that query it.
//! - [`telemetry`] exports metrics, traces and logs. The admin server shows snapshots with [`covey_dashboard`].
//! - [`embedded`] offers the admin server to gateways that embed the library.
//! - `traffic` records requests for replay in the simulator.

pub mod admin;
pub mod app;
pub mod cli;
mod client_gate;
mod clock;
pub mod config;
mod discovery;
pub mod embedded;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub mod gateway;
pub mod http;
pub mod lifecycle;
pub mod picker;
pub mod program;
mod proxy;
mod reload;
pub mod telemetry;
mod traffic;
