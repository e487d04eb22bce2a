//! Searches for bugs.
//!
//! [`swarm`] runs many random scenarios in search of a violation, and [`shrink`] reduces a failing scenario to a small one.
//! [`mutant`] lists the deliberate bugs that test the checkers themselves.

pub mod convergence_times;
pub mod mutant;
pub mod mutant_search;
pub mod shrink;
pub mod swarm;
