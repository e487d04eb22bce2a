//! The rules by which a run is judged.
//!
//! [`invariants`] compares the gateways with the reference model in [`oracle`]. [`coverage_counters`] names the situations
//! that a test campaign has to reach, and [`trace`] explains a failure.

pub mod coverage_counters;
pub mod invariants;
pub mod oracle;
pub mod trace;
