//! `covey picker`: an endpoint picker (EPP) for Envoy, as defined by the Gateway API Inference Extension.
//!
//! ```text
//! client ──HTTP──▶ Envoy ──HTTP──▶ worker
//!                   │ ▲
//!   headers, bodies │ │ selected endpoints
//!                   ▼ │
//!                  picker ──▶ Router
//! ```
//! Envoy's `ext_proc` filter calls the picker over gRPC for every request, and forwards the request to the endpoint in
//! the reply. Configuration, the mesh, the admin port and admission control work as in a gateway.

mod endpoints;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod grpc;
pub mod messages;
mod pick;
mod process;
mod received;
mod replies;

pub(crate) use self::grpc::{health_server, server};
