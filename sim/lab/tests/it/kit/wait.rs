//! Waiting for conditions, and bounds on time.

use std::fmt::Debug;
use std::time::Duration;

use covey_engine::scripted::{FakeWorker, Publisher};
use covey_lab::launch::Wait;

/// Deadline for anything that must happen.
pub(crate) const TIMEOUT: Duration = Wait::DEFAULT.timeout;

/// Reads a value until it meets a condition, and returns it.
pub(crate) async fn until_read<T: Debug>(
    what: &str,
    read: impl AsyncFnMut() -> T,
    holds: impl FnMut(&T) -> bool,
) -> T {
    let value = Wait::DEFAULT.until(what, read, holds).await;
    value.unwrap_or_else(|why| panic!("{why}"))
}

/// Waits until a condition holds.
pub(crate) async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    until_read(what, async || (), |()| holds()).await;
}

/// Waits until a path of a worker was probed this many times from now on.
pub(crate) async fn until_probed(worker: &FakeWorker, path: &str, times: usize) {
    let wanted = worker.probes(path) + times;
    until(path, || worker.probes(path) >= wanted).await;
}

/// Waits until a single gateway has processed the present models of a worker.
pub(crate) async fn until_described(worker: &FakeWorker) {
    // A gateway starts a read after it has processed the previous one.
    until_probed(worker, "/v1/models", 2).await;
}

pub(crate) async fn until_subscribed(publisher: &Publisher, gateways: usize) {
    until("subscriptions", || publisher.subscriptions() >= gateways).await;
}

/// Returns whether tests have their full size and check durations (`COVEY_FULL=1`). This needs an idle machine.
pub(crate) fn is_full() -> bool {
    std::env::var_os("COVEY_FULL").is_some()
}

/// Checks a promised duration in a [full](is_full) run. In other runs, it depends on the machine.
#[track_caller]
pub(crate) fn assert_within(took: Duration, seconds: u64) {
    assert!(
        !is_full() || took < Duration::from_secs(seconds),
        "{took:?}"
    );
}
