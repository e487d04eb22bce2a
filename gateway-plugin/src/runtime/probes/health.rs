//! Active health checks for one engine. [`covey_router::workers::Health`] turns the results into an up or down state.
//!
//! An engine that was down may come back with a different model, so its models are read again before it is marked as
//! up. An engine is *owned* if this gateway probes it on behalf of the whole mesh, and its *ranks* are its
//! data-parallel workers.

use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_router::probes::Probe;
use covey_router::workers::Check;
use tokio::time::timeout;

use super::describer::{Describer, FAILURES_MAX};
use super::engine::Engine;
use super::reporter::Reporter;
use crate::runtime::client::is_local_resource_error;

/// Timeout of a health check.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a recovering engine's metrics before marking it as up anyway.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs an engine's health checks and reports them to the router, until the task is aborted.
pub(super) async fn watch(engine: &Engine, describer: &Describer<'_>, reporter: &Reporter<'_>) {
    let router = engine.router();
    // How many consecutive results were held back because the model list could not be read.
    let mut deferred_checks = 0;
    let mut recorded_us = 0;
    let mut was_probe_owner = false;
    let mut lacks_idle_route = false;

    loop {
        engine.wait_until_due(Probe::Health).await;
        if engine.is_owned() != was_probe_owner {
            // Only owners poll the server info, so that loop must start or stop.
            was_probe_owner = !was_probe_owner;
            engine.server_info_wanted.notify_one();
        }

        let Some(check) = check(engine, &mut lacks_idle_route).await else {
            continue;
        };
        *engine.last_check.lock() = Some(check);

        let may_become_healthy = match check {
            Check::Passed => !engine.is_up(),
            Check::Failed => false,
            // A slow engine also counts as up if it made progress since the last recorded check.
            Check::TimedOut { .. } => {
                engine.is_down()
                    && engine
                        .ranks()
                        .any(|worker| worker.health().last_seen_us() > recorded_us)
            }
        };
        let is_prepared = !may_become_healthy || prepare(engine, describer, reporter).await;
        deferred_checks = if is_prepared { 0 } else { deferred_checks + 1 };

        // If the model list keeps failing, give up and use the engine with its last known models.
        if is_prepared || deferred_checks >= FAILURES_MAX {
            recorded_us = router.clock().now_us();
            for worker in engine.ranks() {
                router.probes().record_check(worker, check);
            }
        }
    }
}

/// Runs one health check. Returns `None` if the gateway itself ran out of resources, such as file descriptors.
///
/// Some engines have an endpoint that is cheaper than `/health` while they are idle, and it is tried first. If it
/// responds with a 4xx status, `lacks_idle_route` is set so that later checks skip it.
async fn check(engine: &Engine, lacks_idle_route: &mut bool) -> Option<Check> {
    let started_us = engine.router().clock().now_us();
    let request = async {
        if let Some(path) = engine.kind().idle_health
            && !*lacks_idle_route
            && !engine.is_slow()
            && is_idle(engine)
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

    let result = engine.run_with_timeout(HEALTH_TIMEOUT, request).await;
    let has_responded = matches!(result, Some(Ok(_)));
    engine.has_responded.store(has_responded, Ordering::Relaxed);
    match result {
        // A 404 passes too, because an engine without a health endpoint is still alive.
        Some(Ok(response)) if !response.status().is_server_error() => Some(Check::Passed),
        Some(Err(error)) if is_local_resource_error(&error) => None,
        Some(_) => Some(Check::Failed),
        None => Some(Check::TimedOut { started_us }),
    }
}

/// Returns whether the engine is up, and no gateway has a request in flight on it.
fn is_idle(engine: &Engine) -> bool {
    engine.is_up()
        && engine
            .ranks()
            .all(|worker| engine.router().link().mesh_load(worker).requests == 0)
}

/// Refreshes what we know about an engine that is about to be marked as up. Returns `false` if it should stay down for
/// now, because its model list may be out of date.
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
    // The mesh cannot track the engine's cache until it has the boot ID from the metrics. If this read times out, the
    // regular metrics probe supplies it later.
    let _ = timeout(FIRST_REPORT_TIMEOUT, reporter.read()).await;
    true
}
