//! The long tests, which only `make check` runs.

mod model;
mod mutants;
mod overload;
mod swarm;
