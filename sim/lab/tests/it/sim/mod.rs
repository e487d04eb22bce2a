//! Tests with real processes, in real time: the engine model over HTTP and ZMQ, fleets with faults.

mod admission;
#[cfg(feature = "benchmarks")]
mod benchmark;
mod calibrate;
mod cli;
mod control;
#[cfg(all(feature = "benchmarks", target_os = "linux"))]
mod costs;
pub(crate) mod demo;
mod feeds;
mod fleet;
mod hybrid;
mod kv_events;
mod lockstep;
mod pools;
mod prefill;
mod ranks;
mod recording;
mod restart;
mod saturation;
mod scenario_files;
mod tokenizer;
mod worker;
mod workload;
