//! [`LocalResults`] counts the local gateway's requests, and packs the counts into batches for its peers.
//!
//! Requests are counted per *subject*: a pool (the workers of one model), a tenant within a pool, or a worker. A batch
//! has a fixed maximum size (I9: memory and messages are bounded). A subject that does not fit keeps accumulating until
//! a later batch, so its counts are delayed but not lost.
//!
//! Batches contain deltas. With cumulative counters, every gateway would have to store a row for each combination of
//! gateway and worker.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use covey_crdt::id::{ModelName, WorkerId};
use covey_mesh::input::{Batch, sanitize_text};
use covey_mesh::limits::BATCH_BYTES_MAX;
use covey_router::workers::ModelCard;
use covey_router::{ANY_MODEL, Instant, Router};
use smol_str::{SmolStr, ToSmolStr as _};

use super::clients::{Caller, Familiarity, LastServed, ServedClients};
use super::ended::{FinishedRequest, RequestOutcome};
use super::unknown_models::UnknownModels;
use super::worker_list::ListSender;
use crate::results::SUBJECTS_MAX;
use crate::results::counts::{Counts, QueueView, Row, Subject};
use crate::results::worker_lists::ListPage;

/// Minimum time between batches, just under the one-second interval between reports.
const PERIOD: Duration = Duration::from_millis(900);
/// How many batches are retained. A long simulation takes snapshots many seconds apart, and must not miss a batch.
const BATCHES_MAX: usize = 32;
/// How much of a batch the queue rows may use.
const QUEUE_BYTES_MAX: usize = BATCH_BYTES_MAX / 4;

/// The local gateway's unsent request counts, and its most recent batches.
#[derive(Debug, Default)]
pub struct LocalResults {
    unsent: BTreeMap<Subject, Unsent>,
    batches: VecDeque<Batch>,
    /// The sequence number of the latest batch.
    seq: u64,
    next_batch_at: Instant,
    /// Whether the latest batch reported any queued requests.
    had_queues: bool,
    /// Whether the next batch must report a reload.
    has_reloaded: bool,
    list_sender: ListSender,
    unknown_models: UnknownModels,
    /// The page of the worker list that the next batch must carry.
    pub(crate) list_page: Option<ListPage>,
    /// The clients that were recently served.
    pub clients: ServedClients,
}

/// The counts that a subject has accumulated since it was last sent.
#[derive(Debug)]
struct Unsent {
    /// The sequence number of the latest batch when the first of these requests was counted.
    since_seq: u64,
    counts: Counts,
}

impl LocalResults {
    /// Counts a request toward its pool and its tenant. `pool` is the base model, or `None` if the request reached none.
    pub fn count(&mut self, pool: Option<&ModelName>, ended: &FinishedRequest<'_>) {
        self.count_for(pool.map(pool_name), ended);
    }

    /// Counts a request like [`Self::count`], but also compares it with the requests that recently succeeded. Returns
    /// how familiar it was. `now_ms` is the Unix time.
    ///
    /// If a known client's request reaches no pool, it counts toward the pool and the tenant of its last success. An
    /// outage therefore stays with the affected model, even if the model or the key no longer exists.
    pub fn count_from(
        &mut self,
        caller: &Caller,
        pool: Option<&ModelName>,
        ended: &FinishedRequest<'_>,
        now_ms: u64,
    ) -> Familiarity {
        let pool = pool.map(pool_name);
        if ended.outcome == RequestOutcome::Completed
            && let Some(pool) = pool
        {
            let served = LastServed {
                at_ms: now_ms,
                pool,
                tenant: ended.tenant.map(SmolStr::from),
            };
            self.clients.record(caller, &served);
            self.count_for(Some(served.pool), ended);
            return Familiarity::KnownClient;
        }

        let Some((familiarity, served)) = self.clients.find(caller, ended.tenant, now_ms) else {
            self.count_for(pool, ended);
            return Familiarity::Stranger;
        };
        let served = served.clone();
        let attributed = FinishedRequest {
            familiarity,
            tenant: ended.tenant.or(served.tenant.as_deref()),
            ..*ended
        };
        self.count_for(Some(pool.unwrap_or(served.pool)), &attributed);
        familiarity
    }

    /// Like [`Self::count_from`], for a request whose `model` no worker serves.
    ///
    /// If the client used to be served under that name, the request counts toward the pool that served it. Otherwise, it
    /// counts under the name itself, and never toward another model that the client happens to use.
    pub fn count_unknown_model(
        &mut self,
        caller: &Caller,
        model: &str,
        ended: &FinishedRequest<'_>,
        now_ms: u64,
    ) -> Familiarity {
        if self.clients.has_served_same(caller, ended.tenant, now_ms) {
            return self.count_from(caller, None, ended, now_ms);
        }

        let known = self.clients.find(caller, ended.tenant, now_ms);
        let familiarity = known.map_or(Familiarity::Stranger, |(familiarity, _)| familiarity);
        let attributed = FinishedRequest {
            familiarity,
            ..*ended
        };

        // A scanner's names are of no interest, unless the gateway is at fault.
        let counts = ended.counts();
        let matters = familiarity != Familiarity::Stranger || counts.broken + counts.shed > 0;
        let name = matters.then(|| self.unknown_models.name(model, now_ms));
        self.count_for(name, &attributed);
        familiarity
    }

    /// Makes the next batch tell all gateways that this one has reloaded its settings.
    pub const fn record_reload(&mut self) {
        self.has_reloaded = true;
    }

    /// Counts one attempt toward its worker. The durations in `ended` must be measured from when the attempt was sent.
    pub fn count_attempt(&mut self, worker: &WorkerId, ended: &FinishedRequest<'_>) {
        let mut counts = ended.counts();
        if ended.output_tokens.is_none() && ended.prompt_tokens.is_none() {
            // Without token counts, the duration says nothing about the worker's speed, and a client could inflate it.
            counts.prefill_us = 0;
            counts.decode_us = 0;
        }
        self.add(Subject::Worker(worker.to_smolstr()), &counts);
    }

    /// Packs a new batch if one is due, and returns the retained batches, oldest first.
    pub fn batches(&mut self, router: &Router) -> Vec<Batch> {
        let now = router.clock().now();
        if now >= self.next_batch_at {
            self.next_batch_at = now + PERIOD;
            self.list_page = self.list_sender.next_page(router);
            self.pack(queue_rows(router));
        }
        self.last_batches()
    }

    pub(crate) fn last_batches(&self) -> Vec<Batch> {
        self.batches.iter().cloned().collect()
    }

    fn count_for(&mut self, pool: Option<SmolStr>, ended: &FinishedRequest<'_>) {
        let counts = ended.counts();
        let pool = match pool {
            Some(pool) => pool,
            // The gateway's own failures must be able to raise an incident, whoever sent the request.
            None if counts.broken + counts.shed > 0 => ANY_MODEL.into(),
            None => return self.add(Subject::Unrouted, &counts),
        };

        if let Some(tenant) = ended.tenant {
            self.add(
                Subject::Tenant(pool.clone(), sanitize_text(tenant)),
                &counts,
            );
        }
        self.add(Subject::Pool(pool), &counts);
    }

    /// Adds to a subject's unsent counts. Once the table is full, new tenants and workers are ignored.
    pub(crate) fn add(&mut self, subject: Subject, counts: &Counts) {
        let is_accepted = self.unsent.len() < SUBJECTS_MAX
            || matches!(subject, Subject::Pool(_) | Subject::Unrouted)
            || self.unsent.contains_key(&subject);
        if !is_accepted {
            return;
        }

        let unsent = self.unsent.entry(subject).or_insert_with(|| Unsent {
            since_seq: self.seq,
            counts: Counts::default(),
        });
        unsent.counts.add(counts);
    }

    /// Packs the queue lengths and as many unsent counts as fit into a new batch, unless there is nothing to report.
    pub(crate) fn pack(&mut self, queues: Vec<Row>) {
        // After the queues drain, one more batch is needed to tell the peers so.
        let had_queues = std::mem::replace(&mut self.had_queues, !queues.is_empty());
        let has_news = had_queues || self.has_reloaded || self.list_page.is_some();
        if self.unsent.is_empty() && queues.is_empty() && !has_news {
            return;
        }
        self.seq += 1;

        // The worker list goes last, because a gateway that does not know this kind of row stops reading there.
        let mut list_bytes = Vec::new();
        if let Some(page) = self.list_page.take() {
            try_append(
                &mut list_bytes,
                &Row::Workers(page),
                BATCH_BYTES_MAX - QUEUE_BYTES_MAX,
            );
        }

        let mut bytes = Vec::new();
        if std::mem::take(&mut self.has_reloaded) {
            try_append(&mut bytes, &Row::Reloaded, BATCH_BYTES_MAX);
        }
        for row in &queues {
            try_append(&mut bytes, row, QUEUE_BYTES_MAX);
        }

        let mut sent_subjects = Vec::new();
        for (subject, counts) in self.unsent_by_priority() {
            let row = Row::Ended(subject.clone(), Box::new(counts.clone()));
            if !try_append(&mut bytes, &row, BATCH_BYTES_MAX - list_bytes.len()) {
                break;
            }
            sent_subjects.push(subject.clone());
        }
        for subject in sent_subjects {
            self.unsent.remove(&subject);
        }
        bytes.append(&mut list_bytes);

        if self.batches.len() == BATCHES_MAX {
            self.batches.pop_front();
        }
        self.batches.push_back(Batch {
            seq: self.seq,
            bytes: bytes.into(),
        });
    }

    /// Returns the unsent counts in sending order: pools first, and then the busiest subjects. Priority grows
    /// quadratically with the waiting time (aging), so that quiet subjects do not starve.
    fn unsent_by_priority(&self) -> impl Iterator<Item = (&Subject, &Counts)> {
        let mut entries = Vec::with_capacity(self.unsent.len());
        for (subject, Unsent { since_seq, counts }) in &self.unsent {
            let is_pool = matches!(subject, Subject::Pool(_) | Subject::Unrouted);
            let age = self.seq - since_seq;
            let priority = (is_pool, age * age * counts.requests);
            entries.push((Reverse(priority), subject, counts));
        }

        entries.sort_unstable_by_key(|(priority, ..)| *priority);
        entries
            .into_iter()
            .map(|(_, subject, counts)| (subject, counts))
    }
}

/// Appends a row unless that would make `bytes` longer than `bytes_max`. Returns whether the row was appended.
fn try_append(bytes: &mut Vec<u8>, row: &Row, bytes_max: usize) -> bool {
    let original_len = bytes.len();
    rmp_serde::encode::write(bytes, row).expect("a row should serialize to MessagePack");

    let fits = bytes.len() <= bytes_max;
    if !fits {
        bytes.truncate(original_len);
    }
    fits
}

fn pool_name(base_model: &ModelName) -> SmolStr {
    ModelCard::base(base_model).id().into()
}

/// Returns a row for each pool that has requests queued at this gateway.
fn queue_rows(router: &Router) -> Vec<Row> {
    let fleet = router.fleet_snapshot();
    let config = router.config();
    let now = router.clock().now();

    let mut rows = Vec::new();
    for pool in fleet.models().pools().filter(|pool| pool.waiting() > 0) {
        let ttft_limit = Duration::from_micros((config.slo_of(pool.name()).ttft_ms * 1e3) as u64);
        let queued_at_gateways = pool.waiting() as u32;
        let waiting_for_kv_cache = pool.waiting_for_headroom() as u32;

        // Each field is a number of requests, grouped by where or why they are waiting.
        let queue = QueueView {
            queued_at_gateways,
            waiting_for_kv_cache,
            overdue: router.waiting_since(pool, now - ttft_limit) as u32,
            // Every gateway already knows the engines' queue lengths, so sending them would count them twice.
            queued_at_engines: 0,
        };
        rows.push(Row::Queue(pool_name(pool.name()), queue));
    }
    rows
}
