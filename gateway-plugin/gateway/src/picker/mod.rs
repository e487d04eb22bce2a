//! `covey picker`: an endpoint picker for Envoy, as the Gateway API Inference Extension defines it.
//!
//! ```text
//! client ──HTTP──▶ Envoy ──HTTP──▶ worker
//!                   │ ▲
//!    parts of the request and response │ selected endpoints
//!                   ▼ │
//!                  picker ──▶ Router
//! ```
//! Envoy calls the picker over gRPC with every request (its filter `ext_proc`), and forwards the request to the
//! endpoint in the reply. Configuration, mesh, admin port and admission are those of a gateway.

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
