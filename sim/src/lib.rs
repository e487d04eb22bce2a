//! Fault simulation and measurements.
//!
//! [`plan`], [`world`], [`network`], [`traffic`], [`oracle`] and [`invariants`] run the real core in virtual time with faults, one run per
//! seed. [`engine`] is an inference engine's prefix cache and timing as a value, in virtual time. [`worker`] serves the same model over
//! HTTP. [`workload`] creates conversations or reads recorded ones. [`eval`] compares routing methods in virtual time, and [`bench`](mod@bench)
//! compares gateways as real processes.
//!
//! Not here: anything that a gateway needs to run. Nothing depends on this crate.

use mimalloc::MiMalloc;

/// The system's allocator takes a quarter of the time of a swarm.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

pub mod bench;
pub mod caches;
pub mod commands;
pub mod conversation;
pub mod coverage_counters;
pub mod engine;
pub mod eval;
pub mod history;
pub mod invariants;
mod lines;
pub mod mutant_search;
pub mod network;
pub mod oracle;
pub mod plan;
pub mod scenarios;
pub mod serve;
pub mod shrink;
pub mod swarm;
pub mod trace;
pub mod traffic;
pub mod worker;
pub mod workload;
pub mod world;
