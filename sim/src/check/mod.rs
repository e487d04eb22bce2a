//! Checks of simulated runs: the invariants, the oracle that they compare with, and the search for scenarios that
//! violate them.

pub mod convergence_times;
pub mod coverage_counters;
pub mod invariants;
pub mod mutant;
pub mod mutant_search;
pub mod oracle;
pub mod run;
pub mod shrink;
pub mod swarm;
pub mod trace;
