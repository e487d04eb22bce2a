//! A deterministic discrete-event simulator for a fleet of gateways and inference workers.
//!
//! A [`scenario`] describes a fleet, its [`workload`] and its faults. The [`world`] runs the scenario with each
//! gateway's real mesh node and router, in front of [simulated engines](covey_engine). The [`kernel`] provides virtual
//! time and the network.
//!
//! The simulator has two uses: [`check`] tests the protocol's invariants in random scenarios, and [`compare`]
//! benchmarks routing methods against each other.

use mimalloc::MiMalloc;

/// With the system allocator, randomized testing spends a quarter of its time allocating.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

pub mod check;
pub mod compare;
pub mod kernel;
pub mod scenario;
pub mod workload;
pub mod world;
