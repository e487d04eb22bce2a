//! A deterministic discrete-event simulation that runs the real mesh and router code in virtual time.
//!
//! [`World`] takes the next event, and passes it to the part or the handler that it concerns. The crate's README shows how the
//! folders in here are layered.
//!
//! A protocol test has a *fault phase*, in which requests arrive and faults are injected. During *recovery*, all faults end, and
//! the replicas must converge within a bounded time (invariant I10), even if a minority of gateways remains dead, partitioned or
//! slow. They must then stay equal, and send only periodic messages.
//!
//! Each class of faults has a separate random stream, so the shrinker can remove one class from a failing plan without
//! affecting the others. The *oracle* is a reference model that stores every operation and computes the expected state
//! for any version vector. *Coverage counters* count rare situations, and a long test campaign fails if a required one
//! never occurred.

mod checkers;
mod event;
mod findings;
mod handlers;
mod hosts;
mod links;
mod meters;
mod outcome;
mod signal;
mod snapshot;
mod timeline;
mod traced;
mod traffic;
mod workers;
#[expect(
    clippy::module_inception,
    reason = "each file is named after its main type"
)]
mod world;

pub use crate::scenario::{Checks, Process};
pub use checkers::CONVERGE_MS;
pub(crate) use checkers::{CHECK_US, FULL_CHECK_US};
pub use handlers::ScalingSample;
pub use links::WireBytes;
pub(crate) use meters::{Delays, Propagation};
pub use meters::{RepairCounters, ReplicationCounters};
pub use outcome::{Outcome, RunOptions};
pub use snapshot::WorldSnapshot;
pub(crate) use timeline::{Phase, Purpose};
pub(crate) use traffic::WorkloadGauges;
pub use traffic::{Served, TaskEnd, TaskOutcome, TrueOrigin};
pub(crate) use workers::GroupGauges;
pub use world::{World, run};
