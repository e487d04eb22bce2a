//! Selects the worker of each request, without I/O: the [`Router`], its [`fleet`], and the [`index`] of the coverage.
//!
//! The library `covey` drives it with sockets and a real clock, and the simulator with virtual ones. Gateways that
//! embed Covey use `covey`: the API of this crate can change with any version. `covey` exports a few of its
//! types. Their items with `#[doc(hidden)]` are only for the crates of this workspace.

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
pub use self::event_source::{Endpoint, EndpointError, Source};
pub use self::policy::{Policy, RoutingMode, UnknownName};
pub use self::random::mix;
pub use self::router::*;
pub use self::session::session;
pub use self::shares::{Limit, Shares};
pub use self::slo::Slo;
pub use self::tuning::Tuning;
pub use self::worker_spec::{InvalidWorker, Role, WorkerSpec, is_localhost};
