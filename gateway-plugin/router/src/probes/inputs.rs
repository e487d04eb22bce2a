//! [`Probes`] is the entry point for everything that a router learns about its workers outside of requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_crdt::id::{BootId, Incarnation, ReplicaId};
use covey_mesh::input::{Load, Local};
use covey_mesh::status::Status;
use tracing::{info, warn};

use super::owners::Owners;
use crate::clock::{AtomicInstant, Clock, Instant};
use crate::config::{Role, SharedConfig};
use crate::engine::EngineKind;
use crate::engine::Report;
use crate::mesh::{MeshLink, unreachable_share};
use crate::prediction::FeedState;
use crate::scheduler::{self, Schedulers};
use crate::scoring::PendingPrompts;
use crate::tenants::Accounts;
use crate::workers::probing::{
    Measurement, Ping, Probe, Probing, REQUESTED_PAUSE, ReadError, Silence, SilentRequest,
};
use crate::workers::{Check, Description, Fleet, Outliers, Transition, Worker};

/// Any client can trigger a round of model reads by naming an unknown model. Each worker adds this much to the minimum
/// time between two rounds.
const ROUND_PAUSE_PER_WORKER: Duration = Duration::from_millis(2);
const DESCRIPTIONS_WAIT: Duration = Duration::from_secs(2);
/// Operators hear about a blocked endpoint after this many consecutive failures, because one can be a coincidence.
const BLOCKED_READS_MIN: u32 = 2;

/// Passes information about workers to a router. A [`Prober`](super::Prober) calls most of these methods.
pub struct Probes {
    pub(super) config: SharedConfig,
    pub(super) clock: Clock,
    pub(super) seed: u64,
    pub(super) fleet: Arc<Fleet>,
    pub(super) link: Arc<MeshLink>,
    pub(crate) owners: Arc<Owners>,
    accounts: Arc<Accounts>,
    pending: Arc<PendingPrompts>,
    schedulers: Arc<Schedulers>,
    /// Earliest time at which a request can cause the next round of probes.
    next_round_at: AtomicInstant,
}

impl Probes {
    /// Creates the entry point for the workers of `schedulers`, whose limits follow the workers' metrics.
    pub(crate) fn new(schedulers: Arc<Schedulers>) -> Self {
        let environment = schedulers.environment();
        Self {
            config: Arc::clone(&environment.config),
            clock: environment.clock.clone(),
            seed: environment.seed,
            fleet: Arc::clone(&environment.fleet),
            link: Arc::clone(&environment.link),
            owners: Arc::default(),
            accounts: Arc::clone(&environment.accounts),
            pending: Arc::clone(&environment.scorer.pending),
            schedulers,
            next_round_at: AtomicInstant::new(Instant::ZERO),
        }
    }

    /// Records that a probe is being sent.
    pub fn record_start(&self, worker: &Worker, probe: Probe) {
        if probe == Probe::Metrics {
            worker.is_report_wanted.store(false, Ordering::Relaxed);
        }
        self.change(worker, |probing, now| probing.record_start(probe, now));
    }

    /// Changes a worker's probe state, and wakes its probe task to update the schedule and the registers.
    fn change(&self, worker: &Worker, change: impl FnOnce(&mut Probing, Instant)) {
        change(&mut worker.probing.lock(), self.clock.now());
        worker.probing_changed.raise();
    }

    /// Records the result of a health check.
    pub fn record_check(&self, worker: &Worker, check: Check) {
        self.change(worker, |probing, now| {
            let health = worker.health();
            let is_slow = matches!(check, Check::TimedOut { .. });
            let mut transition = health.record_check(check, now);

            // The owners' failure counts as the first of two, since waiting for another timeout would take seconds.
            if is_slow && probing.peers_confirm_failure(now) && health.is_failing() {
                transition = transition.or(health.record_unreachable());
            }

            // Only the metrics can show that a slow engine is working.
            let needs_first_report =
                transition == Some(Transition::Up) || probing.own.is_up.is_none();
            if is_slow || (probing.is_owner() && needs_first_report) {
                probing.want(Probe::Metrics, now);
            }

            probing.is_slow = is_slow;
            probing.own.is_up = Some(!health.is_failing());
            probing.record_end(Probe::Health, now);
            self.apply(worker, transition);
        });

        // The worker's health decides whether this gateway's load there is published.
        if worker.reservations() > 0 {
            self.link.load_changed();
        }
    }

    /// Decides what to do about a request that was sent at `sent_at` and is waiting for data.
    pub fn check_silence(&self, worker: &Worker, sent_at: Instant) -> Silence {
        let now = self.clock.now();
        let health = worker.health();

        // A failed health check justifies a prompt ping, however many other gateways send one too.
        let gateways = if health.is_failing() {
            1
        } else {
            self.link.view().gateways().into()
        };
        let request = SilentRequest {
            since: sent_at.max(health.last_seen()),
            gateways,
        };

        let mut probing = worker.probing.lock();
        if probing.liveness.is_ping_overdue(now) {
            // Another endpoint may still answer. If none does, the health check keeps new requests away.
            probing.want_soon(Probe::Health);
            probing.want_soon(Probe::Metrics);
            worker.probing_changed.raise();
        }
        probing.liveness.check(request, now)
    }

    /// Returns whether the worker has answered neither pings nor anything else for a while since `sent_at`.
    pub fn is_unreachable(&self, worker: &Worker, sent_at: Instant) -> bool {
        let since = sent_at.max(worker.health().last_seen());
        worker.probing.lock().liveness.is_unreachable(since)
    }

    /// Records the result of a ping that [`Self::check_silence`] asked for.
    pub fn record_ping(&self, worker: &Worker, ping: Ping) {
        worker
            .probing
            .lock()
            .liveness
            .record_ping(ping, self.clock.now());
    }

    /// Returns whether this gateway's probes of the worker keep failing, although other gateways' probes succeed.
    #[must_use]
    pub fn is_blocked(&self, worker: &Worker) -> bool {
        let probing = worker.probing.lock();
        let health = worker.health();

        // A worker that has never been up would otherwise pass for one that is still starting.
        if health.is_down() && !health.was_up() && probing.peers.is_up {
            return true;
        }

        let mut blocked = probing.own.reads.blocked(probing.peers.reads);
        blocked.any(|probe| probing.access(probe).failures >= BLOCKED_READS_MIN)
    }

    /// Records what the worker serves. An empty model list means that the worker reports none. The pools change at the
    /// next [`Router::tick`](crate::Router::tick).
    pub fn record_description(&self, worker: &Worker, description: Description) {
        self.change(worker, |probing, _| {
            probing.has_new_description |= self.fleet.record_description(worker, description);
        });
    }

    /// Applies a report that stands in for unreadable metrics. It is not shared, and is not a sign of life.
    pub(super) fn record_substitute(&self, worker: &Worker, report: Report) {
        let measurement = Measurement {
            report,
            ..Measurement::default()
        };
        self.apply_measurement(worker, &measurement, None);

        // Any real measurement is better, even one that was adopted before.
        worker.probing.lock().measurement_version = 0;
    }

    /// Records the metrics of the worker. `started_at` is its incarnation *before* they were requested.
    pub fn record_report(&self, worker: &Worker, report: &Report, started_at: &Incarnation) {
        self.change(worker, |probing, now| {
            let scrape_time = probing.elapsed(Probe::Metrics, now);
            let mut measurement =
                scheduler::metrics::measure(&self.schedulers, worker, report, scrape_time);
            // A gateway that cannot reach the worker does not announce the requests that it still has there.
            measurement.sees_all_gateways &= !probing.peers.has_failing();
            worker.health().record_seen(now);
            self.apply_measurement(worker, &measurement, Some(started_at));
            probing.record_end(Probe::Metrics, now);

            // A slow scrape yields no load total, and must not renew the previous one.
            if !probing.has_total {
                probing.own.external = 0;
            }
            probing.has_total = false;

            if probing.is_owner() {
                probing.own.measurement = Some(measurement);
            } else if !worker.health().is_stalled() {
                // The owners may have missed this state, and would then never report its end.
                probing.measurement_version = 0;
            }
        });
    }

    /// Updates a worker's load and health from its metrics. `started_at` is `None` if another gateway scraped them.
    pub(super) fn apply_measurement(
        &self,
        worker: &Worker,
        measurement: &Measurement,
        started_at: Option<&Incarnation>,
    ) {
        let health = worker.health();
        let now = self.clock.now();
        let report = &measurement.report;

        // A stale view may still show the engine from a saved replica, which is no evidence against this report.
        let in_mesh = if self.link.is_stale() {
            None
        } else {
            started_at
        };
        scheduler::metrics::apply(&self.schedulers, worker, measurement);
        self.fleet.record_report(worker, report, in_mesh, now);
        // Called only to log any new cause of wrong predictions.
        let _ = worker.mismatch();

        // vLLM reports an idle WebSocket session as a waiting request. It shows neither work nor a lack of slots.
        let websockets = self.link.websockets(worker);
        self.apply(worker, health.record_sleep(report.is_asleep));
        let reported = report.requests.map_or(0, |requests| requests.all());
        // A stalled engine's gauges freeze too, so this gateway's own requests also count as load. Its peers' requests
        // do not, because they may never have reached the engine (I19).
        let timeout = self.config.load().stall_timeout();
        let oldest_start = worker.load.capacity.lock().reservations.oldest_start();
        // An engine rejects invalid requests without computing anything, so a request counts only after some time.
        let has_sent = oldest_start.is_some_and(|start| now >= start + timeout / 20);
        // The requests of a decode worker can still be at their prefill workers.
        let is_loaded = reported > websockets || (has_sent && worker.role() != Role::Decode);

        self.apply(
            worker,
            health.record_counters(report, started_at.is_some(), is_loaded, timeout, now),
        );
    }

    /// Publishes the engine's boot ID and cache size to the mesh. `started_at` is the worker's incarnation from *before*
    /// the probe, so that a late response from an earlier process cannot replace a later one (P8).
    pub fn publish_boot_id(
        &self,
        worker: &Worker,
        started_at: Incarnation,
        boot_id: BootId,
        capacity_tokens: Option<u64>,
    ) {
        // The mesh takes a probe to mean that the worker is listed, so a late one would undo the worker's departure.
        if !self.fleet.peek().is_listed(worker.no()) {
            return;
        }

        self.link.submit(Local::Probed {
            worker: worker.id().clone(),
            started_at,
            boot_id,
            capacity_tokens,
        });
    }

    /// Records that a read of the models has ended, successfully or not.
    pub fn record_probe_end(&self, worker: &Worker, started_at: Instant) {
        worker.record_probe_end(started_at);
    }

    /// Records whether an endpoint could be read, and shows a failure to operators if it needs their attention.
    pub(super) fn record_read(&self, worker: &Worker, probe: Probe, error: Option<ReadError>) {
        self.change(worker, |probing, now| {
            probing.record_read(probe, error);
            if probe == Probe::ServerInfo {
                probing.record_end(probe, now);
            }

            let is_harmless = match probe {
                Probe::Health => true,
                Probe::Models => !worker.peek_spec().models.is_empty(),
                Probe::Metrics
                    if worker
                        .reported_engine()
                        .is_some_and(EngineKind::lacks_metrics) =>
                {
                    true
                }
                Probe::Metrics | Probe::ServerInfo => error == Some(ReadError::Empty),
            };
            let message = match error {
                Some(error) if !is_harmless || probing.access(probe).is_blocked() => {
                    Some(error.to_string())
                }
                _ => None,
            };

            let should_log = worker.record_probe_result(probe, message.as_deref(), now);
            if should_log && let Some(message) = message {
                warn!(worker = %worker.id(), "{}", probe.describe(&message, worker.engine()));
            }
        });
    }

    /// Forgets the outcome of a probe that is no longer needed.
    pub(super) fn forget_read(&self, worker: &Worker, probe: Probe) {
        self.change(worker, |probing, now| {
            probing.own.reads.set(probe, None);
            worker.record_probe_result(probe, None, now);
        });
    }

    /// Derives a worker's external load from the running and waiting `requests` that it reports. `accounted_before` is
    /// how many requests the connected gateways had there before the scrape. Call this [`super::REGISTERS_SETTLE`] after
    /// the response, so that the peers' newest requests are known.
    pub fn record_total(&self, worker: &Worker, requests: u32, accounted_before: u32) {
        let accounted = accounted_before.max(self.link.mesh_load(worker).requests);
        let external = requests.saturating_sub(accounted);
        self.apply_total(worker, requests, external);

        self.change(worker, |probing, _| {
            probing.own.external = external;
            probing.has_total = true;
        });
    }

    /// Stores a worker's external load, and samples the pool averages from which its size in tokens is estimated.
    pub(super) fn apply_total(&self, worker: &Worker, requests: u32, external: u32) {
        let fleet = self.fleet.peek();
        let now = self.clock.now();
        let Some(pool) = fleet.pool_of(worker) else {
            return;
        };

        let averages = &pool.state.averages;
        worker
            .load
            .external
            .report(requests, external, averages.tokens(), now);

        // Idle workers add nothing to the averages, so their reports are not worth a pass over the pool.
        if requests == 0 || !averages.is_due(now) {
            return;
        }

        let mut own_sum = Load::default();
        let mut reported_sum = 0_u32;
        let mut external_sum = 0_u32;
        for load in fleet.resolve(pool.workers()).map(|worker| &worker.load) {
            let own = load.own();
            let queued_tokens = load.progress.left(own, &pool.state.prefill_rate, now);
            own_sum = own_sum.plus(Load {
                queued_tokens,
                ..own
            });

            let (reported, external) = load.external.counts(now);
            reported_sum = reported_sum.saturating_add(reported);
            external_sum = external_sum.saturating_add(external);
        }
        averages.sample(own_sum, reported_sum, external_sum);
    }

    /// Gives each worker the shortest round-trip time to a gateway in its zone. If none of them is reachable, the worker
    /// keeps its earlier value.
    fn record_round_trips(&self, status: &Status) {
        let mut shortest_us: BTreeMap<&str, u64> = BTreeMap::new();
        for peer in status.peers.iter().filter(|peer| peer.is_reachable()) {
            let rtt_us = peer.quality.map(|quality| quality.rtt_us).or(peer.rtt_us);
            if let Some((zone, rtt_us)) = peer.zone.as_deref().zip(rtt_us) {
                let shortest = shortest_us.entry(zone).or_insert(rtt_us);
                *shortest = rtt_us.min(*shortest);
            }
        }
        if shortest_us.is_empty() {
            return;
        }

        for worker in self.fleet.snapshot().workers() {
            if let Some(zone) = worker.zone()
                && let Some(rtt_us) = shortest_us.get(zone.as_str())
            {
                worker.set_round_trip(Duration::from_micros(*rtt_us));
            }
        }
    }

    /// Records which gateways are reachable. Call this whenever the mesh status may have changed.
    pub fn record_peers(&self, status: &Status) {
        let view = self.link.view();
        let previous_share = view.unreachable_share();
        let share = unreachable_share(status);
        view.set_unreachable_share(share);

        let peers = status
            .peers
            .iter()
            .filter(|peer| peer.is_reachable() && !peer.left)
            .count();
        view.set_gateways(u32::try_from(peers).unwrap_or(u32::MAX).saturating_add(1));
        self.record_round_trips(status);

        // From now on, only the workers' metrics reveal the load of the unreachable gateways.
        if share > 0.0 && previous_share == 0.0 {
            for worker in self.fleet.snapshot().workers() {
                worker.request_report();
            }
        }

        if self.record_absent(status) || share != previous_share {
            self.owners.notify_all();
        }
    }

    /// Records the peers that have gone, although their registers still exist. Returns whether that set has changed.
    fn record_absent(&self, status: &Status) -> bool {
        let mut present = BTreeSet::new();
        let mut silent = BTreeSet::new();
        for peer in &status.peers {
            let Ok(id) = u128::from_str_radix(&peer.replica_id, 16).map(ReplicaId) else {
                continue;
            };
            if peer.is_reachable() && !peer.left {
                present.insert(id);
            } else {
                silent.insert(id);
            }
        }

        // A gateway can restart before its silence is noticed. Its old ID is then in neither set.
        if self.accounts.set_reachable(present, self.clock.now()) {
            self.link.load_changed();
        }
        self.link.registers.set_silent(silent)
    }

    /// Records the state of a worker's KV event subscription. `block_tokens` is the block size in the events.
    pub fn record_subscriber(&self, worker: &Worker, state: FeedState, block_tokens: Option<u32>) {
        worker.detector().feed(state, block_tokens);
    }

    /// Stops using all ranks of the worker's engine, because no connection can be established.
    pub fn record_unreachable(&self, worker: &Worker) {
        for rank in self.fleet.snapshot().workers_at_url(&worker.spec().url) {
            self.apply(rank, rank.health().record_unreachable());
        }
    }

    /// Removes the placements of a worker on all gateways, because its engine has cleared its cache.
    pub fn record_cache_reset(&self, worker: &Worker) {
        self.pending.lock().clear(worker.no());
        self.link.load_changed();
        self.link.submit(Local::Reset {
            worker: worker.id().clone(),
        });
    }

    /// Returns the minimum time between two rounds of model reads that requests trigger.
    fn round_pause(&self) -> Duration {
        // All gateways together cause as many rounds as one.
        let pause = REQUESTED_PAUSE * self.link.view().gateways();
        let workers = u32::try_from(self.fleet.peek().len()).unwrap_or(u32::MAX);
        pause.max(ROUND_PAUSE_PER_WORKER * workers)
    }

    /// Returns how long a request without workers waits for new descriptions. Its adapter may have been loaded a moment
    /// ago. If rounds are rare, the request waits for the owners' regular reads.
    pub(crate) fn descriptions_wait(&self) -> Duration {
        if self.round_pause() < DESCRIPTIONS_WAIT {
            DESCRIPTIONS_WAIT
        } else {
            2 * DESCRIPTIONS_WAIT
        }
    }

    /// Returns whether all reachable workers have described themselves at or after `since`. If not, it asks for probes.
    pub(crate) fn describe_since(&self, since: Instant) -> bool {
        let fleet = self.fleet.peek();
        let is_outdated = |worker: &&Arc<Worker>| {
            !worker.health().is_down()
                && worker.probed_at().is_none_or(|probed_at| probed_at < since)
        };
        let mut outdated = fleet.workers().filter(is_outdated).peekable();
        if outdated.peek().is_none() {
            return true;
        }

        // Of several concurrent requests, only one starts the round.
        let now = self.clock.now();
        if self.next_round_at.claim(now, now + self.round_pause()) {
            for worker in outdated {
                worker.request_probe(Probe::Models);
            }
        }
        false
    }

    /// Reacts to a change in a worker's health.
    pub(super) fn apply(&self, worker: &Worker, transition: Option<Transition>) {
        let Some(transition) = transition else { return };
        worker.probing_changed.raise();

        let id = worker.id();
        let url = &worker.spec().url;
        match transition {
            Transition::Up => info!(worker = %id, url, "worker is up"),
            Transition::Down => {
                // The outage explains the failures that preceded it.
                worker.breaker.reset(self.clock.now());
                warn!(worker = %id, url, "worker is down: it cannot be reached or fails its health checks, so this gateway does not send requests to it")
            }
            Transition::Asleep => {
                info!(worker = %id, url, "worker sleeps: it gets no requests until it is woken")
            }
            Transition::Awake => info!(worker = %id, url, "worker is awake"),
            Transition::Stalled => {
                warn!(worker = %id, url, "worker is stalled: it has requests and computes nothing");

                let fleet = self.fleet.peek();
                if let Some(pool) = fleet.pool_of(worker) {
                    let outliers = Outliers {
                        fleet: &fleet,
                        pool,
                        may_eject: self.config.load().eject_outliers,
                        now: self.clock.now(),
                    };
                    outliers.on_stall(worker);
                }
            }
            Transition::Resumed => {}
        }
    }
}
