//! [`Reporter`] takes the place of the [`Prober`](super::Prober) for a worker that an embedding gateway watches.
//!
//! The embedding gateway, called the *host*, reports the worker's health and metrics. The reporter follows the usual
//! probe schedule, so two gateways own the worker and share their measurements (I16). But where a prober would send a
//! request, the reporter repeats the host's verdict or asks the host for metrics.

use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use covey_crdt::id::{BootId, Incarnation};
use covey_mesh::input::counted_restarts;
use strum::VariantArray as _;

use super::inputs::Probes;
use super::restarts::RestartCounter;
use super::scraper::{REGISTERS_SETTLE, substitute_report};
use super::sharing::poll_due;
use crate::clock::{Instant, TICK};
use crate::engine::{Capacity, EngineMetrics, UNTRACKED};
use crate::workers::probing::{Probe, ReadError};
use crate::workers::{Check, Description, Worker};

/// How long a new worker's registration waits for its first metrics. A boot ID that comes later looks like a restart.
const FIRST_METRICS_WAIT: Duration = Duration::from_secs(2);
/// The gauges expire if the host leaves a request for metrics unanswered for this long.
const METRICS_TIMEOUT: Duration = Duration::from_secs(15);
/// The pause before an unanswered request for metrics is repeated.
const REPEAT_PAUSE: Duration = Duration::from_secs(1);
/// How long a refused connection outweighs a host's older verdict, unless the worker's metrics can be read.
const UNREACHABLE_HOLD: Duration = Duration::from_secs(10);
/// The longest pause between two checks that the mesh has a record of the worker.
const REGISTRATION_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Passes a host's reports about one worker to the router. It performs no I/O.
pub struct Reporter {
    probes: Arc<Probes>,
    worker: Arc<Worker>,
    /// Since when the host has considered the worker healthy.
    healthy_since: Option<Instant>,
    /// Since when the worker has been down against that verdict.
    unreachable_since: Option<Instant>,
    metrics: Option<EngineMetrics>,
    restarts: RestartCounter,
    /// The worker's incarnation at the last report, which is before the host reads the next one (P8).
    incarnation: Incarnation,
    request: Option<MetricsRequest>,
    wants_metrics: bool,
    total: Option<Total>,
    registration_due: Instant,
}

/// A request for metrics that the host has not answered.
#[derive(Clone, Copy)]
struct MetricsRequest {
    since: Instant,
    repeat_at: Instant,
    mesh_requests: u32,
}

/// An engine's request count, which waits for the peers' load registers before it is compared with them.
struct Total {
    requests: u32,
    mesh_requests: u32,
    due: Instant,
}

impl Reporter {
    /// Creates the reporter of a worker, which starts out healthy.
    #[must_use]
    pub fn new(probes: Arc<Probes>, worker: Arc<Worker>) -> Self {
        probes.record_description(&worker, Description::default());
        probes.record_probe_end(&worker, probes.clock.now());

        let restarts = RestartCounter::new(std::slice::from_ref(&worker), probes.clock.now());
        let mut reporter = Self {
            probes,
            worker,
            healthy_since: None,
            unreachable_since: None,
            metrics: None,
            restarts,
            incarnation: Incarnation::unknown(),
            request: None,
            wants_metrics: false,
            total: None,
            registration_due: Instant::ZERO,
        };
        reporter.set_health(true);
        reporter
    }

    /// Applies the host's verdict on the worker's health at once.
    pub fn set_health(&mut self, is_healthy: bool) {
        if is_healthy != self.healthy_since.is_some() {
            self.healthy_since = is_healthy.then(|| self.probes.clock.now());
            self.record_health();
        }
    }

    fn repeat_health(&mut self, now: Instant) {
        let is_disputed = self.healthy_since.is_some() && self.worker.health().is_down();
        if !is_disputed || now >= *self.unreachable_since.get_or_insert(now) + UNREACHABLE_HOLD {
            self.record_health();
        }
    }

    fn record_health(&mut self) {
        self.unreachable_since = None;

        let probes = &self.probes;
        if self.healthy_since.is_some() {
            probes.record_check(&self.worker, Check::Passed);
        } else {
            self.restarts.record_unreachable();
            probes.apply(&self.worker, self.worker.health().record_unreachable());
            probes.record_check(&self.worker, Check::Failed);
        }
    }

    /// Applies metrics that the host has just read.
    pub fn record_metrics(&mut self, mut metrics: EngineMetrics) {
        if self.worker.health().is_down() {
            self.restarts.record_unreachable();
            self.record_health();
        }

        let current = self.probes.link.incarnation(self.worker.id());
        let before = std::mem::replace(&mut self.incarnation, current.clone());
        let known_restarts = counted_restarts(before.boot_id.as_str()).unwrap_or(0);
        metrics.report.boot_id = self.restarts.identify(&metrics.report, known_restarts);
        metrics.report.discard_understated_size(
            metrics.context_cache_tokens,
            self.worker.peek_spec().context_tokens,
        );

        let mut report = metrics.report.clone();
        let previous = self.metrics.replace(metrics);

        // A report that repeats an old boot ID may predate a restart that another gateway has just published.
        let is_repeat = previous.is_some_and(|previous| previous.report.boot_id == report.boot_id);
        let started_at = if is_repeat { before } else { current.clone() };
        report.boot_id = self.boot_id(&current).to_owned();

        let probes = &self.probes;
        probes.record_read(&self.worker, Probe::Metrics, None);
        probes.record_report(&self.worker, &report, &started_at);
        self.publish(started_at, &report.boot_id);

        let requests_before = self
            .request
            .take()
            .map_or(0, |request| request.mesh_requests);
        if let Some(requests) = report.requests {
            let total = Total {
                requests: requests.all(),
                mesh_requests: requests_before.max(self.mesh_requests()),
                due: self.probes.clock.now() + REGISTERS_SETTLE,
            };
            self.total.get_or_insert(total);
        }
    }

    /// Returns whether the host should read the worker's metrics now. Call this after [`Self::poll`].
    pub fn take_metrics_request(&mut self) -> bool {
        std::mem::take(&mut self.wants_metrics)
    }

    /// Returns whether the worker is healthy, but the mesh cannot accept its placements yet.
    #[must_use]
    pub fn awaits_registration(&self) -> bool {
        self.healthy_since.is_some() && !is_live(&self.probes.link.incarnation(self.worker.id()))
    }

    /// Does whatever is due. Returns the next deadline on the router's clock, and wakes `cx` if that changes.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Instant {
        let now = self.probes.clock.now();
        if let Some(total) = self.total.take_if(|total| total.due <= now) {
            let probes = &self.probes;
            probes.record_total(&self.worker, total.requests, total.mesh_requests);
        }
        self.follow_up_request(now);
        if self.registration_due <= now {
            self.register(now);
        }
        if !self.worker.health().is_failing() && self.restarts.take_gap_check() {
            self.worker.request_probe(Probe::Metrics);
        }

        for &probe in Probe::VARIANTS {
            if self.due(probe, now, cx) <= now {
                self.start(probe, now);
            }
        }

        self.restarts.watch(
            self.worker.health().is_failing(),
            self.worker.is_probe_owner(),
        );

        let mut next_due = self
            .total
            .as_ref()
            .map_or(Instant::NEVER, |total| total.due);
        for &probe in Probe::VARIANTS {
            next_due = next_due.min(self.due(probe, now, cx));
        }
        next_due
            .min(self.registration_due)
            .max(now + Duration::from_micros(1))
    }

    fn due(&self, probe: Probe, now: Instant, cx: &mut Context<'_>) -> Instant {
        match self.request {
            Some(request) if probe == Probe::Metrics => request.repeat_at,
            _ => poll_due(&self.probes, &self.worker, probe, now, cx),
        }
    }

    fn start(&mut self, probe: Probe, now: Instant) {
        let probes = &self.probes;
        probes.record_start(&self.worker, probe);

        match probe {
            Probe::Health => self.repeat_health(now),
            Probe::Models => probes.record_probe_end(&self.worker, now),
            Probe::Metrics if self.healthy_since.is_some() => {
                self.wants_metrics = true;
                self.request = Some(MetricsRequest {
                    since: now,
                    repeat_at: now + REPEAT_PAUSE,
                    mesh_requests: self.mesh_requests(),
                });
            }
            Probe::Metrics | Probe::ServerInfo => {}
        }
    }

    /// Repeats an unanswered request for metrics. In the end, withdraws the stale gauges, so that they cannot hold
    /// requests back (I17) and a gateway whose host has metrics becomes the owner.
    fn follow_up_request(&mut self, now: Instant) {
        let Some(request) = self.request.take_if(|request| request.repeat_at <= now) else {
            return;
        };
        if self.healthy_since.is_none() {
            return;
        }

        if now < request.since + METRICS_TIMEOUT {
            self.wants_metrics = true;
            self.request = Some(MetricsRequest {
                repeat_at: now + REPEAT_PAUSE,
                ..request
            });
            return;
        }

        self.restarts.cancel_gap_check();

        // Sizes do not go stale, so a host may report them just once.
        let has_only_sizes = self.metrics.as_ref().is_some_and(|metrics| {
            metrics.report.requests.is_none() && metrics.report.kv_usage_ppm.is_none()
        });
        if !has_only_sizes {
            let probes = &self.probes;
            probes.record_read(&self.worker, Probe::Metrics, Some(ReadError::Empty));
            self.record_substitute();
        }
    }

    fn record_substitute(&self) {
        let current = self.probes.link.incarnation(self.worker.id());
        let report = substitute_report(&self.worker, self.boot_id(&current));
        self.probes.record_substitute(&self.worker, report);
    }

    /// Ensures that the mesh has the worker and its cache size, even if the host reports rarely or never.
    fn register(&mut self, now: Instant) {
        let pause = if self.awaits_registration() {
            TICK
        } else {
            REGISTRATION_PAUSE_MAX
        };
        self.registration_due = now + pause;

        let Some(healthy_since) = &mut self.healthy_since else {
            return;
        };
        if self.probes.link.is_stale() {
            // The wait for the first metrics starts once the gateways can elect the worker's owners.
            *healthy_since = now;
            return;
        }
        if self.metrics.is_none() && now < *healthy_since + FIRST_METRICS_WAIT {
            return;
        }
        if self.worker.last_report().is_none() {
            self.record_substitute();
        }

        // Only a fresh report may replace a real boot ID.
        let current = self.probes.link.incarnation(self.worker.id());
        let boot_id = self.boot_id(&current);
        let in_mesh = current.boot_id.as_str();
        if !is_live(&current) || in_mesh == boot_id || counted_restarts(in_mesh).is_some() {
            self.publish(current.clone(), boot_id);
        }
    }

    /// Returns the reported boot ID. Without one, keeps the mesh's, unless this gateway has counted more restarts.
    fn boot_id<'a>(&'a self, current: &'a Incarnation) -> &'a str {
        let own = self
            .metrics
            .as_ref()
            .map_or(UNTRACKED, |metrics| &metrics.report.boot_id);
        let Some(restarts) = counted_restarts(own) else {
            return own;
        };

        let in_mesh = current.boot_id.as_str();
        let is_ahead = counted_restarts(in_mesh).is_some_and(|known| known < restarts);
        if is_ahead || !is_live(current) {
            own
        } else {
            in_mesh
        }
    }

    /// Publishes the boot ID and the cache size, unless the mesh has them.
    fn publish(&self, started_at: Incarnation, boot_id: &str) {
        let link = &self.probes.link;
        let capacity_tokens = self.capacity_tokens();
        let is_known = link.record(self.worker.id()).is_some_and(|record| {
            record.incarnation.boot_id.as_str() == boot_id
                && record.capacity_tokens.unwrap_or(u64::MAX) <= capacity_tokens.unwrap_or(u64::MAX)
        });

        // A replica that has not synced may lack the worker's record. Creating one could discard its coverage.
        if !is_known
            && !link.is_stale()
            && let Ok(boot_id) = BootId::new(boot_id)
        {
            let probes = &self.probes;
            probes.publish_boot_id(&self.worker, started_at, boot_id, capacity_tokens);
        }
    }

    fn capacity_tokens(&self) -> Option<u64> {
        let config = self.probes.config.load();
        let metrics = self.metrics.clone().unwrap_or_default();
        let reported = Capacity {
            device_tokens: metrics.report.capacity_tokens,
            offload: metrics.offload,
        };

        self.worker.capacity_tokens(reported, &config)
    }

    fn mesh_requests(&self) -> u32 {
        self.probes.link.mesh_load(&self.worker).requests
    }
}

fn is_live(incarnation: &Incarnation) -> bool {
    incarnation.counter > 0 && !incarnation.is_removed()
}
