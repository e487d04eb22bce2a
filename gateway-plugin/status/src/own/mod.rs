//! What a gateway reports about itself to the others: the results of its requests, its settings, and the problems that it
//! has found.
//!
//! Everything here needs only a router, so the simulator uses it too. All values respect the limits of
//! [`RoutingStats`](covey_mesh::input::RoutingStats).

mod ended;
mod problems;
mod results;
mod settings;
mod workers;

pub use crate::incident_kind::problem;
pub use ended::{Ended, Fate};
pub use problems::{OwnProblems, RecentIncrease, warnings};
pub use results::OwnResults;
pub use settings::{shared_settings, short_hash};
