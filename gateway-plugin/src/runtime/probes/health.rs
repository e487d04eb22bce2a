//! The loop that checks the health of an engine. [`covey_router::fleet::Health`] decides what the results
//! mean.
//!
//! An engine that was down can return with another model. So it is described before it counts as up.

use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_router::fleet::{Check, Probe};
use tokio::time::timeout;

use super::describer::{Describer, FAILURES_MAX};
use super::engine::Engine;
use super::reporter::Reporter;
use crate::runtime::client::is_local;

/// Timeout of a health check.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which an engine that comes up waits for its metrics.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// Checks the health of an engine until the task is aborted.
pub(super) async fn watch(engine: &Engine, describer: &Describer<'_>, reporter: &Reporter<'_>) {
    let router = engine.router();
    // Checks in a row that have passed and were not recorded, because the models are unknown.
    let mut withheld = 0;
    let (mut recorded_us, mut was_owned, mut lacks_idle_route) = (0, false, false);
    loop {
        engine.due(Probe::Health).await;
        if engine.is_owned() != was_owned {
            was_owned = !was_owned;
            engine.server_info_wanted.notify_one();
        }
        if let Some(check) = check(engine, &mut lacks_idle_route).await {
            *engine.last_check.lock() = Some(check);
            let can_come_up = match check {
                Check::Passed => !engine.is_up(),
                Check::Failed => false,
                // Progress since the last check makes a slow engine count as up.
                Check::TimedOut { .. } => {
                    engine.is_down()
                        && engine
                            .ranks()
                            .any(|worker| worker.health().last_seen_us() > recorded_us)
                }
            };
            let is_prepared = !can_come_up || prepare(engine, describer, reporter).await;
            withheld = if is_prepared { 0 } else { withheld + 1 };
            // An engine whose list of models keeps failing is used with its last description.
            if is_prepared || withheld >= FAILURES_MAX {
                recorded_us = router.clock().now_us();
                engine
                    .ranks()
                    .for_each(|worker| router.probes().record_check(worker, check));
            }
        }
    }
}

/// Checks whether the engine responds and reports no failure. Returns `None` if the gateway has no
/// free resources for the check.
async fn check(engine: &Engine, lacks_idle_route: &mut bool) -> Option<Check> {
    let started_us = engine.router().clock().now_us();
    let is_idle = || {
        engine.is_up()
            && engine
                .ranks()
                .all(|it| engine.router().link().accounted(it).requests == 0)
    };
    let request = async {
        if let Some(path) = engine
            .kind()
            .idle_health
            .filter(|_| !*lacks_idle_route && !engine.is_slow() && is_idle())
        {
            let response = engine.get(path).send().await?;
            if response.status().is_success() {
                return Ok(response);
            }
            // Only `/health` can declare an engine down.
            *lacks_idle_route = response.status().is_client_error();
        }
        engine.get("/health").send().await
    };
    let result = engine.within(HEALTH_TIMEOUT, request).await;
    let has_responded = matches!(result, Some(Ok(_)));
    engine.has_responded.store(has_responded, Ordering::Relaxed);
    match result {
        // Engines without this route answer with 404, and are alive.
        Some(Ok(response)) if !response.status().is_server_error() => Some(Check::Passed),
        Some(Err(error)) if is_local(&error) => None,
        Some(_) => Some(Check::Failed),
        None => Some(Check::TimedOut { started_us }),
    }
}

/// Probes an engine that is about to count as up. Returns `false` if it would get requests by a
/// description that may be outdated.
async fn prepare(engine: &Engine, describer: &Describer<'_>, reporter: &Reporter<'_>) -> bool {
    let is_described = describer.read_models().await;
    if engine.is_down() {
        if !is_described {
            return false;
        }
        engine.pools_updated().await;
    }
    if !engine.is_owned() {
        return true;
    }
    engine.server_info_wanted.notify_one();
    // Placements are dropped until the mesh has the boot ID. If the metrics are slow, their loop
    // reads them later.
    let _ = timeout(FIRST_REPORT_TIMEOUT, reporter.read()).await;
    true
}
