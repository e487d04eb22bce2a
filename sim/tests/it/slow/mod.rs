//! The long tests, which only `make check` runs.

mod autoscaling;
mod differential;
#[cfg(feature = "model-check")]
mod model;
mod mutants;
mod overload;
mod swarm;
