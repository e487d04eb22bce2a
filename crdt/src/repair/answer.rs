//! The donor's side of anti-entropy repair: builds a reply with the state that the receiver lacks.
//!
//! The placed coverage of each cache (*holder*) consists of an eviction *watermark* and of *segments*, which are
//! consecutive blocks with the same last-use timestamp. A request asks for two things:
//!
//! - Answers to its *questions*. Each question describes the receiver's segments for one holder, grouped into *buckets*
//!   by timestamp. The donor sends the segments that are missing.
//! - The next part of the *walk* over all workers, starting at a cursor. The request's *window* has the receiver's
//!   fingerprints for these workers. The donor skips equal workers and sends unknown workers in full. For the others,
//!   it sends *outlines*: per-bucket fingerprints, from which the receiver derives its next questions.
//!
//! Each reply has a byte budget (I9), and can end at any worker, holder or timestamp. The block hashes that a segment
//! refers to (its *chain content*) count towards the budget. If they do not all fit, the reply ends before the segment
//! but includes the hashes that do fit, so every reply makes progress.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use super::fingerprint::{
    BucketEntry, fingerprint_seed, fingerprint_sum, incarnation_hash, take_bucket, watermark_hash,
    worker_fingerprint,
};
use super::outline::build_outline;
use super::reply::{DiffReply, HolderSlice, ReplySizes};
use super::request::{BucketSummary, Cursor, DiffRequest, Question, Window};
use crate::id::WorkerId;
use crate::state::address::{BlockRef, RunId};
use crate::state::chain::ChainChunk;
use crate::state::lanes::LaneKey;
use crate::state::names::worker_hash;
use crate::state::placed::Placed;
use crate::state::record::WorkerRecord;
use crate::state::replica::Replica;
use crate::state::worker::{Holder, Worker};
use crate::table::Table;
use crate::timestamp::{Timestamp, Watermark};

/// The minimum cost of answering a question, which is charged even if nothing differs.
const ANSWER_BYTES: usize = 4;

/// The donor's result for one request.
#[derive(Clone, Debug, Default)]
pub struct DonorResponse {
    /// State for the receiver.
    pub reply: DiffReply,
    /// Chain content that the receiver must store before it merges the reply. Each chunk is paired with its last block
    /// in the donor's chain store.
    pub chunks: Vec<(BlockRef, ChainChunk)>,
    /// The unanswered part of the request, which the donor can continue with right away. `None` if the reply is
    /// complete, or if the donor needs a new request to continue.
    pub rest: Option<DiffRequest>,
}

// Approximate encoded sizes, excluding strings, that are charged against the budget.
const WORKER_BYTES: usize = 64;
const LABEL_BYTES: usize = 4;
const HOLDER_BYTES: usize = 96;
const SEGMENT_BYTES: usize = 38;
const OUTLINE_BYTES: usize = 28;
const BUCKET_BYTES: usize = 18;

/// The request's window, indexed for lookups.
struct ReceiverWorkers<'a> {
    /// The last worker that the window describes, if the receiver has more.
    until: Option<&'a WorkerId>,
    /// The ID hash and content fingerprint of each worker.
    workers: BTreeSet<(u32, u64)>,
}

impl<'a> ReceiverWorkers<'a> {
    fn new(window: &'a Window) -> Self {
        Self {
            until: window.until.as_ref(),
            workers: window.workers.iter().copied().collect(),
        }
    }

    /// Returns whether the receiver has this worker with exactly this content.
    fn has_identical(&self, id_hash: u32, fingerprint: u64) -> bool {
        self.workers.contains(&(id_hash, fingerprint))
    }

    /// Returns whether the receiver has this worker, with any content.
    fn has_record(&self, id_hash: u32) -> bool {
        self.workers
            .range((id_hash, 0)..=(id_hash, u64::MAX))
            .next()
            .is_some()
    }
}

/// A reply under construction. Methods that return [`ControlFlow`] break when the reply must end.
pub(super) struct ReplyBuilder<'a> {
    pub(super) replica: &'a Replica,
    pub(super) salt: u64,
    pub(super) reply: DiffReply,
    sizes: ReplySizes,
    /// Returns the depth up to which the receiver already has a run from the donor's chain store.
    receiver_depth: &'a dyn Fn(RunId) -> u32,
    window: ReceiverWorkers<'a>,
    pub(super) chunks: Vec<(BlockRef, ChainChunk)>,
    /// The depth up to which `chunks` contains each run.
    sent_depths: Table<RunId, u32>,
    remaining_bytes: usize,
    /// Whether the reply already advances the session. Until it does, it may exceed the budget.
    pub(super) has_progress: bool,
}

impl<'a> ReplyBuilder<'a> {
    /// Starts an empty reply to `request`. The budget is at least one byte, so that the reply can always make progress.
    pub(super) fn new(
        replica: &'a Replica,
        request: &'a DiffRequest,
        sizes: ReplySizes,
        receiver_depth: &'a dyn Fn(RunId) -> u32,
    ) -> Self {
        Self {
            replica,
            salt: request.salt,
            reply: DiffReply {
                tombstone_watermark: replica.tombstone_watermark(),
                ..DiffReply::default()
            },
            sizes,
            receiver_depth,
            window: ReceiverWorkers::new(&request.window),
            chunks: Vec::new(),
            sent_depths: Table::default(),
            remaining_bytes: sizes.bytes.max(1),
            has_progress: false,
        }
    }

    /// Returns how many bytes of the budget have been used.
    pub(super) const fn spent_bytes(&self) -> usize {
        self.sizes.bytes.saturating_sub(self.remaining_bytes)
    }

    pub(super) fn spend(&mut self, bytes: usize) {
        self.remaining_bytes = self.remaining_bytes.saturating_sub(bytes);
    }

    pub(super) const fn is_full(&self) -> bool {
        self.remaining_bytes == 0
    }

    /// Ends the reply if the budget is exhausted, and records `cursor` as the place to resume.
    fn stop_if_full(&mut self, cursor: impl FnOnce() -> Cursor) -> ControlFlow<()> {
        if !self.is_full() {
            return ControlFlow::Continue(());
        }
        self.reply.next = Some(cursor());
        ControlFlow::Break(())
    }

    /// Continues the walk over workers from `cursor`, until it is complete or the reply must end.
    fn walk(&mut self, cursor: &Cursor) -> ControlFlow<()> {
        self.stop_if_full(|| cursor.clone())?;

        // If the previous reply ended in the middle of a worker, finish that worker first.
        if let Cursor::Holder {
            worker: id,
            keyspace,
            lane,
            after,
        } = cursor
        {
            if let Some(worker) = self.replica.worker(id) {
                // Repeat the record. If the worker has restarted since the previous reply, this makes the receiver
                // discard the segments that were already sent.
                self.add_record(id, &worker.record);

                let lane_key = (Arc::clone(keyspace), *lane);
                self.add_holders(id, worker, Some((&lane_key, *after)))?;
            }
            self.stop_if_full(|| Cursor::Worker(Some(id.clone())))?;
        }

        self.add_workers(cursor.worker())
    }

    /// Compares the workers whose IDs are greater than `after` with the receiver's window, and adds those that differ.
    fn add_workers(&mut self, after: Option<&WorkerId>) -> ControlFlow<()> {
        let replica = self.replica;
        for (id, worker) in replica.entries(after) {
            // Workers beyond the window cannot be compared until the receiver sends its next request.
            if let Some(window_end) = self.window.until
                && id > window_end
            {
                self.reply.next = Some(Cursor::Worker(Some(window_end.clone())));
                return ControlFlow::Break(());
            }

            let id_hash = worker_hash(id);
            let fingerprint = worker_fingerprint(worker, self.salt);
            if self.window.has_identical(id_hash, fingerprint) {
                continue;
            }

            self.add_record(id, &worker.record);
            self.has_progress = true;
            if self.window.has_record(id_hash) {
                // The receiver may have most of the coverage already, so narrow down the difference first.
                self.add_outlines(id, worker);
            } else {
                self.add_holders(id, worker, None)?;
            }
            self.stop_if_full(|| Cursor::Worker(Some(id.clone())))?;
        }
        ControlFlow::Continue(())
    }

    /// Adds a worker record.
    pub(super) fn add_record(&mut self, id: &WorkerId, record: &WorkerRecord) {
        let labels = record.meta.iter().flat_map(|meta| &meta.labels);
        let label_bytes: usize = labels.map(|label| LABEL_BYTES + label.len()).sum();
        let name_bytes = id.name().len() + record.incarnation.boot_id.as_str().len();
        self.spend(WORKER_BYTES + name_bytes + label_bytes);

        self.reply.workers.push((id.clone(), record.clone()));
    }

    /// Adds an outline for each of a worker's holders.
    ///
    /// A reply cannot end between two outlines for the same worker. Once the budget is exhausted, the remaining
    /// outlines get a single bucket each to keep the overshoot small.
    fn add_outlines(&mut self, id: &WorkerId, worker: &Worker) {
        for (key, holder) in worker.holders.iter() {
            // An empty holder has no segments to compare, but the receiver may still need its watermark.
            if holder.placed.blocks() == 0 {
                if holder.placed.watermark() > Watermark::LOWEST {
                    self.start_holder(id, &worker.record, key, &holder.placed);
                }
                continue;
            }

            let mut sizes = self.sizes;
            if self.is_full() {
                sizes.buckets = 1;
            }
            let outline = build_outline(id, &worker.record, holder, self.salt, sizes);
            self.spend(OUTLINE_BYTES + BUCKET_BYTES * outline.buckets.len());
            self.reply.outlines.push(outline);
        }
    }

    /// Adds the watermark and all segments for each of a worker's holders. If the budget runs out, records a cursor for
    /// the next reply.
    ///
    /// `resume_at` is the holder at which the previous reply ended, with the last timestamp that was sent for it.
    pub(super) fn add_holders(
        &mut self,
        id: &WorkerId,
        worker: &Worker,
        resume_at: Option<(&LaneKey, Option<Timestamp>)>,
    ) -> ControlFlow<()> {
        for (key, holder) in worker.holders.iter() {
            let after = match resume_at {
                Some((resume_key, _)) if key < resume_key => continue,
                Some((resume_key, after)) if key == resume_key => after,
                Some(_) | None => None,
            };

            let placed = &holder.placed;
            let slice_index = self.start_holder(id, &worker.record, key, placed);
            let timestamps = placed.segments(after).map(|segment| segment.timestamp);

            if let ControlFlow::Break(last_sent) =
                self.add_segments(slice_index, timestamps, placed)
            {
                let (keyspace, lane) = key;
                self.reply.next = Some(Cursor::Holder {
                    worker: id.clone(),
                    keyspace: Arc::clone(keyspace),
                    lane: *lane,
                    after: last_sent.or(after),
                });
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    }

    /// Adds a [`HolderSlice`] that has the holder's watermark but no segments yet. Returns its index in the reply, for
    /// use with [`Self::add_segments`].
    fn start_holder(
        &mut self,
        id: &WorkerId,
        record: &WorkerRecord,
        key: &LaneKey,
        placed: &Placed,
    ) -> usize {
        let (keyspace, _) = key;
        self.spend(HOLDER_BYTES + keyspace.model.as_str().len());

        self.reply.holders.push(HolderSlice {
            worker: id.clone(),
            keyspace: Arc::clone(keyspace),
            incarnation: record.incarnation.clone(),
            watermark: placed.watermark(),
            segments: Vec::new(),
        });
        self.reply.holders.len() - 1
    }

    /// Adds the segments with the given timestamps to the holder slice at `slice_index`, along with their chain
    /// content. The timestamps must be in ascending order.
    ///
    /// If the budget runs out, breaks with the last timestamp that was added, or with `None` if nothing fit.
    fn add_segments(
        &mut self,
        slice_index: usize,
        timestamps: impl Iterator<Item = Timestamp>,
        placed: &Placed,
    ) -> ControlFlow<Option<Timestamp>> {
        let mut last_sent = None;
        for timestamp in timestamps {
            // The next reply resumes after a timestamp, so segments that share one are all sent at its first
            // occurrence.
            if last_sent == Some(timestamp) {
                continue;
            }

            for segment in placed.segments_at(timestamp) {
                if !self.add_chain_content(segment.end) {
                    return ControlFlow::Break(last_sent);
                }
            }
            for segment in placed.segments_at(timestamp) {
                let slice = &mut self.reply.holders[slice_index];
                slice.segments.push((timestamp, segment.tip));
                self.spend(SEGMENT_BYTES);
            }

            last_sent = Some(timestamp);
            self.has_progress = true;
            if self.is_full() {
                return ControlFlow::Break(last_sent);
            }
        }
        ControlFlow::Continue(())
    }

    /// Adds the block hashes that the receiver lacks for the chain up to `end`, as far as the budget allows.
    ///
    /// Returns whether the receiver will have the whole chain. If not, the reply is marked as full.
    fn add_chain_content(&mut self, end: BlockRef) -> bool {
        let chains = self.replica.chains();
        let missing = chains.missing(
            end,
            &|run| self.depth_after_reply(run),
            self.remaining_bytes,
        );

        // The first chunk may exceed the budget. Accept that only if the reply would otherwise make no progress.
        let exceeds_budget = missing
            .chunks
            .first()
            .is_some_and(|(_, chunk)| chunk.bytes() > self.remaining_bytes);
        if exceeds_budget && self.has_progress {
            self.remaining_bytes = 0;
            return false;
        }

        for (chunk_end, chunk) in missing.chunks {
            self.sent_depths.insert(chunk_end.run, chunk_end.depth);
            // A chunk counts as progress even without its segment, because later replies do not repeat it.
            self.has_progress = true;
            self.spend(chunk.bytes());
            self.chunks.push((chunk_end, chunk));
        }

        if !missing.is_complete {
            self.remaining_bytes = 0;
        }
        missing.is_complete
    }

    /// Returns the depth up to which the receiver will have a run, once it stores the chunks added so far.
    fn depth_after_reply(&self, run: RunId) -> u32 {
        match self.sent_depths.get(&run) {
            Some(&depth) => depth,
            None => (self.receiver_depth)(run),
        }
    }
}

/// A holder in the local replica, together with the worker that owns it.
#[derive(Clone, Copy)]
pub(super) struct HolderRef<'a> {
    pub(super) id: &'a WorkerId,
    pub(super) worker: &'a Worker,
    pub(super) key: &'a LaneKey,
    pub(super) holder: &'a Holder,
}

/// Indexes all of a replica's holders by the hash that identifies them in questions and outlines.
pub(super) fn holders_by_hash(replica: &Replica) -> BTreeMap<u64, HolderRef<'_>> {
    let holders = replica.entries(None).flat_map(|(id, worker)| {
        worker.holders.iter().map(move |(key, holder)| {
            (
                holder.hash,
                HolderRef {
                    id,
                    worker,
                    key,
                    holder,
                },
            )
        })
    });
    holders.collect()
}

/// Answering the receiver's questions about individual holders.
impl ReplyBuilder<'_> {
    /// Answers questions in order until the budget is exhausted, and records in the reply how far it got.
    pub(super) fn answer_questions(&mut self, questions: &[Question]) {
        if questions.is_empty() {
            return;
        }

        let holders = holders_by_hash(self.replica);
        for question in questions {
            if self.is_full() {
                return;
            }
            self.spend(ANSWER_BYTES);

            match holders.get(&question.holder) {
                Some(local) => {
                    if let ControlFlow::Break(answered_through) =
                        self.answer_question(local, question)
                    {
                        self.reply.answered_through = answered_through;
                        return;
                    }
                }
                // The worker has restarted or been removed since the outline was sent. Its record tells the receiver
                // so.
                None => self.add_records_by_hash(question.worker),
            }

            self.reply.answered += 1;
            self.has_progress = true;
        }
    }

    /// Adds the record of every worker whose ID has this hash.
    fn add_records_by_hash(&mut self, hash: u32) {
        let replica = self.replica;
        for (id, worker) in replica.entries(None) {
            if worker_hash(id) == hash {
                self.add_record(id, &worker.record);
            }
        }
    }

    /// Compares a local holder with the receiver's description in `question`, and adds whatever the receiver lacks.
    ///
    /// If the budget runs out, breaks with the timestamp up to which the question has been answered, if any.
    fn answer_question(
        &mut self,
        local: &HolderRef<'_>,
        question: &Question,
    ) -> ControlFlow<Option<Timestamp>> {
        let record = &local.worker.record;
        let placed = &local.holder.placed;
        if incarnation_hash(&record.incarnation) != question.incarnation {
            self.add_record(local.id, record);
        }

        // The holder appears in the reply only if its watermark or one of its buckets differs.
        let mut slice_index = None;
        if placed.watermark() > Watermark::LOWEST
            && watermark_hash(placed.watermark()) != question.watermark
        {
            slice_index = Some(self.start_holder(local.id, record, local.key, placed));
        }

        let seed = fingerprint_seed(&record.incarnation, self.salt);
        let mut segments = placed.segments(question.after).peekable();
        let mut answered_through = None;
        for (bucket_end, summary) in &question.buckets {
            let mut bucket = take_bucket(&mut segments, *bucket_end, seed);
            retain_missing(&mut bucket, summary);

            if !bucket.is_empty() {
                let index = *slice_index
                    .get_or_insert_with(|| self.start_holder(local.id, record, local.key, placed));
                let timestamps = bucket.into_iter().map(|entry| entry.timestamp);
                if let ControlFlow::Break(last_sent) = self.add_segments(index, timestamps, placed)
                {
                    return ControlFlow::Break(last_sent.or(answered_through));
                }
            }
            answered_through = *bucket_end;
        }
        ControlFlow::Continue(())
    }
}

/// Reduces one of the donor's buckets to the segments that the receiver may lack, according to its `summary`.
fn retain_missing(bucket: &mut Vec<BucketEntry>, summary: &BucketSummary) {
    match summary {
        // A mismatched sum does not reveal which segments differ, so all of them are sent in that case.
        BucketSummary::Sum(receiver_sum) => {
            if fingerprint_sum(bucket) == *receiver_sum {
                bucket.clear();
            }
        }
        BucketSummary::List(fingerprints) => {
            let fingerprints: BTreeSet<u64> = fingerprints.iter().copied().collect();
            bucket.retain(|entry| !fingerprints.contains(&entry.short_fingerprint()));
        }
    }
}

impl DiffRequest {
    /// Returns the part of this request that `reply` leaves unanswered, or `None` if the donor can do nothing more
    /// without a new request.
    fn remainder(&self, reply: &DiffReply) -> Option<Self> {
        let cursor = match &reply.next {
            _ if self.cursor.is_none() => None,
            // The walk has reached the end of the window, so the receiver must describe more workers first.
            Some(Cursor::Worker(Some(last))) if self.window.until.as_ref() == Some(last) => None,
            next => next.clone(),
        };

        // Drop the answered questions, and the answered buckets of a question that was cut short.
        let mut questions = self
            .questions
            .get(reply.answered as usize..)
            .unwrap_or_default()
            .to_vec();
        if let Some(answered_through) = reply.answered_through
            && let Some(partial) = questions.first_mut()
        {
            partial.after = Some(answered_through);
            partial
                .buckets
                .retain(|(end, _)| end.is_none_or(|end| end > answered_through));
        }

        if questions.is_empty() && cursor.is_none() {
            return None;
        }
        Some(Self {
            salt: self.salt,
            questions,
            cursor,
            window: self.window.clone(),
        })
    }
}

impl Replica {
    /// Builds the reply to a repair request.
    ///
    /// The reply and its chain content are limited to `sizes.bytes`. They may exceed this budget by one entry and its
    /// strings, or by one chunk if the reply contains nothing else.
    ///
    /// `receiver_depth` returns the depth up to which the receiver has a run from this replica's chain store. It must
    /// account for the chunks that were sent earlier in the session.
    #[must_use]
    pub fn reply(
        &self,
        request: &DiffRequest,
        sizes: ReplySizes,
        receiver_depth: &dyn Fn(RunId) -> u32,
    ) -> DonorResponse {
        let mut builder = ReplyBuilder::new(self, request, sizes, receiver_depth);
        builder.answer_questions(&request.questions);
        if let Some(cursor) = &request.cursor {
            // If the walk stops early, the reply itself records where to resume.
            let _ = builder.walk(cursor);
        }

        let rest = request.remainder(&builder.reply);
        DonorResponse {
            reply: builder.reply,
            chunks: builder.chunks,
            rest,
        }
    }
}
