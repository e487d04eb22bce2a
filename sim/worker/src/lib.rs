//! Simulated inference workers that listen on real sockets, for demos, benchmarks and end-to-end tests.
//!
//! - [`http`] runs the [engine model](covey_engine) in real time behind vLLM's API. Use it when caching or timing
//!   matters.
//! - [`scripted`] sends exactly the bytes that a test specifies, including invalid ones.

pub mod http;
pub mod scripted;
