//! [`OwnResults`]: counts the requests of a gateway, and packs the counts into batches for all gateways.
//!
//! Upholds I9: a batch has a fixed limit. Rows that do not fit keep counting until a later one, so none is lost.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use covey_crdt::id::{ModelName, WorkerId};
use covey_mesh::input::{Batch, short_text};
use covey_mesh::limits::BATCH_BYTES_MAX;
use covey_router::fleet::ModelCard;
use covey_router::{ANY_MODEL, Router};
use smol_str::{SmolStr, ToSmolStr as _};

use super::ended::Ended;
use crate::results::SUBJECTS_MAX;
use crate::results::counts::{Counts, QueueView, Row, Subject};

/// Shortest time between two batches. Reports follow each other after a second.
const PERIOD_US: u64 = 900_000;
/// Batches that are kept. The snapshots of a long simulation are many seconds apart.
const KEPT: usize = 32;

/// The results that were not sent yet, and the last batches.
#[derive(Debug, Default)]
pub struct OwnResults {
    /// With the number of the last batch before their first request.
    unsent: BTreeMap<Subject, (u64, Counts)>,
    batches: VecDeque<Batch>,
    seq: u64,
    next_us: u64,
    had_queues: bool,
    /// The pool of the last request, and that of each key.
    last_pool: Option<SmolStr>,
    last_pools: BTreeMap<SmolStr, SmolStr>,
}

impl OwnResults {
    /// Counts a request for the pool of a base model, and for its key. `None` stands for a gateway without pools.
    pub fn count(&mut self, pool: Option<&ModelName>, ended: &Ended<'_>) {
        let pool = pool.map_or(ANY_MODEL.into(), name_of);
        if let Some(key) = ended.key.filter(|_| self.last_pools.len() < SUBJECTS_MAX) {
            self.last_pools.insert(key.into(), pool.clone());
        }
        self.last_pool = Some(pool.clone());
        self.count_for(pool, ended);
    }

    /// Counts a request that was rejected before its model was read. It counts for the pool of its key's previous
    /// request, so each pool gets its share of an overload.
    pub fn count_unread(&mut self, ended: &Ended<'_>) {
        let pool = ended
            .key
            .and_then(|key| self.last_pools.get(key))
            .or(self.last_pool.as_ref());
        self.count_for(pool.cloned().unwrap_or(ANY_MODEL.into()), ended);
    }

    /// Counts an attempt at a worker. Its times start when it is sent.
    pub fn count_attempt(&mut self, worker: &WorkerId, ended: &Ended<'_>) {
        let mut counts = ended.counts();
        if ended.output_tokens.or(ended.prompt_tokens).is_none() {
            // Its time says nothing about the speed of the worker, and a client can choose it.
            (counts.engine_us, counts.decoding_us) = (0, 0);
        }
        self.add(Subject::Worker(worker.to_smolstr()), &counts);
    }

    /// Returns the last batches, after adding one if it is due.
    pub fn batches(&mut self, router: &Router) -> Vec<Batch> {
        let now_us = router.clock().now_us();
        if now_us >= self.next_us {
            self.next_us = now_us + PERIOD_US;
            self.pack(queues(router));
        }
        self.last_batches()
    }

    pub(crate) fn last_batches(&self) -> Vec<Batch> {
        self.batches.iter().cloned().collect()
    }

    fn count_for(&mut self, pool: SmolStr, ended: &Ended<'_>) {
        let counts = ended.counts();
        if let Some(key) = ended.key {
            self.add(Subject::Key(pool.clone(), short_text(key)), &counts);
        }
        self.add(Subject::Pool(pool), &counts);
    }

    pub(crate) fn add(&mut self, subject: Subject, counts: &Counts) {
        if self.unsent.len() < SUBJECTS_MAX
            || matches!(subject, Subject::Pool(_))
            || self.unsent.contains_key(&subject)
        {
            self.unsent
                .entry(subject)
                .or_insert_with(|| (self.seq, Counts::default()))
                .1
                .add(counts);
        }
    }

    pub(crate) fn pack(&mut self, queues: Vec<Row>) {
        let had_queues = std::mem::replace(&mut self.had_queues, !queues.is_empty());
        if self.unsent.is_empty() && queues.is_empty() && !had_queues {
            return;
        }
        self.seq += 1;
        // Pools go first. Then busy subjects are sent often, and the others when they have waited long enough.
        let urgencies = self.unsent.iter().map(|(subject, (seq, it))| {
            let (is_pool, age) = (matches!(subject, Subject::Pool(_)), self.seq - seq);
            (Reverse((is_pool, age * age * it.requests)), subject, it)
        });
        let mut order: Vec<_> = urgencies.collect();
        order.sort_unstable_by_key(|(urgency, ..)| *urgency);
        let mut bytes = Vec::new();
        queues
            .iter()
            .for_each(|row| _ = append(&mut bytes, row, BATCH_BYTES_MAX / 4));
        // Thousands of subjects can wait, so only those that fit are copied.
        let sent = order.into_iter().map_while(|(_, subject, counts)| {
            let row = Row::Ended(subject.clone(), Box::new(counts.clone()));
            append(&mut bytes, &row, BATCH_BYTES_MAX).then(|| subject.clone())
        });
        for subject in sent.collect::<Vec<_>>() {
            self.unsent.remove(&subject);
        }
        self.batches.drain(..self.batches.len() / KEPT);
        self.batches.push_back(Batch {
            seq: self.seq,
            bytes: bytes.into(),
        });
    }
}

/// Appends a row. Returns `false` if it does not fit.
fn append(bytes: &mut Vec<u8>, row: &Row, bytes_max: usize) -> bool {
    let before = bytes.len();
    rmp_serde::encode::write(bytes, row).expect("plain data");
    let fits = bytes.len() <= bytes_max;
    if !fits {
        bytes.truncate(before);
    }
    fits
}

fn name_of(pool: &ModelName) -> SmolStr {
    ModelCard::base(pool).id().into()
}

fn queues(router: &Router) -> Vec<Row> {
    let (roster, config, now_us) = (router.roster(), router.config(), router.clock().now_us());
    let pools = roster.models().pools().filter(|pool| pool.waiting() > 0);
    let rows = pools.map(|pool| {
        let limit_us = (config.slo_of(pool.name()).ttft_ms * 1e3) as u64;
        let queue = QueueView {
            gateways: pool.waiting() as u32,
            for_kv_cache: pool.waiting_for_room() as u32,
            overdue: pool.waiting_since(now_us.saturating_sub(limit_us)) as u32,
            // Each reader has the reports of the engines.
            engines: 0,
        };
        Row::Queue(name_of(pool.name()), queue)
    });
    rows.collect()
}
