//! The QUIC transport, below the level of links and peers.
//!
//! Start at [`quic`], which configures the endpoint. [`framing`] divides a stream into frames, and [`close_code`] says
//! why a connection ended.

pub(crate) mod close_code;
pub(crate) mod framing;
pub(crate) mod quic;
