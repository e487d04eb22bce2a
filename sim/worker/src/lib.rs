//! Simulated inference workers that listen on real sockets, for demos, benchmarks and end-to-end tests.
//!
//! - [`http`] runs the [engine model](covey_engine) in real time behind vLLM's API. Use it when caching or timing
//!   matters.
//! - [`scripted`] sends exactly the bytes that a test specifies, including invalid ones.
//! - [`stub`] returns fixed responses as cheaply as possible, for measuring a gateway's overhead.

pub mod http;
pub mod scripted;
pub mod stub;

use tokio::net::TcpStream;

/// Maximum request body size, enough for about eight million tokens of text.
const BODY_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Disables Nagle's algorithm, which would hold back a streamed token until the previous one is acknowledged.
fn disable_nagle(stream: &mut TcpStream) {
    let _ = stream.set_nodelay(true);
}
