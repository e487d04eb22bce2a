//! Selects a worker for each request, without doing any I/O. The [`Router`] makes the decisions, [`fleet`] tracks the
//! workers, and the [`index`] knows which prompt prefixes they have cached.
//!
//! The `covey` library drives this crate with real sockets and a real clock, and the simulator with virtual ones. To
//! embed Covey in a gateway, depend on `covey`, because this crate's API can change in any version. `covey` re-exports
//! a few of these types. Their `#[doc(hidden)]` items are internal to this workspace.

mod accounts;
pub mod bits;
mod clock;
mod config;
pub mod engine;
mod event_source;
pub mod fleet;
pub mod index;
mod policy;
mod random;
mod registers;
mod router;
mod session;
mod shares;
mod slo;
mod tuning;
mod worker_spec;

pub use self::clock::{Clock, micros};
pub use self::config::{ANY_MODEL, Config, InvalidConfig, MeshSettings, TokenSettings, Transfer};
pub use self::event_source::{Endpoint, EndpointError, KvEventSource};
pub use self::policy::{Policy, RoutingMode, UnknownName};
pub use self::random::mix;
pub use self::router::*;
pub use self::session::session;
pub use self::shares::{Limit, Shares};
pub use self::slo::{PartialSlo, Slo};
pub use self::tuning::Tuning;
pub use self::worker_spec::{InvalidWorker, Role, WorkerSpec, is_localhost};
