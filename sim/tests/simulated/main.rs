//! Tests in virtual time. They use all cores. The tests with real processes are another target (`it`), because they would be slow beside
//! these.

#![expect(clippy::unwrap_used, reason = "tests")]

mod converge;
mod model;
mod mutants;
mod regressions;
mod routing;
mod scenarios;
mod swarm;
mod trace;
