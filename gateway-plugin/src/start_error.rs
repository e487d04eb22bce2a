//! Errors from starting or reconfiguring a gateway.

use std::error::Error;

use covey_crdt::id::WorkerId;
use covey_router::InvalidConfig;

/// Why a gateway could not be started or reconfigured.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The configuration is invalid.
    #[error("the configuration cannot be used: {0}")]
    Config(#[from] InvalidConfig),
    /// A worker's settings were rejected.
    #[error("the worker {worker} cannot be used: {reason}")]
    Worker {
        /// The worker's ID.
        worker: WorkerId,
        /// The reason, and the solution if there is one.
        reason: &'static str,
    },
    /// The mesh could not be started, for example because its address is in use.
    #[error("cannot start the mesh: {0}")]
    Mesh(covey_mesh_net::StartError),
    /// The operating system refused the thread for the background tasks.
    #[error("cannot start a thread: {0}")]
    Thread(std::io::Error),
    /// The HTTP client for health checks could not be created. Check the system's TLS configuration.
    #[error("cannot create the HTTP client: {0}")]
    Client(Box<dyn Error + Send + Sync>),
}
