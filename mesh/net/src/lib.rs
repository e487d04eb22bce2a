//! Runs Covey's replication protocol over QUIC.
//!
//! The protocol itself is a sans-IO state machine, [`Node`](covey_mesh::node::Node). This crate drives it on a
//! dedicated *mesh thread*, and supplies connections, peer discovery, timers and persistence. Call [`start()`] with a
//! [`MeshConfig`], submit local events through the returned [`Mesh`], and implement [`Host`] to receive changes.
//!
//! Request threads never wait for the mesh thread, even if it panics or stalls (I11: a mesh fault never fails a
//! request).
//!
//! The README has a map of the modules, and explains how to turn on the debug log.

mod authentication;
mod config;
mod discovery;
mod driver;
mod links;
mod mesh;
mod persistence;
mod platform;
mod shared;
mod start;
mod statistics;
#[cfg(test)]
mod tests;
mod transport;

pub use authentication::key_derivation::derive_hash_key;
pub use authentication::secret_file::{
    InvalidContents, RotationError, RotationStep, SecretError, SecretFile,
};
pub use authentication::secrets::Secrets;
pub use authentication::wire_versions::WireVersions;
pub use config::limits::{ACCEPTED_SECRETS_MAX, SECRET_BYTES_MIN};
pub use config::start_error::StartError;
pub use config::{Advertise, MeshConfig, NetConfig, StateConfig};
pub use discovery::addresses::{AddressProblem, Addresses, PeerAddress};
pub use discovery::refusals::RefusalCause;
pub use mesh::Mesh;
pub use shared::inspection_queue::{QUERY_TIMEOUT, QueryError};
pub use shared::peer_rpc::Question;
pub use shared::{BasicStatus, COMMANDS_MAX};
pub use start::start;
pub use statistics::counters::{
    ClassCounter, Counter, FailureCounter, NetCounters, Quantiles, Recorder,
};
pub use statistics::link_failure::LinkFailure;
pub use statistics::link_snapshot::LinkSnapshot;
pub use statistics::log_limiter::{LogDecision, LogLimiter, LogLimiterConfig};
pub use statistics::saved_state::{SavedState, UnusedFile};

pub use covey_mesh::host::{Host, MakeHost, NoHost};
