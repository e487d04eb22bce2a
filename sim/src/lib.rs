//! The simulator: one world in virtual time.
//!
//! A [`scenario`] describes a fleet, its [`workload`] and its faults. The [`world`] runs it with the real node and the
//! real router of each gateway, on the clock and the network of the [`kernel`], in front of models of an
//! [engine](covey_engine). [`check`] draws scenarios from seeds and checks the invariants. [`compare`] runs one
//! scenario with several routing methods.

use mimalloc::MiMalloc;

/// The system's allocator takes a quarter of the time of a swarm.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

pub mod check;
pub mod compare;
pub mod kernel;
pub mod scenario;
pub mod workload;
pub mod world;
