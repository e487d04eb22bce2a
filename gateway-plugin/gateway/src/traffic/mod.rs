//! Traffic recording: captures the lengths, timing and block hashes of requests, but never their text.
//!
//! A gateway streams its requests to each recorder connected to the admin port. `covey trace` merges the streams of
//! several gateways, rehashes them with a new key, and writes a file that the simulator can replay.

pub(crate) mod known_blocks;
pub(crate) mod recorders;
pub(crate) mod sample;
