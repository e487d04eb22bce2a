//! Tests in virtual time.

#![expect(clippy::unwrap_used, reason = "tests")]

mod converge;
mod regressions;
mod routing;
mod scenarios;
mod slow;
mod swarm;
mod trace;
