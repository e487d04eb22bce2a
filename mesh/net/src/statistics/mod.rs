//! Statistics: what the driver counts and measures for metrics and status reports.
//!
//! Start at [`counters`], which cover the whole driver. A [`link_snapshot`] describes one connection, and
//! [`saved_state`] the state file. Failed connections are counted by [`link_failure`], and [`log_limiter`] keeps them
//! from flooding the log.

pub(crate) mod counters;
pub(crate) mod link_failure;
pub(crate) mod link_snapshot;
pub(crate) mod log_limiter;
pub(crate) mod saved_state;
