//! [`Results`]: the last minute of the requests of all gateways, by pool, key and worker.
//!
//! Gateways send [`counts`] in batches, and each batch is added once. Upholds I9: the number of subjects is bounded.

pub(crate) mod counts;
pub(crate) mod view;

use std::collections::{BTreeMap, VecDeque};

use covey_mesh::input::short_text;
use serde::Deserialize as _;
use smol_str::SmolStr;

use self::counts::{Counts, QueueView, Row, Subject};
use self::view::ResultsView;
use super::reports::Reporter;

/// Window for the rate of a pool's requests and errors. It is short, so that an outage shows at once.
pub(crate) const RATE_MS: u64 = 10_000;
/// Window for all other values. It is long enough for light traffic.
pub(crate) const MINUTE_MS: u64 = 60_000;
/// Keys and workers can be thousands, so their windows move in steps.
const STEP_MS: u64 = 10_000;
/// Number of pools with their own results, and the same for keys and for workers. Peers supply the names.
const POOLS_MAX: usize = 256;
pub(crate) const SUBJECTS_MAX: usize = 16_384;
/// Name of the sum of the pools beyond the limit.
const OTHER_POOLS: &str = "(other)";

/// The requests of one subject in the last minute.
#[derive(Debug, Default)]
pub(crate) struct Window {
    /// By their time, oldest first.
    pub(crate) parts: VecDeque<(u64, Counts)>,
    pub(crate) minute: Counts,
}

impl Window {
    /// Returns the sum of the parts that are younger than `age_ms`.
    pub(crate) fn last(&self, now_ms: u64, age_ms: u64) -> Counts {
        Counts::sum(
            self.parts
                .iter()
                .filter(|(at_ms, _)| now_ms - at_ms < age_ms)
                .map(|(_, it)| it),
        )
    }

    fn add(&mut self, at_ms: u64, counts: &Counts) {
        match self
            .parts
            .back_mut()
            .filter(|(last_ms, _)| *last_ms == at_ms)
        {
            Some((_, sum)) => sum.add(counts),
            None => self.parts.push_back((at_ms, Counts::sum([counts]))),
        }
        self.minute.add(counts);
    }

    /// Removes old parts. Returns whether any are left.
    fn expire(&mut self, now_ms: u64) -> bool {
        let old = self
            .parts
            .partition_point(|(at_ms, _)| now_ms - at_ms >= MINUTE_MS);
        if self.parts.drain(..old).len() > 0 {
            self.minute = self.last(now_ms, MINUTE_MS);
        }
        !self.parts.is_empty()
    }
}

/// The windows of all subjects. Times are those of a clock that never goes back.
#[derive(Debug, Default)]
pub(crate) struct Results {
    pub(crate) now_ms: u64,
    pub(crate) pools: BTreeMap<SmolStr, Window>,
    /// By pool and name.
    pub(crate) keys: BTreeMap<(SmolStr, SmolStr), Window>,
    pub(crate) workers: BTreeMap<SmolStr, Window>,
    gateways: BTreeMap<String, LastBatch>,
    /// Time of the first report.
    started_ms: Option<u64>,
}

#[derive(Debug, Default)]
struct LastBatch {
    seq: u64,
    reported_ms: u64,
    queues: BTreeMap<SmolStr, QueueView>,
}

impl Results {
    /// Adds the batches since the previous reports. The first report after a long pause has none: its requests are not recent.
    pub(crate) fn update(&mut self, now_ms: u64, reporters: &[Reporter<'_>]) {
        self.now_ms = now_ms;
        let mut before = std::mem::take(&mut self.gateways);
        for Reporter { name, stats } in reporters {
            self.started_ms.get_or_insert(now_ms);
            let seq = stats.batches.last().map_or(0, |it| it.seq);
            let mut last = match before.remove(*name) {
                Some(last) if last.seq <= seq => last,
                // The gateway has restarted.
                Some(_) => LastBatch::default(),
                None => LastBatch {
                    seq,
                    ..LastBatch::default()
                },
            };
            for batch in &stats.batches {
                if batch.seq > last.seq {
                    (last.seq, last.queues) = (batch.seq, self.read(&batch.bytes));
                }
            }
            last.reported_ms = now_ms;
            self.gateways.insert((*name).to_owned(), last);
        }
        // The reports of an overloaded gateway can be late, and matter most.
        self.gateways.extend(
            before
                .into_iter()
                .filter(|(_, it)| now_ms - it.reported_ms < RATE_MS),
        );
        self.pools.retain(|_, it| it.expire(now_ms));
        self.keys.retain(|_, it| it.expire(now_ms));
        self.workers.retain(|_, it| it.expire(now_ms));
    }

    /// Adds the rows of a batch up to the first one that cannot be read. Returns its queues.
    fn read(&mut self, bytes: &[u8]) -> BTreeMap<SmolStr, QueueView> {
        let (mut rows, mut queues) = (
            rmp_serde::Deserializer::from_read_ref(bytes),
            BTreeMap::new(),
        );
        // Unknown fields are skipped by recursion.
        rows.set_max_depth(16);
        while let Ok(row) = Row::deserialize(&mut rows) {
            match row {
                Row::Ended(subject, counts) => self.add(&subject, *counts),
                Row::Queue(pool, queue) => _ = queues.insert(pool, queue),
            }
        }
        queues
    }

    fn add(&mut self, subject: &Subject, mut counts: Counts) {
        counts.last_error = short_text(&counts.last_error);
        let step_ms = self.now_ms - self.now_ms % STEP_MS;
        let (window, at_ms) = match subject {
            Subject::Pool(name) => {
                let has_room = self.pools.len() < POOLS_MAX || self.pools.contains_key(name);
                let name = short_text(if has_room { name } else { OTHER_POOLS });
                (bounded(&mut self.pools, name), self.now_ms)
            }
            Subject::Key(pool, name) => (
                bounded(&mut self.keys, (short_text(pool), short_text(name))),
                step_ms,
            ),
            Subject::Worker(name) => (bounded(&mut self.workers, short_text(name)), step_ms),
        };
        window.into_iter().for_each(|it| it.add(at_ms, &counts));
    }

    /// Returns the requests that wait for a pool at all gateways.
    pub(crate) fn queue(&self, pool: &str) -> QueueView {
        let queues = self
            .gateways
            .values()
            .filter_map(|it| it.queues.get(pool).copied());
        queues.fold(QueueView::default(), QueueView::plus)
    }

    /// Returns the keys that use a pool.
    pub(crate) fn keys_of<'a>(
        &'a self,
        pool: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a Window)> {
        let keys = self.keys.range((pool.into(), SmolStr::default())..);
        keys.take_while(move |((of, _), _)| of == pool)
            .map(|((_, name), it)| (name.as_str(), it))
    }

    /// Returns the sum of one pool, or of all, in a window.
    pub(crate) fn sum(&self, pool: Option<&str>, window_ms: u64) -> Counts {
        let mut sum = Counts::default();
        for (_, it) in self
            .pools
            .iter()
            .filter(|(name, _)| pool.is_none_or(|pool| pool == *name))
        {
            match window_ms {
                MINUTE_MS => sum.add(&it.minute),
                _ => sum.add(&it.last(self.now_ms, window_ms)),
            }
        }
        sum
    }

    /// Returns the results of one pool, or of all.
    pub(crate) fn pool_view(&self, pool: Option<&str>) -> ResultsView {
        let [short, long] =
            [RATE_MS, MINUTE_MS].map(|ms| ResultsView::of(&self.sum(pool, ms), self.seconds(ms)));
        ResultsView {
            requests_per_s: short.requests_per_s,
            failed_ratio: short.failed_ratio,
            ..long
        }
    }

    /// Returns the results of a key or a worker.
    pub(crate) fn view(&self, window: &Window) -> ResultsView {
        ResultsView::of(&window.minute, self.stepped_seconds(MINUTE_MS))
    }

    /// Returns the time that a window of a key or a worker covers now.
    pub(crate) fn stepped_seconds(&self, window_ms: u64) -> f64 {
        // The oldest step starts with the batches of the second before it.
        self.seconds(window_ms - STEP_MS + self.now_ms % STEP_MS + 1_000)
    }

    /// Returns the part of a window that was observed.
    pub(crate) fn seconds(&self, window_ms: u64) -> f64 {
        (self.now_ms - self.started_ms.unwrap_or(self.now_ms)).clamp(1_000, window_ms) as f64 / 1e3
    }
}

fn bounded<K: Ord>(windows: &mut BTreeMap<K, Window>, key: K) -> Option<&mut Window> {
    (windows.len() < SUBJECTS_MAX || windows.contains_key(&key))
        .then(|| windows.entry(key).or_default())
}
