//! Selects a worker for each request, without doing any I/O. Start reading at [`Router`] or [`Dispatch`].
//!
//! The `covey` library drives this crate with real sockets and a real clock, and the simulator with virtual ones. To
//! embed Covey in a gateway, depend on `covey`, because this crate's API can change in any version. `covey` re-exports
//! a few of these types. Their `#[doc(hidden)]` items are internal to this workspace.
//!
//! The modules form layers, and each imports only those below it. The crate's README shows their order.

mod accuracy;
pub mod bits;
mod clock;
mod config;
mod end;
pub mod engine;
mod host;
pub mod index;
mod load;
mod mesh;
pub mod prediction;
pub mod probes;
mod random;
mod registers;
mod rejection;
mod request;
mod router;
mod scheduler;
mod scoring;
mod signal;
mod slo;
mod tenants;
#[cfg(test)]
mod tests;
mod tuning;
pub mod workers;

pub use self::accuracy::{MissEvidence, MissesByCause};
pub use self::clock::{Clock, IDLE_TICK, Instant, TICK, micros};
pub use self::config::{
    Config, InvalidConfig, InvalidWorker, MESH_WORKERS_MAX, MeshSettings, Policy, ReuseSettings,
    Role, RoutingMode, TokenSettings, Transfer, UnknownName, WorkerSpec, is_localhost,
};
pub use self::end::{End, Failure};
pub use self::engine::{ANY_MODEL, Endpoint, EndpointError, EngineMetrics, KvEventSource};
pub use self::host::MeshHost;
pub use self::load::concurrency_limit;
pub use self::mesh::{
    DELAY_BOUNDS_MS, MeshEventCounts, MeshLink, Sink, Subscriptions, VIEW_AGE_MAX, View,
};
pub use self::probes::{Probes, REGISTERS_SETTLE};
pub use self::random::mix;
pub use self::rejection::{Rejection, UnknownWorker};
pub use self::request::{Branch, Dispatch, ENGINE_START_MAX, Lease, is_client_retry, session};
pub use self::router::Router;
pub use self::scheduler::{OUTAGE_GRACE, QueueLengths};
pub use self::scoring::{
    Candidate, Decision, Holder, Outcome, PendingCounts, Prediction, Reason, ScoreTerms, Shadow,
    Wait, WorkerStatus, eviction_cost,
};
pub use self::slo::{PartialSlo, Slo};
pub use self::tenants::{Allowance, Limit, LimitReached, Permit, RateLimiter, RateLimits, Shares};
pub use self::tuning::Tuning;
