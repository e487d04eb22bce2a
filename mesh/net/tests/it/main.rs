//! Tests of the driver with real sockets and clocks. They wait for conditions, and set no upper bound on durations.
#![expect(
    clippy::disallowed_methods,
    reason = "sockets on loopback run on the real clock"
)]

mod converge;
mod crash;
mod peers;
mod queries;
mod replica_ids;
mod secrets;
mod strangers;
mod support;
