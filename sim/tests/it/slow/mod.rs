//! The long tests, which only `make check` runs.

mod autoscaling;
mod catching_up;
mod differential;
#[cfg(feature = "model-check")]
mod model;
mod mutants;
mod overload;
mod removals;
mod swarm;
