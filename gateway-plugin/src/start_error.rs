//! [`StartError`]: why a gateway cannot start, or cannot change its configuration.

use std::error::Error;

use covey_crdt::id::WorkerId;
use covey_router::InvalidConfig;

/// Reason why a start or a change of the configuration failed. Nothing has changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The settings contradict each other. Fault: the caller.
    #[error("the configuration cannot be used: {0}")]
    Config(#[from] InvalidConfig),
    /// A worker cannot be used. Fault: the operator.
    #[error("the worker {worker} cannot be used: {why}")]
    Worker {
        /// Its ID.
        worker: WorkerId,
        /// The reason, and the solution if there is one.
        why: &'static str,
    },
    /// The member of the mesh cannot be started, for example because its address is in use.
    #[error("cannot start the mesh: {0}")]
    Mesh(covey_mesh_net::StartError),
    /// The HTTP client for probes cannot be created. Fault: the TLS configuration of the system.
    #[error("cannot create the HTTP client: {0}")]
    Client(Box<dyn Error + Send + Sync>),
}
