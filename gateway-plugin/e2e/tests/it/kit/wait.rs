//! Helpers that poll for conditions, and the only pauses that tests may make.
//!
//! A busy machine can make any step take much longer, so no assertion may depend on how soon something happens.

use std::fmt::Debug;
use std::time::{Duration, Instant};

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

/// Spaces out the actions of a simulated client, engine or network, such as requests or output tokens.
#[expect(clippy::disallowed_methods, reason = "all other pauses call this one")]
pub(crate) async fn pace(pause: Duration) {
    tokio::time::sleep(pause).await;
}

/// Like [`pace`], but for actions at a fixed rate, whose delays must not add up.
pub(crate) async fn pace_until(due: Instant) {
    pace(due.saturating_duration_since(Instant::now())).await;
}

/// Lets the scenario run for a time that is itself the point: the length of a fault, or a period in which something
/// must not happen. Never use it to give the product time for something. Wait for that with [`until`].
pub(crate) async fn let_run(at_least: Duration) {
    pace(at_least).await;
}

/// Repeats a step that has to beat one of the product's timers, which the test needs or cannot configure. `attempt`
/// returns `None` if the timer came first. Panics if that happens every time, quoting `what`.
pub(crate) async fn retry_if_late<T>(what: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    const ATTEMPTS: usize = 5;

    for _ in 0..ATTEMPTS {
        if let Some(result) = attempt().await {
            return result;
        }
        eprintln!("too late: {what}");
    }
    panic!("too late in all {ATTEMPTS} attempts: {what}");
}

/// Returns whether tests run at full size (`COVEY_FULL=1`), as in the `make check-…` targets that need an idle machine.
pub(crate) fn is_full() -> bool {
    std::env::var_os("COVEY_FULL").is_some()
}
