//! Comparisons: one scenario with several routing methods, their results, and the fleet that each needs.

mod active_blocks;
mod convergence;
mod history;
mod measure;
mod method;
mod prefix_lru;
mod results;
mod rival;
mod rules;
mod run;
mod search;
mod sizing;
mod statistics;
mod workload_swarm;

pub use measure::measure;
pub use method::Method;
pub use prefix_lru::PrefixLru;
pub use results::{
    FaultResults, GatewayCost, GroupResults, Period, Results, Unsettled, WorkloadResults,
};
pub(crate) use rival::{Candidate, Rival};
pub use run::{Comparison, MethodResults, SeedResults, compare};
pub use sizing::{Fit, Goal, Sizing, Trial, size};
pub use statistics::deviation;
pub use workload_swarm::{Contest, contest};
