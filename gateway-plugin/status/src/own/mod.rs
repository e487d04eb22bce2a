//! Builds the report that a gateway sends its peers about itself: request results, settings and detected problems.
//!
//! This module needs only a router, so the simulator uses it too. All values stay within the size limits of
//! [`RoutingStats`](covey_mesh::input::RoutingStats).

pub(crate) mod clients;
mod ended;
mod problems;
mod results;
mod settings;
mod unknown_models;
mod worker_list;
mod workers;

pub use crate::incident_kind::problem;
pub use clients::{Caller, Familiarity, LastServed, ServedClients};
pub use ended::{FinishedRequest, RequestOutcome};
pub use problems::{LocalProblems, RecentIncrease, warnings};
pub use results::LocalResults;
pub use settings::{shared_settings, short_hash};
