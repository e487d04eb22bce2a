//! Two tasks for each address: one checks the health of its engine, the other reads its metrics. They are separate because a busy
//! engine returns its metrics slowly.
//!
//! Not here: the effect on a worker (`workers`), the contents of metrics (`probe`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use covey_crdt::id::{BootId, Incarnation};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::probe::{self, Metrics, UNTRACKED};
use super::{HealthChange, Worker, is_local};
use crate::router::REGISTERS_SETTLE;
use crate::runtime::covey::Covey;

/// Time limit for a health check.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum pause between two reads of the metrics while at least [`UNREACHABLE_SHARE_MIN`] of the other gateways are unreachable.
const UNREACHABLE_PAUSE_MAX: Duration = Duration::from_secs(1);
const UNREACHABLE_SHARE_MIN: f64 = 0.5;
/// Minimum pause between two requested reports, multiplied by the number of gateways. Together, all gateways request at most five reports
/// per second from a worker.
const REPORT_PAUSE: Duration = Duration::from_millis(200);
/// Maximum duration of a read. If it takes longer, the reported number of requests is out of date and is not used.
const CURRENT_MAX: Duration = Duration::from_millis(200);

/// Checks the health of an address until the task is aborted. All ranks of an address are one process.
pub(crate) async fn watch_health(covey: Arc<Covey>, workers: Vec<Arc<Worker>>) {
    let Some(first) = workers.first() else { return };
    for round in 0.. {
        if let Some(is_healthy) = is_healthy(&covey, first).await {
            for worker in &workers {
                apply(&covey, worker, worker.checked(is_healthy));
            }
        }
        sleep(jittered(covey.config().health_interval, first, round)).await;
    }
}

/// Returns whether the engine answers and does not report a failure. Engines without this route answer with 404, and are alive.
/// `None`: the gateway has no free resources for the check.
async fn is_healthy(covey: &Covey, worker: &Worker) -> Option<bool> {
    let check = covey.client().get(format!("{}/health", worker.url)).send();
    match timeout(HEALTH_TIMEOUT, check).await {
        Ok(Ok(response)) => {
            worker.record_activity();
            Some(!response.status().is_server_error())
        }
        Ok(Err(error)) if is_local(&error) => None,
        Ok(Err(_)) | Err(_) => Some(false),
    }
}

/// Stops using all workers at an address, because no connection can be established.
pub(crate) fn unreachable(covey: &Covey, url: &str) {
    for worker in covey.workers().behind(url) {
        apply(covey, worker, worker.unreachable());
    }
}

/// Applies a change of health.
fn apply(covey: &Covey, worker: &Worker, change: Option<HealthChange>) {
    match change {
        None => {}
        Some(HealthChange::Up) => {
            covey.plugin().set_worker_unhealthy(&worker.id, false);
            worker.request_probe();
            info!(worker = %worker.id, url = worker.url, "worker is up");
        }
        Some(HealthChange::Down) => {
            covey.plugin().set_worker_unhealthy(&worker.id, true);
            warn!(worker = %worker.id, url = worker.url, "worker is down: this gateway does not send requests to it");
        }
    }
}

/// Reads the metrics of an address when it becomes healthy, and every few seconds after that.
pub(crate) async fn watch_metrics(covey: Arc<Covey>, workers: Vec<Arc<Worker>>) {
    let Some(first) = workers.first() else { return };
    let mut warned = false;
    for round in 0.. {
        if first.is_up() == Some(true) {
            let url = &first.url;
            // Read before the request is sent: a response from an earlier incarnation must not replace a later one (P12).
            let started_at: Vec<_> = workers
                .iter()
                .map(|worker| covey.plugin().incarnation(&worker.id))
                .collect();
            let accounted: Vec<_> = workers
                .iter()
                .map(|worker| covey.plugin().accounted_requests(&worker.id))
                .collect();
            let start = Instant::now();
            let found = probe::probe(
                covey.client(),
                covey.config().worker_authorization.as_ref(),
                url,
            )
            .await;
            let is_current = start.elapsed() <= CURRENT_MAX;
            let mut warns = false;
            if let Some(found) = &found {
                first.record_activity();
                if let (Some(model), Some(size)) =
                    (covey.config().models.first(), found.block_tokens)
                {
                    covey.block_sizes().assume(model, size);
                }
            }
            for (worker, started_at) in workers.iter().zip(started_at) {
                warns |= apply_metrics(&covey, worker, started_at, found.as_ref(), warned);
            }
            warned |= warns;
            for (worker, found) in workers.iter().zip(found.iter().cycle()) {
                if let Some(requests) = found.of(worker.rank).requests {
                    covey
                        .plugin()
                        .worker_reported(&worker.id, requests.running, requests.waiting);
                }
            }
            if let Some(found) = found.filter(|_| is_current) {
                sleep(REGISTERS_SETTLE).await;
                for (worker, accounted) in workers.iter().zip(accounted) {
                    if let Some(requests) = found.of(worker.rank).requests {
                        covey
                            .plugin()
                            .worker_total_reported(&worker.id, requests.all(), accounted);
                    }
                }
            }
        }
        let pause = jittered(pause(&covey), first, round);
        let _ = timeout(
            pause,
            first.probe_requested(REPORT_PAUSE * covey.plugin().gateways()),
        )
        .await;
    }
}

/// Returns the pause until the next read. Only the workers report the requests of unreachable gateways.
fn pause(covey: &Covey) -> Duration {
    let pause = covey.config().probe_interval;
    let plugin = covey.plugin();
    let is_short =
        plugin.unreachable_share() >= UNREACHABLE_SHARE_MIN && plugin.policy().uses_others_load();
    if is_short {
        pause.min(UNREACHABLE_PAUSE_MAX)
    } else {
        pause
    }
}

/// Applies metrics to one of the ranks. Returns whether a warning was logged.
fn apply_metrics(
    covey: &Covey,
    worker: &Worker,
    started_at: Incarnation,
    found: Option<&Metrics>,
    warned: bool,
) -> bool {
    let of_rank = found.map(|found| found.of(worker.rank));
    if let Some(found) = &of_rank {
        worker.compared(&started_at, found);
    }
    worker.probed(of_rank.clone());
    let (Some(metrics), Some(found)) = (found, of_rank) else {
        return false;
    };
    if started_at.is_removed() && !covey.may_return(&worker.id) {
        return false;
    }
    let Ok(boot_id) = BootId::new(&found.boot_id) else {
        return false;
    };
    let configured = covey.config().worker_capacity_tokens;
    let capacity = configured.or(found.capacity_tokens);
    covey
        .plugin()
        .worker_probed(&worker.id, started_at, boot_id, capacity);
    let untracked = found.boot_id == UNTRACKED;
    if !warned && (untracked || capacity.is_none()) {
        warn!(worker = %worker.id, untracked, capacity_known = capacity.is_some(),
            "the metrics of the worker are incomplete: restarts are not detected (untracked), or its cache counts as \
             unlimited (set engines.capacity_tokens)");
        return true;
    }
    if !warned && configured.is_none() && metrics.is_shared(worker.rank) {
        warn!(worker = %worker.id, capacity_tokens = found.capacity_tokens,
            "the metrics contain one cache size for all ranks, which is used for each of them (set \
             engines.capacity_tokens to the cache size of one rank)");
        return true;
    }
    false
}

/// Changes a pause by up to 10 %, so that gateways do not send their requests at the same time.
fn jittered(pause: Duration, worker: &Worker, round: u64) -> Duration {
    let word = xxh3_64_with_seed(
        worker.id.name().as_bytes(),
        round.wrapping_add(u64::from(std::process::id()) << 32),
    );
    pause.mul_f64(0.9 + 0.2 * (word >> 11) as f64 / (1u64 << 53) as f64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::workers::{WorkerSpec, Workers};

    #[test]
    fn pauses_vary_by_ten_percent() {
        let workers = Workers::new(&[WorkerSpec::parse("w=http://h:1").expect("a spec")], None);
        let pauses: Vec<_> = (0..50)
            .map(|round| jittered(Duration::from_secs(1), &workers.all()[0], round).as_millis())
            .collect();
        assert!(
            pauses.iter().all(|ms| (900..=1100).contains(ms)),
            "{pauses:?}"
        );
        assert!(
            pauses.iter().any(|ms| *ms < 980) && pauses.iter().any(|ms| *ms > 1020),
            "{pauses:?}"
        );
    }
}
