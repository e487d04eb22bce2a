//! Benchmarks routing methods against each other in one scenario, and finds the fleet size that each method needs.

mod check_results;
mod convergence;
mod engine_metrics;
mod history;
mod measure;
mod mesh_observer;
mod mesh_results;
mod results;
mod run;
mod scaling_results;
mod search;
mod simulation;
mod sizing;
mod statistics;
mod workload_swarm;

pub use crate::scenario::Method;
pub use check_results::CheckResults;
pub use engine_metrics::EngineMetrics;
pub use measure::{InvariantError, SETTLING_S_MAX, measure, replay};
pub use mesh_results::{MeshPeriod, MeshResults, MeshSample};
pub use results::{
    FaultResults, GatewayCost, GroupResults, Period, Results, Unsettled, WorkloadResults,
};
pub use run::{Comparison, Failure, MethodResults, RunError, SeedResults, compare};
pub use scaling_results::ScalingResults;
pub use sizing::{
    CACHE_REDUCTION_PERCENT, Capacity, ErrorRange, Goal, Outcome, Sensitivity, Sizing, SizingError,
    SloVerdict, Trial, add_sensitivity, size,
};
pub use statistics::deviation;
pub use workload_swarm::{Gap, Measure, RandomScenario, Twin, TwinRun};
