//! A worker whose responses, reports and KV events a test writes, also invalid ones. It has no cache and no timing.
//!
//! Tests that depend on a cache use the model in [`crate::http`]. Failures panic.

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
