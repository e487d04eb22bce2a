//! [`Scraper`] reads an engine's metrics, and finds the boot ID and cache size to publish to the mesh.
//!
//! The *boot ID* identifies the engine process. When it changes, the mesh starts a new *incarnation* of the worker and
//! discards what it knew about the worker's cache. A failed scrape therefore never replaces a boot ID. But the mesh only
//! tracks workers that have one, so a new engine whose metrics no owner can read gets the placeholder [`UNTRACKED`].
//! If the metrics have no start time, the [`RestartCounter`] supplies the boot ID.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::{BootId, Incarnation, WorkerId};
use covey_mesh::input::counted_restarts;
use tracing::warn;

use super::describer::Describer;
use super::engine::{Action, Engine, EngineProcess, PoolUpdate, mutate_read};
use super::reply::Reply;
use super::restarts::RestartCounter;
use crate::clock::Instant;
use crate::engine::{Capacity, Metrics, Offload, Report, UNTRACKED};
use crate::workers::Worker;
use crate::workers::probing::{Probe, ReadError};

/// How long it takes until the peers' load registers include the requests that a worker has just reported.
pub const REGISTERS_SETTLE: Duration = Duration::from_millis(50);

/// If a scrape takes longer than this, its request count is too stale to compare with the gateways' count.
const FRESH_SCRAPE_TIME_MAX: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(super) struct Scraper {
    state: State,
    /// When the latest scrape was started.
    started_at: Instant,
    baselines: Vec<Baseline>,
    pub(super) restarts: RestartCounter,
    /// The restart count that was known when the latest scrape was started.
    known_restarts: u64,
    /// The last full scrape, which supplies the values that the short page omits. `None` forces a full scrape.
    full_page: Option<Metrics>,
    /// The boot ID of an engine process that turned out not to support the short page.
    lacks_short_page: Option<String>,
    /// The short page with which the current scrape began. The engine's kind can change in the middle of a scrape.
    tried_short_page: Option<&'static str>,
    /// Ranks that discarded their cache when they went to sleep.
    discarded: BTreeSet<WorkerId>,
    has_ever_succeeded: bool,
    /// Set by each failed scrape, so that the placeholder boot ID is published at most once per scrape.
    is_placeholder_due: bool,
    has_warned: bool,
}

#[derive(Default)]
enum State {
    #[default]
    Idle,
    AwaitingReply,
    /// The engine has restarted, and may serve a different model. Its new boot ID is held back until the models and
    /// pools are updated, so that its KV events are not attributed to the old model.
    AwaitingModels(Metrics),
    AwaitingPools(Metrics, PoolUpdate),
    /// The peers' newest requests would be mistaken for external load until their load registers have arrived.
    AwaitingPeerLoad {
        metrics: Metrics,
        until: Instant,
    },
}

/// The state of one rank just before a scrape.
#[derive(Clone)]
struct Baseline {
    worker: Arc<Worker>,
    /// Lets the mesh reject a late response from a process that has since been replaced (P8).
    incarnation: Incarnation,
    mesh_requests: u32,
}

impl Baseline {
    fn of_all_ranks(engine: &Engine) -> Vec<Self> {
        let link = &engine.probes.link;
        engine
            .ranks()
            .map(|worker| Self {
                worker: Arc::clone(worker),
                incarnation: link.incarnation(worker.id()),
                mesh_requests: link.mesh_load(worker).requests,
            })
            .collect()
    }
}

impl Scraper {
    pub(super) const fn is_running(&self) -> bool {
        !matches!(self.state, State::Idle)
    }

    /// Returns whether the router has yet to receive the report of the current scrape.
    pub(super) const fn is_reading(&self) -> bool {
        !matches!(self.state, State::Idle | State::AwaitingPeerLoad { .. })
    }

    /// Starts a scrape. Some engines offer a *short page* with just the series that Covey needs, which is used once the
    /// full page has been read from the same process.
    pub(super) fn start(&mut self, engine: &mut Engine) {
        // Without a start time, the short page would not show that the full page is from an earlier process.
        if self.restarts.was_unreachable() {
            self.full_page.take_if(|page| page.boot_id == UNTRACKED);
        }

        let kind = engine.kind();
        self.tried_short_page = if self.full_page.is_some() {
            kind.short_metrics
        } else {
            None
        };
        self.state = State::AwaitingReply;
        self.started_at = engine.now();
        self.baselines = Baseline::of_all_ranks(engine);
        self.known_restarts = self
            .baselines
            .iter()
            .map(|baseline| RestartCounter::known(&baseline.worker, &baseline.incarnation))
            .max()
            .unwrap_or(0);

        engine.send(
            Probe::Metrics,
            self.tried_short_page.unwrap_or(kind.metrics_path),
        );
    }

    pub(super) fn on_reply(
        &mut self,
        engine: &mut Engine,
        describer: &mut Describer,
        path: &str,
        reply: Reply,
    ) {
        let page = reply.read(Metrics::from_response);
        let result = if self.tried_short_page != Some(path) {
            page.and_then(|metrics| self.accept_full_page(metrics))
        } else {
            match page.map(|short| short.fill_missing_from(self.full_page.as_ref()?)) {
                Ok(Some(metrics)) => Ok(metrics),
                Err(ReadError::NoResponse) => Err(ReadError::NoResponse),
                Ok(None) | Err(_) => {
                    engine.send(Probe::Metrics, engine.kind().metrics_path);
                    return;
                }
            }
        };

        self.state = State::Idle;
        match mutate_read(result, || Metrics::parse("")) {
            Ok(metrics) => self.on_metrics(engine, describer, metrics),
            // Failures of the whole engine are left to the health check.
            Err(error) if error.is_transient() && !engine.is_healthy() => {}
            Err(error) => {
                engine.record_read(Probe::Metrics, Some(error));
                self.restarts.cancel_gap_check();
                self.full_page = None;
                self.is_placeholder_due = true;
            }
        }
    }

    fn accept_full_page(&mut self, metrics: Metrics) -> Result<Metrics, ReadError> {
        // An empty page is valid Prometheus text, but it must not pass for a restart.
        if metrics.is_empty() {
            return Err(ReadError::Empty);
        }

        // If the full page still matches the previous one, a restart cannot explain why the short page failed. The
        // engine or a proxy does not support it, so stop trying.
        if self.tried_short_page.is_some()
            && let Some(previous) = &self.full_page
            && metrics.clone().fill_missing_from(previous).is_some()
        {
            self.lacks_short_page = Some(metrics.boot_id.clone());
        }

        let may_use_short_page = self.lacks_short_page.as_ref() != Some(&metrics.boot_id);
        self.full_page = may_use_short_page.then(|| metrics.clone());
        Ok(metrics)
    }

    fn on_metrics(&mut self, engine: &mut Engine, describer: &mut Describer, mut metrics: Metrics) {
        engine.record_read(Probe::Metrics, None);
        self.has_ever_succeeded = true;

        let whole_engine = metrics.report(None);
        describer.metrics_have_capacity = whole_engine.capacity_tokens.is_some();
        metrics.boot_id = self.restarts.identify(&whole_engine, self.known_restarts);

        let previous = engine.ranks().find_map(|worker| worker.last_report());
        if previous.is_none_or(|report| report.boot_id == metrics.boot_id) {
            self.record(engine, describer, metrics);
            return;
        }

        describer.expect_new_process();
        describer.read_models(engine);
        self.state = State::AwaitingModels(metrics);
    }

    /// Continues a scrape that was waiting. Returns the time at which to call this again, if any.
    pub(super) fn advance(
        &mut self,
        engine: &mut Engine,
        describer: &Describer,
    ) -> Option<Instant> {
        loop {
            match &self.state {
                State::Idle | State::AwaitingReply => return None,
                State::AwaitingModels(_) if describer.is_reading_models() => return None,
                State::AwaitingModels(metrics) => {
                    if engine.is_owned() {
                        engine.request_probe(Probe::ServerInfo);
                    }
                    self.state =
                        State::AwaitingPools(metrics.clone(), PoolUpdate::new(&engine.probes));
                }
                State::AwaitingPools(metrics, update) => match update.recheck_at(&engine.probes) {
                    Some(recheck_at) => return Some(recheck_at),
                    None => self.record(engine, describer, metrics.clone()),
                },
                State::AwaitingPeerLoad { until, .. } if engine.now() < *until => {
                    return Some(*until);
                }
                State::AwaitingPeerLoad { metrics, .. } => {
                    self.record_totals(engine, metrics);
                    self.state = State::Idle;
                }
            }
        }
    }

    /// Passes each rank's report to the router.
    fn record(&mut self, engine: &mut Engine, describer: &Describer, metrics: Metrics) {
        self.baselines
            .retain(|baseline| baseline.worker.peek_spec().url == engine.url);
        for baseline in self.baselines.clone() {
            let probes = &engine.probes;
            let worker = &baseline.worker;
            let rank = worker.spec().rank();

            let mut report = with_server_info(worker, metrics.report(rank));
            report.discard_understated_size(
                metrics.context_cache_tokens(),
                worker.reported_context_tokens(),
            );
            probes.record_report(worker, &report, &baseline.incarnation);

            // Report a discarded cache only once each time the engine goes to sleep.
            if !metrics.has_discarded_cache(rank) {
                self.discarded.remove(worker.id());
            } else if self.discarded.insert(worker.id().clone()) {
                probes.record_cache_reset(worker);
            }

            self.publish(engine, describer, baseline, &report, &metrics);
        }

        let now = engine.now();
        if now > self.started_at + FRESH_SCRAPE_TIME_MAX {
            self.state = State::Idle;
            return;
        }

        let is_busy = metrics
            .report(None)
            .requests
            .is_some_and(|requests| requests.all() > 0);
        let settle_time = if is_busy {
            REGISTERS_SETTLE
        } else {
            Duration::ZERO
        };
        self.state = State::AwaitingPeerLoad {
            metrics,
            until: now + settle_time,
        };
    }

    /// Compares the engine's request counts with the gateways' counts, to reveal clients that bypass the mesh.
    fn record_totals(&self, engine: &Engine, metrics: &Metrics) {
        for baseline in &self.baselines {
            if let Some(requests) = metrics.report(baseline.worker.spec().rank()).requests {
                engine.probes.record_total(
                    &baseline.worker,
                    requests.all(),
                    baseline.mesh_requests,
                );
            }
        }
    }

    /// Keeps an engine usable when no gateway can read its metrics. Without a substitute report, a worker that was last
    /// seen asleep or stalled would never recover.
    pub(super) fn substitute_if_unavailable(&mut self, engine: &mut Engine, describer: &Describer) {
        let access = engine.access(Probe::Metrics);
        if !access.is_unavailable() {
            return;
        }
        // While the state file is loading, publishing a placeholder boot ID would discard the saved cache state.
        if engine.probes.link.is_stale() && engine.probes.config.load().mesh.state.is_some() {
            return;
        }

        // Wait for a second opinion, because the other owner may be about to find the real boot ID.
        let is_confirmed = access.peers.is_some() || engine.have_peers_had_time(Probe::Metrics);
        let may_publish = self.is_placeholder_due && is_confirmed && engine.is_owned();
        if may_publish {
            self.is_placeholder_due = false;
        }

        for baseline in Baseline::of_all_ranks(engine) {
            let worker = &baseline.worker;
            let has_record = baseline.incarnation.counter > 0 && !baseline.incarnation.is_removed();
            let boot_id = if has_record {
                baseline.incarnation.boot_id.as_str()
            } else {
                UNTRACKED
            };

            let report = substitute_report(worker, boot_id);
            if worker.last_report().as_ref() != Some(&report) {
                engine.probes.record_substitute(worker, report.clone());
            }

            // Publish only if the mesh has nothing better. Without metrics, the cache size could be underestimated.
            let never_had_metrics = !self.has_ever_succeeded && counted_restarts(boot_id).is_some();
            let is_size_configured = engine.probes.config.load().worker_capacity_tokens.is_some();
            if may_publish && (!has_record || never_had_metrics || is_size_configured) {
                self.publish(engine, describer, baseline, &report, &Metrics::parse(""));
            }
        }
    }

    /// Asks the driver to publish one rank's boot ID and cache size.
    fn publish(
        &mut self,
        engine: &mut Engine,
        describer: &Describer,
        baseline: Baseline,
        report: &Report,
        metrics: &Metrics,
    ) {
        let Ok(boot_id) = BootId::new(&report.boot_id) else {
            return;
        };
        let worker = baseline.worker;
        let spec = worker.spec();
        let config = engine.probes.config.load();

        let info_offload = describer
            .server_info()
            .map_or(Offload::Absent, |info| info.offload);
        let reported = Capacity {
            device_tokens: report.capacity_tokens,
            offload: metrics.offload(spec.rank()).max(info_offload),
        };
        let capacity = worker.capacity_tokens(reported, &config);

        // Do not warn about a missing cache size while the engine could still supply it.
        if !self.has_warned
            && reported.offload != Offload::SizePending
            && (capacity.is_some() || engine.access(Probe::ServerInfo).own.is_some())
        {
            let lacks_rank_capacity =
                config.worker_capacity_tokens.is_none() && metrics.lacks_rank_capacity(spec.rank());
            self.has_warned = warn_if_incomplete(&worker, report, capacity, lacks_rank_capacity);
        }

        // Only owners have the server info. Other gateways could underestimate the size, which only an operator can raise.
        // For the same reason, a size waits until it has been compared with the context length.
        let capacity_tokens = if worker.is_probe_owner() && worker.is_described() {
            capacity
        } else {
            None
        };
        engine.actions.push_back(Action::Publish(EngineProcess {
            worker,
            started_at: baseline.incarnation,
            boot_id,
            capacity_tokens,
        }));
    }
}

/// Completes a report with the sizes in the server info, whichever gateway has read it.
fn with_server_info(worker: &Worker, report: Report) -> Report {
    let sizes = worker.probing.lock().cache_sizes();
    Report {
        capacity_tokens: report.capacity_tokens.or(sizes.capacity_tokens),
        // SGLang's events can have larger blocks than its pages.
        block_tokens: sizes.block_tokens.or(report.block_tokens),
        engine_ranks: report.engine_ranks.or(sizes.engine_ranks),
        ..report
    }
}

/// Returns the worker's last report without the values that go stale.
pub(super) fn substitute_report(worker: &Worker, boot_id: &str) -> Report {
    let last = worker.last_report().unwrap_or_default();
    let sizes = worker.probing.lock().cache_sizes();
    Report {
        boot_id: boot_id.to_owned(),
        capacity_tokens: sizes.capacity_tokens.or(last.capacity_tokens),
        block_tokens: sizes.block_tokens.or(last.block_tokens),
        engine_ranks: sizes.engine_ranks.or(last.engine_ranks),
        requests: None,
        kv_usage_ppm: None,
        is_asleep: false,
        progress: None,
        ..last
    }
}

/// Warns if the metrics lack a cache size, or give one size for all ranks (`lacks_rank_capacity`). Returns
/// whether a warning was logged.
fn warn_if_incomplete(
    worker: &Worker,
    report: &Report,
    capacity: Option<u64>,
    lacks_rank_capacity: bool,
) -> bool {
    if capacity.is_none() {
        warn!(
            worker = %worker.id(),
            "the worker's metrics have no plausible cache size, so its cache counts as unlimited \
             (set engines.capacity_tokens)"
        );
        return true;
    }

    if lacks_rank_capacity {
        warn!(
            worker = %worker.id(), capacity_tokens = report.capacity_tokens,
            "the metrics contain one cache size for all ranks, which is used for each of them \
             (set engines.capacity_tokens to the cache size of one rank)"
        );
    }
    lacks_rank_capacity
}
