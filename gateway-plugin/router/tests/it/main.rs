//! Tests that drive the router through its public API, with real threads.

#![expect(clippy::unwrap_used, reason = "tests")]

mod stress;
