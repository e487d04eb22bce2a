//! Benchmarks of the durations that Covey promises: `make check-times`. They need an idle machine, and run one at a time.
//! The end-to-end tests check that the same scenarios end correctly, however long they take.

mod gateways;
mod incidents;
#[cfg(target_os = "linux")]
mod page_cost;
mod recovery;

use std::time::{Duration, Instant};

/// Returns how long `work` takes.
async fn time(work: impl Future) -> Duration {
    let start = Instant::now();
    work.await;
    start.elapsed()
}

/// Prints a measured duration with its limit, and fails if it has reached the limit.
#[track_caller]
fn judge(what: &str, took: Duration, limit_s: u64) {
    eprintln!("{what}: {took:.2?} (limit: {limit_s} s)");
    assert!(took < Duration::from_secs(limit_s), "too slow: {what}");
}
