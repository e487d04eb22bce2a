//! [`Reporter`] takes the place of the [`Prober`](super::Prober) for a worker that an embedding gateway watches.
//!
//! The embedding gateway, called the *host*, reports the worker's health and metrics. The reporter follows the usual
//! probe schedule, so two gateways own the worker and share their measurements (I16). But where a prober would send a
//! request, the reporter repeats the host's verdict or asks the host for metrics.

use std::sync::Arc;
use std::task::Context;

use covey_crdt::id::{BootId, Incarnation};
use covey_mesh::input::counted_restarts;
use strum::VariantArray as _;

use super::inputs::Probes;
use super::restarts::RestartCounter;
use super::scraper::{REGISTERS_SETTLE, substitute_report};
use super::sharing::poll_due_us;
use crate::clock::{TICK, micros};
use crate::engine::{Capacity, EngineMetrics, UNTRACKED};
use crate::workers::probing::{NEVER, Probe, ReadError};
use crate::workers::{Check, Description, Worker};

/// How long a new worker's registration waits for its first metrics. A boot ID that comes later looks like a restart.
const FIRST_METRICS_US: u64 = 2_000_000;
/// The gauges expire if the host leaves a request for metrics unanswered for this long.
const METRICS_TIMEOUT_US: u64 = 15_000_000;
/// The pause before an unanswered request for metrics is repeated.
const REPEAT_US: u64 = 1_000_000;
/// How long a refused connection outweighs a host's older verdict, unless the worker's metrics can be read.
const UNREACHABLE_US: u64 = 10_000_000;
/// The longest pause between two checks that the mesh has a record of the worker.
const REGISTRATION_US: u64 = 1_000_000;

/// Passes a host's reports about one worker to the router. It performs no I/O.
pub struct Reporter {
    probes: Arc<Probes>,
    worker: Arc<Worker>,
    /// Since when the host has considered the worker healthy.
    healthy_since_us: Option<u64>,
    /// Since when the worker has been down against that verdict.
    unreachable_since_us: Option<u64>,
    metrics: Option<EngineMetrics>,
    restarts: RestartCounter,
    /// The worker's incarnation at the last report, which is before the host reads the next one (P12).
    incarnation: Incarnation,
    request: Option<MetricsRequest>,
    wants_metrics: bool,
    total: Option<Total>,
    registration_us: u64,
}

/// A request for metrics that the host has not answered.
#[derive(Clone, Copy)]
struct MetricsRequest {
    since_us: u64,
    repeat_us: u64,
    mesh_requests: u32,
}

/// An engine's request count, which waits for the peers' load registers before it is compared with them.
struct Total {
    requests: u32,
    mesh_requests: u32,
    due_us: u64,
}

impl Reporter {
    /// Creates the reporter of a worker, which starts out healthy.
    #[must_use]
    pub fn new(probes: Arc<Probes>, worker: Arc<Worker>) -> Self {
        probes.record_description(&worker, Description::default());
        probes.record_probe_end(&worker, probes.clock.now_us());

        let mut reporter = Self {
            probes,
            worker,
            healthy_since_us: None,
            unreachable_since_us: None,
            metrics: None,
            restarts: RestartCounter::default(),
            incarnation: Incarnation::unknown(),
            request: None,
            wants_metrics: false,
            total: None,
            registration_us: 0,
        };
        reporter.set_health(true);
        reporter
    }

    /// Applies the host's verdict on the worker's health at once.
    pub fn set_health(&mut self, is_healthy: bool) {
        if is_healthy != self.healthy_since_us.is_some() {
            self.healthy_since_us = is_healthy.then(|| self.probes.clock.now_us());
            self.record_health();
        }
    }

    fn repeat_health(&mut self, now_us: u64) {
        let is_disputed = self.healthy_since_us.is_some() && self.worker.health().is_down();
        if !is_disputed
            || now_us >= *self.unreachable_since_us.get_or_insert(now_us) + UNREACHABLE_US
        {
            self.record_health();
        }
    }

    fn record_health(&mut self) {
        self.unreachable_since_us = None;

        let probes = &self.probes;
        if self.healthy_since_us.is_some() {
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
                due_us: self.probes.clock.now_us() + micros(REGISTERS_SETTLE),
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
        self.healthy_since_us.is_some() && !is_live(&self.probes.link.incarnation(self.worker.id()))
    }

    /// Does whatever is due. Returns the next deadline on the router's clock, and wakes `cx` if that changes.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> u64 {
        let now_us = self.probes.clock.now_us();
        if let Some(total) = self.total.take_if(|total| total.due_us <= now_us) {
            let probes = &self.probes;
            probes.record_total(&self.worker, total.requests, total.mesh_requests);
        }
        self.follow_up_request(now_us);
        if self.registration_us <= now_us {
            self.register(now_us);
        }

        for &probe in Probe::VARIANTS {
            if self.due_us(probe, now_us, cx) <= now_us {
                self.start(probe, now_us);
            }
        }

        self.restarts.watch(
            self.worker.health().is_failing(),
            self.worker.is_probe_owner(),
        );

        let mut next_us = self.total.as_ref().map_or(NEVER, |total| total.due_us);
        for &probe in Probe::VARIANTS {
            next_us = next_us.min(self.due_us(probe, now_us, cx));
        }
        next_us.min(self.registration_us).max(now_us + 1)
    }

    fn due_us(&self, probe: Probe, now_us: u64, cx: &mut Context<'_>) -> u64 {
        match self.request {
            Some(request) if probe == Probe::Metrics => request.repeat_us,
            _ => poll_due_us(&self.probes, &self.worker, probe, now_us, cx),
        }
    }

    fn start(&mut self, probe: Probe, now_us: u64) {
        let probes = &self.probes;
        probes.record_start(&self.worker, probe);

        match probe {
            Probe::Health => self.repeat_health(now_us),
            Probe::Models => probes.record_probe_end(&self.worker, now_us),
            Probe::Metrics if self.healthy_since_us.is_some() => {
                self.wants_metrics = true;
                self.request = Some(MetricsRequest {
                    since_us: now_us,
                    repeat_us: now_us + REPEAT_US,
                    mesh_requests: self.mesh_requests(),
                });
            }
            Probe::Metrics | Probe::ServerInfo => {}
        }
    }

    /// Repeats an unanswered request for metrics. In the end, withdraws the stale gauges, so that they cannot hold
    /// requests back (I17) and a gateway whose host has metrics becomes the owner.
    fn follow_up_request(&mut self, now_us: u64) {
        let Some(request) = self.request.take_if(|request| request.repeat_us <= now_us) else {
            return;
        };
        if self.healthy_since_us.is_none() {
            return;
        }

        if now_us < request.since_us + METRICS_TIMEOUT_US {
            self.wants_metrics = true;
            self.request = Some(MetricsRequest {
                repeat_us: now_us + REPEAT_US,
                ..request
            });
            return;
        }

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
    fn register(&mut self, now_us: u64) {
        let pause_us = if self.awaits_registration() {
            micros(TICK)
        } else {
            REGISTRATION_US
        };
        self.registration_us = now_us + pause_us;

        let Some(healthy_since_us) = &mut self.healthy_since_us else {
            return;
        };
        if self.probes.link.is_stale() {
            // The wait for the first metrics starts once the gateways can elect the worker's owners.
            *healthy_since_us = now_us;
            return;
        }
        if self.metrics.is_none() && now_us < *healthy_since_us + FIRST_METRICS_US {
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
