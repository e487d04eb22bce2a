//! Traces of the traffic of gateways: the lengths, times and block hashes of requests, without text.
//!
//! A gateway streams its requests to each recorder on the admin port. `covey trace` merges the streams of several gateways,
//! keys all hashes again and writes the file that the simulator replays.

#[cfg(feature = "server")]
pub(crate) mod known_blocks;
#[cfg(feature = "server")]
pub(crate) mod recorders;
#[cfg(feature = "server")]
pub(crate) mod sample;

pub use covey_status::trace::{Header, Line, Summary, TracedRequest, VERSION};
