//! Tests with real processes, in real time: the engine model over HTTP and ZMQ, fleets with faults, the commands of the documentation.

#![expect(clippy::unwrap_used, reason = "tests")]

mod cli;
mod control;
mod demo;
mod docs;
mod events;
mod fleet;
mod gateway;
mod hybrid;
mod kv_events;
mod lockstep;
mod mixed_fleet;
mod pools;
mod prefill;
mod processes;
mod race;
mod ranks;
mod recording;
mod restart;
mod saturation;
mod served;
mod tokenizer;
mod worker;
