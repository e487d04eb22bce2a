//! [`Probes`]: applies what a driver learns about the workers: health checks, descriptions, metrics and KV events.

use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_crdt::id::{BootId, Incarnation};
use covey_mesh::input::{Load, Local};
use covey_mesh::status::Status;
use tracing::{info, warn};

use super::Router;
use super::caches::Caches;
use super::view::unreachable_share;
use crate::clock::micros;
use crate::fleet::{
    ALL_CLIENTS, Check, Description, FeedState, Hits, OptionalProbe, Pool, Report, Transition,
    Worker,
};
use crate::worker_spec::Role;

/// Time after which the load registers of other gateways include the requests that a worker has just reported.
pub const REGISTERS_SETTLE: Duration = Duration::from_millis(50);

/// Maximum pause between two reads of metrics while health checks time out, or while at least
/// half of the other gateways are unreachable.
pub const URGENT_PAUSE_MAX: Duration = Duration::from_secs(1);
const UNREACHABLE_SHARE_MIN: f64 = 0.5;
/// Minimum pause between two requested reports, multiplied by the number of gateways. Together, all
/// gateways request at most five reports per second from a worker.
const REPORT_PAUSE: Duration = Duration::from_millis(200);

/// Minimum time between two rounds of probes that requests cause: for each worker, and in total. Any client can name an
/// unknown model.
const ROUND_US_PER_WORKER: u64 = 2_000;
const ROUND_US_MIN: u64 = 200_000;

/// The inputs of a router about its workers.
#[derive(Clone, Copy)]
pub struct Probes<'a>(pub(super) &'a Router);

impl Probes<'_> {
    /// Records the result of a health check.
    pub fn record_check(self, worker: &Worker, check: Check) {
        self.apply(
            worker,
            worker.health().record_check(check, self.0.clock.now_us()),
        );
    }

    /// Records that the process of the worker is alive, even if it takes no new requests.
    pub fn record_seen(self, worker: &Worker) {
        worker.health().record_seen(self.0.clock.now_us());
    }

    /// Records what the worker says that it serves. A description without models means that it reports none. The pools
    /// change at the next [`Router::tick`].
    pub fn record_description(self, worker: &Worker, description: Description) {
        self.0.fleet.record_description(worker, description);
    }

    /// Records the metrics of the worker. `started_at` is its incarnation *before* they were requested.
    pub fn record_report(self, worker: &Worker, report: &Report, started_at: &Incarnation) {
        let (router, health, now_us) = (self.0, worker.health(), self.0.clock.now_us());
        health.record_seen(now_us);
        // Until the mesh handles probes, it has the engine of a saved replica, and that disputes nothing.
        let in_mesh = Some(started_at).filter(|_| !router.link.is_stale());
        self.record_hits(worker, report.hits);
        router.fleet.record_report(worker, report, in_mesh, now_us);
        // This logs a new cause of wrong predictions.
        let _ = worker.mismatch();
        let device_tokens = router
            .config
            .load()
            .worker_capacity_tokens
            .or(report.capacity_tokens);
        worker
            .device_tokens
            .store(device_tokens.unwrap_or(u64::MAX), Ordering::Relaxed);
        // vLLM reports an idle WebSocket session as a waiting request. It shows neither work nor a lack of slots.
        let websockets = worker.load.websockets.load(Ordering::Relaxed);
        if let Some(requests) = report.requests {
            // Sessions that the engine does not report must not hide the requests of the gateways that wait there.
            let sent = router.link.accounted(worker).requests;
            worker.load.check_others(
                requests.all(),
                sent.saturating_sub(worker.own_load().requests),
            );
            let certain = sent.saturating_sub(requests.running).min(requests.waiting);
            let waiting = requests.waiting.saturating_sub(websockets).max(certain);
            worker.load.slots.reported(requests.running, waiting);
            // Requests must be able to wait for a few reports.
            let config = router.config.load();
            if config.queue_timeout > config.stall_timeout() {
                worker
                    .load
                    .slots
                    .widen(requests.running, waiting, sent, now_us);
            }
        }
        self.apply(worker, health.record_sleep(report.is_asleep));
        let reported = report.requests.map_or(0, |requests| requests.all());
        // The gauges of a stalled engine stand still, too, so the gateways' own requests also count. Those of other
        // gateways count while they have queued tokens.
        let has_sent =
            worker.own_load().requests > 0 || router.link.accounted(worker).queued_tokens > 0;
        // The requests of a decode worker can still be at their prefill workers.
        let is_loaded = reported > websockets || (has_sent && worker.role() != Role::Decode);
        let timeout_us = micros(router.config.load().stall_timeout());
        self.apply(
            worker,
            health.record_counters(report, is_loaded, timeout_us, now_us),
        );
    }

    fn record_hits(self, worker: &Worker, hits: Hits) {
        let (link, roster) = (&self.0.link, self.0.fleet.peek());
        if hits.loaded_tokens > 0
            && let Some((pool, before)) = roster.pool_of(worker).zip(worker.last_report())
            && let Some(caches) =
                Caches::of(pool, &link.reading(), link.view(), self.0.clock.now_us())
        {
            caches.record_hits(worker, hits.since(before.hits));
        }
    }

    /// Publishes the engine's process and cache size to the mesh. `started_at` is the worker's incarnation *before* the
    /// probe was sent: a response of an earlier process must not replace a later one (P12).
    pub fn publish_boot_id(
        self,
        worker: &Worker,
        started_at: Incarnation,
        boot_id: BootId,
        capacity_tokens: Option<u64>,
    ) {
        self.0.link.submit(Local::Probed {
            worker: worker.id().clone(),
            started_at,
            boot_id,
            capacity_tokens,
        });
    }

    /// Records that a probe of description and metrics has ended, with or without success. `started_us` is its start on
    /// the router's clock.
    pub fn record_probe_end(self, worker: &Worker, started_us: u64) {
        worker.record_probe_end(started_us);
    }

    /// Records for operators why an optional probe has failed, or that it has succeeded. It does not affect routing.
    pub fn record_result(self, worker: &Worker, probe: OptionalProbe, error: Option<&str>) {
        if worker.record_probe_result(probe, error, self.0.clock.now_us()) {
            warn!(worker = %worker.id(), "{}", probe.describe(error.unwrap_or_default(), worker.description().engine));
        }
    }

    /// Records the number of requests that a worker reports, including waiting ones. `accounted_before` is the number
    /// that all connected gateways had there before the probe. Call this [`REGISTERS_SETTLE`] after the response, so
    /// that new requests of other gateways are included.
    pub fn record_total(self, worker: &Worker, requests: u32, accounted_before: u32) {
        let (roster, now_us) = (self.0.fleet.peek(), self.0.clock.now_us());
        let Some(pool) = roster.pool_of(worker) else {
            return;
        };
        let accounted = accounted_before.max(self.0.link.accounted(worker).requests);
        let averages = &pool.state.averages;
        worker.load.external.report(
            requests,
            requests.saturating_sub(accounted),
            averages.tokens(),
            now_us,
        );
        if !averages.is_due(now_us) {
            return;
        }
        let (mut own, mut reported, mut external) = (Load::default(), 0_u32, 0_u32);
        for load in roster.of(pool.workers()).map(|worker| &worker.load) {
            let (at_worker, counts) = (load.own(), load.external.counts(now_us));
            own = own.plus(Load {
                queued_tokens: load.progress.left(at_worker, &pool.state.pace, now_us),
                ..at_worker
            });
            (reported, external) = (
                reported.saturating_add(counts.0),
                external.saturating_add(counts.1),
            );
        }
        averages.sample(own, reported, external);
    }

    /// Returns the pause between two reads of a worker's metrics, and the shortest one before a read that
    /// [`Worker::report_wanted`] requests.
    #[must_use]
    pub fn report_pauses(self) -> (Duration, Duration) {
        let (config, view) = (self.0.config.load(), self.0.link.view());
        // Only the workers report the requests of unreachable gateways.
        let lacks_load =
            view.unreachable_share() >= UNREACHABLE_SHARE_MIN && config.policy.uses_others_load();
        let regular = if lacks_load {
            config.probe_interval.min(URGENT_PAUSE_MAX)
        } else {
            config.probe_interval
        };
        (regular, REPORT_PAUSE * view.gateways())
    }

    /// Records the number of gateways, and the share that is unreachable. Call it several times per second.
    pub fn record_peers(self, status: &Status) {
        let (view, unreachable) = (self.0.link.view(), unreachable_share(status));
        if unreachable > 0.0 && view.unreachable_share() == 0.0 {
            // From now on, only the workers report the load of the unreachable gateways.
            for worker in self.0.roster().workers() {
                worker.probe_wanted.raise();
            }
        }
        view.set_unreachable_share(unreachable);
        let peers = status.peers.iter();
        let peers = peers
            .filter(|peer| peer.is_reachable() && !peer.left)
            .count();
        view.set_gateways(u32::try_from(peers).unwrap_or(u32::MAX).saturating_add(1));
    }

    /// Records the state of the subscriber of a worker's events. `block_tokens` is the block size in the events.
    pub fn record_subscriber(self, worker: &Worker, state: FeedState, block_tokens: Option<u32>) {
        worker.detector().feed(state, block_tokens);
    }

    /// Stops using all ranks of the worker's engine, because no connection can be established.
    pub fn record_unreachable(self, worker: &Worker) {
        for rank in self.0.fleet.roster().at(&worker.spec().url) {
            self.apply(rank, rank.health().record_unreachable());
        }
    }

    /// Removes the placements of a worker on all gateways, because its engine has cleared its cache.
    pub fn record_cache_reset(self, worker: &Worker) {
        self.0.pending.lock().clear(worker.no());
        self.0.link.load_changed();
        self.0.link.submit(Local::Reset {
            worker: worker.id().clone(),
        });
    }

    /// Returns whether all reachable workers have described themselves since `since_us`. If not, it asks for probes.
    pub(super) fn describe_since(self, since_us: u64) -> bool {
        let (roster, now_us) = (self.0.fleet.peek(), self.0.clock.now_us());
        let is_outdated = |worker: &&std::sync::Arc<Worker>| {
            !worker.health().is_down()
                && worker
                    .probed_us()
                    .is_none_or(|probed_us| probed_us < since_us)
        };
        if !roster.workers().any(|worker| is_outdated(&worker)) {
            return true;
        }
        let next_us = now_us + (roster.len() as u64 * ROUND_US_PER_WORKER).max(ROUND_US_MIN);
        let start_round = |due_us| (now_us >= due_us).then_some(next_us);
        if self
            .0
            .next_round_us
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, start_round)
            .is_ok()
        {
            roster
                .workers()
                .filter(is_outdated)
                .for_each(|worker| worker.probe_wanted.raise());
        }
        false
    }

    pub(super) fn eject(self, worker: &Worker, pool: &Pool, scope: u64, why: &str) {
        if let Some(duration) = self
            .0
            .fleet
            .eject(worker, pool, scope, self.0.clock.now_us())
        {
            let whom = if scope == ALL_CLIENTS {
                ""
            } else {
                ", only for the API key that sent them"
            };
            warn!(worker = %worker.id(), ?duration, "a worker {why}: it is ejected for some time{whom}");
        }
    }

    fn apply(self, worker: &Worker, transition: Option<Transition>) {
        let Some(transition) = transition else { return };
        let (id, url) = (worker.id(), &worker.spec().url);
        match transition {
            Transition::Up => {
                worker.probe_wanted.raise();
                info!(worker = %id, url, "worker is up");
            }
            Transition::Down => {
                warn!(worker = %id, url, "worker is down: it cannot be reached or fails its health checks, so this gateway does not send requests to it")
            }
            Transition::Asleep => {
                info!(worker = %id, url, "worker sleeps: it gets no requests until it is woken")
            }
            Transition::Awake => info!(worker = %id, url, "worker is awake"),
            Transition::Stalled => {
                // The stall ends when its clients give up. Only a new request can show whether it works again, and
                // the ejection makes these requests rare.
                if let Some(pool) = self.0.fleet.peek().pool_of(worker) {
                    self.eject(
                        worker,
                        pool,
                        ALL_CLIENTS,
                        "has requests and computes nothing",
                    );
                }
            }
            Transition::Resumed => {}
        }
    }
}
