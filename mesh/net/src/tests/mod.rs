//! Tests of the whole driver. Most of them run several gateways on a simulated network in virtual time.
//!
//! The event loop, QUIC, TLS and the node are real. Sockets (`network`, `socket`), clocks, randomness and membership
//! (`platform`) and the watchdog (`process`) are simulated. A seed determines the size and timing of every datagram,
//! which `repeats` verifies. Datagram contents still vary, because TLS uses the operating system's randomness.
//!
//! The tests check that equal version vectors imply equal state (I1), memory is bounded (I9), replicas converge once
//! faults stop (I10), and mesh faults never fail a request (I11).

mod catching_up;
mod clocks;
mod cloned;
mod contract;
mod debug_log;
mod failing_disk;
mod hazards;
mod idle;
mod link_quality;
mod loopback;
mod membership;
mod network;
mod network_model;
mod pinned;
mod platform;
mod play;
mod process;
mod repeats;
mod rng;
mod rogue;
mod rotation;
mod script;
mod socket;
mod streams;
mod swarm;
mod world;

use std::future::Future;

use tokio::task::LocalSet;
use tokio::time::Instant;

/// Returns the time of the paused clock.
#[expect(
    clippy::disallowed_methods,
    reason = "simulations use the paused clock of the runtime"
)]
fn now() -> Instant {
    Instant::now()
}

/// Runs a simulation. Virtual time advances only when all tasks wait.
fn run<T>(test: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime");
    LocalSet::new().block_on(&runtime, test)
}
