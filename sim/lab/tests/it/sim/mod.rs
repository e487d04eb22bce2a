//! Tests with real processes, in real time: the engine model over HTTP and ZMQ, fleets with faults.

mod cli;
mod control;
mod demo;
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
mod scenario_files;
mod served;
mod tokenizer;
mod worker;
mod workload;
