//! Statistics: what the driver counts and measures for metrics and status reports.
//!
//! Start at [`counters`]. Failed connections are counted by [`link_failure`], and [`log_limiter`] keeps them from
//! flooding the log.

pub(crate) mod counters;
pub(crate) mod link_failure;
pub(crate) mod log_limiter;
pub(crate) mod saved_state;
pub(crate) mod snapshots;
