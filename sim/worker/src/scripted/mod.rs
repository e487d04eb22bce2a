//! Test doubles whose responses, metrics and KV events are dictated by the test, and may be deliberately invalid.
//!
//! Scripted workers model neither caching nor timing. Tests that need those use [`crate::http`]. Since this is test
//! support code, setup failures panic.

mod publisher;
mod recorded;
mod state;
mod step;
mod worker;

pub use publisher::Publisher;
pub use recorded::Recorded;
pub use state::{CAPACITY, Dialect, State};
pub use step::*;
pub use worker::FakeWorker;
