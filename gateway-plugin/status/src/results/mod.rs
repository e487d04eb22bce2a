//! [`Results`] aggregates all gateways' request counts into one-minute sliding windows.
//!
//! There is one window per *subject*: a pool (the workers of one model), a tenant within a pool, or a worker. Gateways
//! send their [`counts`] in numbered batches and repeat recent ones, so batches are deduplicated by sequence number.
//! Peers supply the subject names, so the number of subjects is capped (I9: memory is bounded).

pub(crate) mod counts;
pub(crate) mod errors;
pub(crate) mod view;
pub(crate) mod worker_lists;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use covey_mesh::input::sanitize_text;
use serde::Deserialize as _;
use smol_str::SmolStr;

use self::counts::{Counts, QueueView, Row, Subject};
use self::view::ResultsView;
use self::worker_lists::WorkerLists;
use super::reports::Reporter;

/// The window for a pool's request and failure rates. A short one makes an outage visible quickly.
pub(crate) const RATE_MS: u64 = 10_000;
/// The window for all other values, long enough to be meaningful under light traffic.
pub(crate) const MINUTE_MS: u64 = 60_000;
/// The bucket width for tenants and workers. There can be thousands of them, so their windows slide in coarse steps.
pub(crate) const STEP_MS: u64 = 10_000;
/// Rates are unknown until requests have been counted for this long, because counts arrive in batches.
const COUNTED_MS_MIN: u64 = 5_000;
/// The time that one batch covers.
const BATCH_MS: u64 = 1_000;
/// Maximum number of pools that are tracked separately.
const POOLS_MAX: usize = 256;
/// Maximum number of tracked tenants, and of tracked workers.
pub(crate) const SUBJECTS_MAX: usize = 16_384;
/// The name under which pools beyond [`POOLS_MAX`] are combined.
const OTHER_POOLS: &str = "(other)";
/// Maximum nesting depth in a batch. Unknown fields are skipped recursively, which could otherwise overflow the stack.
const NESTING_MAX: usize = 16;

/// A sliding window over one subject's requests in the last minute.
#[derive(Debug, Default)]
pub(crate) struct Window {
    /// Pairs of a time in milliseconds and the counts received then, oldest first.
    pub(crate) buckets: VecDeque<(u64, Counts)>,
    /// The sum of all buckets.
    pub(crate) minute: Counts,
}

impl Window {
    /// Sums the buckets from the last `period_ms`.
    pub(crate) fn sum_last(&self, now_ms: u64, period_ms: u64) -> Counts {
        let recent = self
            .buckets
            .iter()
            .filter(|(at_ms, _)| now_ms - at_ms < period_ms);
        Counts::sum(recent.map(|(_, counts)| counts))
    }

    fn add(&mut self, at_ms: u64, counts: &Counts) {
        match self.buckets.back_mut() {
            Some((last_ms, sum)) if *last_ms == at_ms => sum.add(counts),
            // Unlike a clone, `sum` caps the values that the peer sent.
            _ => self.buckets.push_back((at_ms, Counts::sum([counts]))),
        }
        self.minute.add(counts);
    }

    /// Drops the buckets that are a minute old, and returns whether any remain.
    fn expire(&mut self, now_ms: u64) -> bool {
        let expired = self
            .buckets
            .partition_point(|(at_ms, _)| now_ms - at_ms >= MINUTE_MS);
        if expired > 0 {
            self.buckets.drain(..expired);
            self.minute = self.sum_last(now_ms, MINUTE_MS);
        }
        !self.buckets.is_empty()
    }
}

/// The sliding windows of all subjects. All times must come from a monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct Results {
    pub(crate) now_ms: u64,
    pub(crate) pools: BTreeMap<SmolStr, Window>,
    /// Keyed by pool and tenant name.
    pub(crate) tenants: BTreeMap<(SmolStr, SmolStr), Window>,
    pub(crate) workers: BTreeMap<SmolStr, Window>,
    /// The requests that arrived at each zone's gateways, keyed by zone and pool.
    zone_pools: BTreeMap<(SmolStr, SmolStr), Window>,
    /// Each worker's attempts, keyed by its ID and the zone of the sending gateway. Empty unless `has_zones` is set.
    worker_origins: BTreeMap<(SmolStr, Option<SmolStr>), Window>,
    /// Whether any reporting gateway has a zone.
    has_zones: bool,
    pub(crate) worker_lists: WorkerLists,
    /// The requests that belong to no pool.
    unrouted: Window,
    /// The gateways whose batches in the latest update reported a reload.
    pub(crate) reloaded: Vec<String>,
    gateways: BTreeMap<String, LastBatch>,
    /// When counting began.
    started_ms: Option<u64>,
}

/// What is remembered about the latest batch from a gateway.
#[derive(Debug, Default)]
struct LastBatch {
    seq: u64,
    zone: Option<SmolStr>,
    /// When the gateway last had a fresh report.
    reported_ms: u64,
    /// The gateway's queue for each pool.
    queues: BTreeMap<SmolStr, QueueView>,
}

impl Results {
    /// Adds the batches that are new since the previous call, and slides every window forward to `now_ms`.
    pub(crate) fn update(&mut self, now_ms: u64, reporters: &[Reporter<'_>]) {
        debug_assert!(now_ms >= self.now_ms, "the clock must be monotonic");
        self.now_ms = now_ms;
        self.reloaded.clear();
        self.has_zones = reporters.iter().any(|reporter| reporter.zone.is_some());

        for reporter in reporters {
            self.record_start(reporter);
        }
        for reporter in reporters {
            self.read_report(reporter);
        }

        // Remember a silent gateway for a while. An overloaded gateway may report late, and its numbers matter most.
        self.gateways
            .retain(|_, last| now_ms - last.reported_ms < RATE_MS);

        self.pools.retain(|_, window| window.expire(now_ms));
        self.tenants.retain(|_, window| window.expire(now_ms));
        self.workers.retain(|_, window| window.expire(now_ms));
        self.unrouted.expire(now_ms);
        self.zone_pools.retain(|_, window| window.expire(now_ms));
        self.worker_origins
            .retain(|_, window| window.expire(now_ms));
        self.worker_lists.expire(now_ms);
    }

    /// Begins counting with the first report. A gateway that has just started learns of its peers' traffic only when they
    /// report too, so the time before that must not count as time without requests.
    fn record_start(&mut self, reporter: &Reporter<'_>) {
        let started_ms = self.started_ms.get_or_insert(self.now_ms);
        let is_new_and_busy =
            !self.gateways.contains_key(reporter.name) && !reporter.stats.batches.is_empty();
        if is_new_and_busy && self.pools.is_empty() && self.now_ms - *started_ms < RATE_MS {
            *started_ms = self.now_ms;
        }
    }

    fn is_rate_unknown(&self) -> bool {
        self.started_ms
            .is_none_or(|started_ms| self.now_ms - started_ms < COUNTED_MS_MIN)
    }

    /// Adds the batches in a gateway's report that have not been counted yet.
    fn read_report(&mut self, reporter: &Reporter<'_>) {
        let batches = &reporter.stats.batches;
        let newest_seq = batches.last().map_or(0, |batch| batch.seq);
        let mut last = match self.gateways.remove(reporter.name) {
            Some(last) if last.seq <= newest_seq => last,
            // The sequence number went backwards, so the gateway restarted and all its batches are new.
            Some(_) => LastBatch::default(),
            // The gateway is new or was silent for a long time. Skip its existing batches, which may be old.
            None => LastBatch {
                seq: newest_seq,
                ..LastBatch::default()
            },
        };

        for batch in batches {
            if batch.seq > last.seq {
                last.seq = batch.seq;
                last.queues = self.read_batch(reporter, &batch.bytes);
            }
        }

        last.reported_ms = self.now_ms;
        last.zone = reporter.zone.map(SmolStr::from);
        self.gateways.insert(reporter.name.to_owned(), last);
    }

    /// Adds a batch's counts to the windows, and returns its queues by pool. Stops at the first undecodable row.
    fn read_batch(
        &mut self,
        reporter: &Reporter<'_>,
        bytes: &[u8],
    ) -> BTreeMap<SmolStr, QueueView> {
        let mut decoder = rmp_serde::Deserializer::from_read_ref(bytes);
        decoder.set_max_depth(NESTING_MAX);

        let mut queues = BTreeMap::new();
        while let Ok(row) = Row::deserialize(&mut decoder) {
            match row {
                Row::Ended(subject, counts) => self.add(&subject, reporter.zone, &counts),
                Row::Reloaded => self.reloaded.push(reporter.name.to_owned()),
                Row::Workers(page) => self.worker_lists.add_page(reporter, page, self.now_ms),
                Row::Queue(pool, queue) => {
                    queues.insert(pool, queue);
                }
            }
        }
        queues
    }

    /// Adds counts from a gateway in `zone` to a subject's windows. The subject's names come from a peer, so they are
    /// truncated and sanitized.
    fn add(&mut self, subject: &Subject, zone: Option<&str>, counts: &Counts) {
        let step_start_ms = self.now_ms - self.now_ms % STEP_MS;

        match subject {
            Subject::Pool(name) => {
                let fits = self.pools.len() < POOLS_MAX || self.pools.contains_key(name);
                let name = sanitize_text(if fits { name } else { OTHER_POOLS });
                if let Some(zone) = zone {
                    let key = (zone.into(), name.clone());
                    add_bounded(&mut self.zone_pools, key, self.now_ms, counts);
                }
                add_bounded(&mut self.pools, name, self.now_ms, counts);
            }
            Subject::Tenant(pool, name) => {
                let key = (sanitize_text(pool), sanitize_text(name));
                add_bounded(&mut self.tenants, key, step_start_ms, counts);
            }
            Subject::Unrouted => self.unrouted.add(self.now_ms, counts),
            Subject::Worker(id) => {
                let id = sanitize_text(id);
                if self.has_zones {
                    let key = (id.clone(), zone.map(SmolStr::from));
                    add_bounded(&mut self.worker_origins, key, step_start_ms, counts);
                }
                add_bounded(&mut self.workers, id, step_start_ms, counts);
            }
        }
    }

    /// Returns a pool's queue, summed over all gateways.
    pub(crate) fn queue(&self, pool: &str) -> QueueView {
        self.gateways
            .values()
            .filter_map(|last| last.queues.get(pool).copied())
            .fold(QueueView::default(), QueueView::saturating_add)
    }

    /// Returns the zones that have a reporting gateway.
    pub(crate) fn reporting_zones(&self) -> BTreeSet<&str> {
        self.gateways
            .values()
            .filter_map(|last| last.zone.as_deref())
            .collect()
    }

    /// Returns how many requests for a pool are queued in a zone's gateways.
    pub(crate) fn queued_in_zone(&self, zone: &str, pool: &str) -> u32 {
        self.gateways
            .values()
            .filter(|last| last.zone.as_deref() == Some(zone))
            .filter_map(|last| last.queues.get(pool))
            .fold(0, |sum, queue| sum.saturating_add(queue.queued_at_gateways))
    }

    /// Sums the last minute's requests at a zone's gateways for one pool, or for all pools if `pool` is `None`.
    pub(crate) fn minute_in_zone(&self, zone: &str, pool: Option<&str>) -> Counts {
        let windows = self
            .zone_pools
            .range((zone.into(), SmolStr::default())..)
            .take_while(|((window_zone, _), _)| window_zone == zone)
            .filter(|((_, name), _)| pool.is_none_or(|pool| pool == name));
        Counts::sum(windows.map(|(_, window)| &window.minute))
    }

    /// Returns a worker's attempts in the last minute, by the zone of the gateways that sent them.
    pub(crate) fn origins_of<'a>(
        &'a self,
        worker: &'a SmolStr,
    ) -> impl Iterator<Item = (Option<&'a str>, &'a Counts)> {
        self.worker_origins
            .range((worker.clone(), None)..)
            .take_while(move |((id, _), _)| id == worker)
            .map(|((_, zone), window)| (zone.as_deref(), &window.minute))
    }

    /// Returns the name and window of each tenant that uses a pool.
    pub(crate) fn tenants_in<'a>(
        &'a self,
        pool: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a Window)> {
        self.tenants
            .range((pool.into(), SmolStr::default())..)
            .take_while(move |((tenant_pool, _), _)| tenant_pool == pool)
            .map(|((_, name), window)| (name.as_str(), window))
    }

    /// Sums the last `period_ms` for one pool, or for all requests if `pool` is `None`.
    pub(crate) fn sum(&self, pool: Option<&str>, period_ms: u64) -> Counts {
        let mut sum = Counts::default();
        for (name, window) in &self.pools {
            if pool.is_some_and(|pool| pool != name) {
                continue;
            }
            match period_ms {
                MINUTE_MS => sum.add(&window.minute),
                _ => sum.add(&window.sum_last(self.now_ms, period_ms)),
            }
        }

        if pool.is_none() {
            sum.add(&self.unrouted.sum_last(self.now_ms, period_ms));
        }
        sum
    }

    /// Returns the results for one pool, or for all requests if `pool` is `None`.
    pub(crate) fn pool_view(&self, pool: Option<&str>) -> ResultsView {
        let recent = self.sum(pool, RATE_MS);
        let short = ResultsView::new(&recent, self.observed_seconds(RATE_MS));
        let mut long =
            ResultsView::new(&self.sum(pool, MINUTE_MS), self.observed_seconds(MINUTE_MS));

        // In an outage, these would describe the time before it, and would even improve as slow requests leave the window.
        if recent.broken > 0 && recent.completed() + recent.ttft.count() == 0 {
            long.ttft_p50_ms = None;
            long.ttft_p99_ms = None;
            long.tpot_ms = None;
        }

        ResultsView {
            requests_per_s: short.requests_per_s,
            is_rate_unknown: self.is_rate_unknown(),
            failed_ratio: short.failed_ratio,
            outcomes_per_s: short.outcomes_per_s,
            top_error: short.top_error,
            ..long
        }
    }

    /// Returns the results for a tenant's or a worker's window.
    pub(crate) fn view(&self, window: &Window) -> ResultsView {
        ResultsView {
            is_rate_unknown: self.is_rate_unknown(),
            ..ResultsView::new(&window.minute, self.stepped_seconds(MINUTE_MS))
        }
    }

    /// Returns how much time the last `period_ms` of a tenant's or a worker's window really cover. The newest bucket is
    /// only partly filled, and the oldest starts with a batch that covers the second before it.
    pub(crate) fn stepped_seconds(&self, period_ms: u64) -> f64 {
        self.observed_seconds(period_ms - STEP_MS + self.now_ms % STEP_MS + BATCH_MS)
    }

    /// Returns `period_ms` in seconds, or the time since the first report if that is shorter, but at least one second.
    pub(crate) fn observed_seconds(&self, period_ms: u64) -> f64 {
        let elapsed_ms = self.now_ms - self.started_ms.unwrap_or(self.now_ms);
        elapsed_ms.clamp(BATCH_MS, period_ms) as f64 / 1e3
    }
}

/// Adds counts to the window for `key`, unless that would create more than [`SUBJECTS_MAX`] windows.
fn add_bounded<K: Ord>(windows: &mut BTreeMap<K, Window>, key: K, at_ms: u64, counts: &Counts) {
    if windows.len() < SUBJECTS_MAX || windows.contains_key(&key) {
        windows.entry(key).or_default().add(at_ms, counts);
    }
}
