//! Runs Covey's replication protocol over QUIC.
//!
//! The protocol itself is a sans-IO state machine, [`Node`](covey_mesh::node::Node). This crate drives it on a
//! dedicated *mesh thread*, and supplies connections, peer discovery, timers and persistence. Call [`start()`] with a
//! [`MeshConfig`], submit local events through the returned [`Mesh`], and implement [`Host`] to receive changes.
//!
//! Request threads never wait for the mesh thread, even if it panics or stalls (I11: a mesh fault never fails a
//! request).

mod addresses;
mod clock;
mod config;
mod context;
mod counters;
mod dial;
mod dial_plan;
mod driver;
mod event_log;
mod failure_detector;
mod framing;
mod handshake;
mod identity;
mod link;
mod links;
mod log_limiter;
mod loss_meter;
mod membership;
mod mesh;
mod metrics;
mod network;
mod on_request;
mod own_address;
mod platform;
mod queries;
mod questions;
mod queue;
mod reauthentication;
mod refusals;
mod sampling;
mod saver;
mod secret;
mod secrets;
mod shared;
mod start;
mod start_error;
mod state_file;
mod streams;
#[cfg(test)]
mod tests;
mod tls;
mod transport;
mod udp_port;
mod watchdog;
mod wire_versions;

pub use addresses::{AddressProblem, Addresses, PeerAddress};
pub use config::{Advertise, MeshConfig, NetConfig, StateConfig};
pub use log_limiter::{LogDecision, LogLimiter, LogLimiterConfig};
pub use mesh::Mesh;
pub use metrics::{ByClass, LinkFailure, LinkSnapshot, NetSnapshot, Quantiles, SavedState};
pub use queries::{QUERY_TIMEOUT, QueryError};
pub use questions::Question;
pub use refusals::RefusalCause;
pub use secret::{
    ACCEPTED_SECRETS_MAX, SECRET_BYTES_MAX, SECRET_BYTES_MIN, SecretError, derive_hash_key,
    hash_key_text, load_secret,
};
pub use secrets::Secrets;
pub use shared::{BasicStatus, COMMANDS_MAX};
pub use start::start;
pub use start_error::StartError;
pub use wire_versions::WireVersions;

pub use covey_mesh::host::{Host, MakeHost, NoHost};
