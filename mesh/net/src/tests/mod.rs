//! Tests of the whole driver. Most of them run several gateways on a simulated network in virtual time.
//!
//! Real: the loop, links, QUIC, TLS, certificates and the node. Simulated: sockets (`network`, `socket`), clocks,
//! randomness and the membership service (`platform`), the watchdog's threads (`process`). Sizes and times of all
//! datagrams are the same for the same seed (`repeats`). Their contents differ, because TLS uses randomness of the
//! operating system, so no check depends on them.
//!
//! Upholds I1, I9, I10 and I11 with the driver in the loop.

mod cloned;
mod contract;
mod failing_disk;
mod hazards;
mod idle;
mod loopback;
mod network;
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
