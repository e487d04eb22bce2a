//! A deterministic discrete-event simulator for a fleet of gateways and inference workers.
//!
//! A [`scenario`] describes a fleet, its [`workload`] and its faults. The [`world`] runs the scenario with each
//! gateway's real mesh node and router, on a virtual [`network`] and in front of [simulated engines](covey_engine).
//!
//! The simulator has two uses: [`search`] looks for random scenarios that fail a [`check`], and [`compare`] benchmarks
//! routing methods against each other. The crate's README has a diagram of the layers.

use mimalloc::MiMalloc;

/// With the system allocator, randomized testing spends a quarter of its time allocating.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

pub mod baselines;
pub mod caches;
pub mod check;
pub mod compare;
pub mod kernel;
pub mod network;
pub mod scenario;
pub mod search;
pub mod workload;
pub mod world;
