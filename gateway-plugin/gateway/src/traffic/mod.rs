//! Traces of the traffic of gateways: the lengths, times and block hashes of requests, without text.
//!
//! A gateway streams its requests to each recorder on the admin port. `covey trace` merges the streams of several
//! gateways, keys all hashes again and writes the file that the simulator replays.

pub(crate) mod known_blocks;
pub(crate) mod recorders;
pub(crate) mod sample;
