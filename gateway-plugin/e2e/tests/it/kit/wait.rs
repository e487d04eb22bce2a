//! Helpers that poll for conditions and check time bounds.

use std::fmt::Debug;
use std::time::Duration;

use covey_testbed::launch::Wait;
use covey_worker::scripted::{FakeWorker, Publisher};

/// How long tests wait for an expected event before failing.
pub(crate) const TIMEOUT: Duration = Wait::DEFAULT.timeout;

/// Polls `read` until its value satisfies `holds`, and returns that value. Panics on timeout, quoting `what`.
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

/// Waits until the worker has received `times` more probes of `path`.
pub(crate) async fn until_probed(worker: &FakeWorker, path: &str, times: usize) {
    let wanted = worker.probes(path) + times;
    until(path, || worker.probes(path) >= wanted).await;
}

/// Waits until the gateway knows the worker's current models. Assumes that only one gateway probes the worker.
pub(crate) async fn until_described(worker: &FakeWorker) {
    // Probes are sequential, so the second one proves that the first was processed.
    until_probed(worker, "/v1/models", 2).await;
}

/// Waits until a KV event publisher has at least `gateways` subscriptions.
pub(crate) async fn until_subscribed(publisher: &Publisher, gateways: usize) {
    until("subscriptions", || publisher.subscriptions() >= gateways).await;
}

/// Returns whether tests run at full size and enforce time bounds (`COVEY_FULL=1`), which needs an idle machine.
pub(crate) fn is_full() -> bool {
    std::env::var_os("COVEY_FULL").is_some()
}

/// Checks a time bound in a [full](is_full) run. Other runs share the machine with many tests, so they only verify
/// that `make check-times` includes the calling test. Call this on the test's own thread, not in a spawned task.
#[track_caller]
pub(crate) fn assert_within(took: Duration, seconds: u64) {
    // The test harness names each thread after its test.
    let thread = std::thread::current();
    let test_name = thread.name().unwrap_or_default();
    assert!(
        is_timed_test(test_name),
        "add {test_name} to kit/timed_tests.txt, or its time bound will never be checked"
    );

    if is_full() {
        assert!(
            took < Duration::from_secs(seconds),
            "took {took:?}, but the bound is {seconds} s"
        );
    }
}

fn is_timed_test(test_name: &str) -> bool {
    include_str!("timed_tests.txt")
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .any(|filter| test_name.contains(filter))
}

#[test]
#[should_panic(expected = "to kit/timed_tests.txt")]
fn a_time_bound_in_an_unlisted_test_is_rejected() {
    assert_within(Duration::ZERO, 1);
}
