//! What a gateway reports about itself to the others: the results of its pools, its settings, and the problems that it
//! has found.
//!
//! Everything here needs only a router, so the simulator uses it too. All values respect the limits of
//! [`RoutingStats`](covey_mesh::input::RoutingStats).

mod pool_counters;
mod problems;
mod settings;
mod workers;

pub use crate::incident_kind::problem;
pub use pool_counters::{Ended, PoolCounters};
pub use problems::{OwnProblems, RecentIncrease, warnings};
pub use settings::{shared_settings, short_hash};
