//! Gateways in front of simulated engines with KV caches, and the engine behaviour on which those tests rely.

mod admission;
mod apis;
mod control;
mod feeds;
mod fleet;
mod hybrid;
mod kv_events;
mod lockstep;
mod pools;
mod prefill;
mod ranks;
mod restart;
mod samples;
mod saturation;
mod tokenizer;
mod worker;
