//! Tests in virtual time.

#![expect(clippy::unwrap_used, reason = "tests")]

mod admission;
mod catching_up;
mod converge;
mod differential;
mod engines;
mod fair_shares;
mod fleets;
mod full_engines;
mod gateway_lifecycle;
mod mesh_results;
mod networks;
mod overload;
mod regressions;
mod removals;
mod restarts;
mod routing;
mod saved_keys;
mod scenarios;
mod sizing;
mod slow;
mod stalls;
mod steady_state;
mod swarm;
mod tasks;
mod trace;
mod traffic;
mod twins;
mod zones;
