//! Benchmarks routing methods against each other in one scenario, and finds the fleet size that each method needs.

mod active_blocks;
mod baseline;
mod convergence;
mod engine_metrics;
mod history;
mod measure;
mod method;
mod prefix_lru;
mod results;
mod rules;
mod run;
mod search;
mod sizing;
mod statistics;
mod workload_swarm;

pub(crate) use baseline::{BaselineRouter, Candidate};
pub use engine_metrics::EngineMetrics;
pub use measure::{InvariantError, measure};
pub use method::Method;
pub use prefix_lru::PrefixLru;
pub use results::{
    FaultResults, GatewayCost, GroupResults, Period, Results, Unsettled, WorkloadResults,
};
pub use run::{Comparison, MethodResults, RunError, SeedResults, compare};
pub use sizing::{
    CACHE_REDUCTION_PERCENT, Capacity, ErrorRange, Goal, Outcome, Sensitivity, Sizing, SizingError,
    SloVerdict, Trial, add_sensitivity, size,
};
pub use statistics::deviation;
pub use workload_swarm::{
    RandomComparison, RandomComparisonError, Standings, compare_random_scenario, random_scenario,
};
