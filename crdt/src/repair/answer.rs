//! The donor's side: answers a request within a byte budget.
//!
//! A reply can end at any worker, holder or timestamp. Chain content counts towards the budget. If the chain of a
//! segment does not fit, the reply ends before the segment but includes the content that fits, so each reply makes
//! progress.
//!
//! Upholds I9.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use super::fingerprint::{
    incarnation_hash, seed, segment_fingerprint, short, watermark_hash, worker_fingerprint,
};
use super::outline::outline;
use super::reply::{DiffReply, HolderSlice, ReplySizes};
use super::request::{Cursor, DiffRequest, Held, Question, Window};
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

/// Encoded size of the answer to a question if nothing differs.
const ANSWER_BYTES: usize = 4;

/// An answer of a donor.
#[derive(Clone, Debug, Default)]
pub struct Answer {
    /// State for the receiver.
    pub reply: DiffReply,
    /// Chain content that the receiver must store before it merges the reply, and the position at which each chunk
    /// ends.
    pub chunks: Vec<(BlockRef, ChainChunk)>,
    /// The unanswered part of the request. The donor answers it next without another request. `None`: the reply is
    /// complete, or the next part needs another request.
    pub rest: Option<DiffRequest>,
}

/// Approximate encoded sizes.
const WORKER_BYTES: usize = 64;
const HOLDER_BYTES: usize = 96;
const SEGMENT_BYTES: usize = 38;
const OUTLINE_BYTES: usize = 28;
const BUCKET_BYTES: usize = 18;

/// Workers of the receiver, prepared for lookups.
struct ReceiverWorkers<'a> {
    until: Option<&'a WorkerId>,
    workers: BTreeSet<(u32, u64)>,
}

impl<'a> ReceiverWorkers<'a> {
    fn new(window: &'a Window) -> Self {
        Self {
            until: window.until.as_ref(),
            workers: window.workers.iter().copied().collect(),
        }
    }

    fn has_record(&self, worker: u32) -> bool {
        self.workers
            .range((worker, 0)..=(worker, u64::MAX))
            .next()
            .is_some()
    }
}

/// A reply under construction.
pub(super) struct Draft<'a> {
    pub(super) replica: &'a Replica,
    pub(super) salt: u64,
    pub(super) reply: DiffReply,
    sizes: ReplySizes,
    known: &'a dyn Fn(RunId) -> u32,
    theirs: ReceiverWorkers<'a>,
    pub(super) chunks: Vec<(BlockRef, ChainChunk)>,
    /// Depth up to which the chunks contain each run.
    sent: Table<RunId, u32>,
    left: usize,
    /// Whether the next request will be shorter than this one. Until then, the reply can exceed the budget.
    pub(super) has_progress: bool,
}

impl<'a> Draft<'a> {
    pub(super) fn new(
        replica: &'a Replica,
        request: &'a DiffRequest,
        sizes: ReplySizes,
        known: &'a dyn Fn(RunId) -> u32,
    ) -> Self {
        Self {
            replica,
            salt: request.salt,
            reply: DiffReply {
                tombstone_watermark: replica.tombstone_watermark(),
                ..DiffReply::default()
            },
            sizes,
            known,
            theirs: ReceiverWorkers::new(&request.window),
            chunks: Vec::new(),
            sent: Table::default(),
            left: sizes.bytes.max(1),
            has_progress: false,
        }
    }

    /// Returns the bytes of the reply so far, up to the budget.
    pub(super) const fn spent(&self) -> usize {
        self.sizes.bytes.saturating_sub(self.left)
    }

    pub(super) fn spend(&mut self, bytes: usize) {
        self.left = self.left.saturating_sub(bytes);
    }

    pub(super) const fn is_full(&self) -> bool {
        self.left == 0
    }

    /// Ends the reply at `cursor` if the budget is spent.
    fn pause(&mut self, cursor: impl FnOnce() -> Cursor) -> ControlFlow<()> {
        if !self.is_full() {
            return ControlFlow::Continue(());
        }
        self.reply.next = Some(cursor());
        ControlFlow::Break(())
    }

    /// Walks over workers from the cursor until the budget is spent.
    fn walk(&mut self, cursor: &Cursor) -> ControlFlow<()> {
        self.pause(|| cursor.clone())?;
        if let Cursor::Holder {
            worker,
            keyspace,
            lane,
            after,
        } = cursor
        {
            if let Some(stored) = self.replica.worker(worker) {
                // If the incarnation has changed since the last reply, the segments sent before are obsolete.
                self.record(worker, &stored.record);
                self.holders(
                    worker,
                    stored,
                    Some((&(Arc::clone(keyspace), *lane), *after)),
                )?;
            }
            self.pause(|| Cursor::Worker(Some(worker.clone())))?;
        }
        self.workers(cursor.worker())
    }

    fn workers(&mut self, after: Option<&WorkerId>) -> ControlFlow<()> {
        let replica = self.replica;
        for (id, worker) in replica.entries(after) {
            if let Some(until) = self.theirs.until.filter(|until| id > *until) {
                self.reply.next = Some(Cursor::Worker(Some(until.clone())));
                return ControlFlow::Break(());
            }
            let hash = worker_hash(id);
            if self
                .theirs
                .workers
                .contains(&(hash, worker_fingerprint(worker, self.salt)))
            {
                continue;
            }
            self.record(id, &worker.record);
            self.has_progress = true;
            if self.theirs.has_record(hash) {
                self.outlines(id, worker);
            } else {
                self.holders(id, worker, None)?;
            }
            self.pause(|| Cursor::Worker(Some(id.clone())))?;
        }
        ControlFlow::Continue(())
    }

    /// Adds a worker record.
    pub(super) fn record(&mut self, id: &WorkerId, record: &WorkerRecord) {
        let labels = record
            .meta
            .iter()
            .flat_map(|meta| &meta.labels)
            .map(|label| 4 + label.len())
            .sum::<usize>();
        self.spend(
            WORKER_BYTES + id.name().len() + record.incarnation.boot_id.as_str().len() + labels,
        );
        self.reply.workers.push((id.clone(), record.clone()));
    }

    /// Describes the holders of a worker that the receiver has, too. Beyond the budget, each description has one
    /// bucket, so that the worker is completed.
    fn outlines(&mut self, id: &WorkerId, worker: &Worker) {
        for (key, holder) in worker.holders.iter() {
            if holder.placed.blocks() == 0 {
                if holder.placed.watermark() > Watermark::LOWEST {
                    self.holder_slice(id, &worker.record, key, &holder.placed);
                }
                continue;
            }
            let buckets = if self.is_full() {
                1
            } else {
                self.sizes.buckets
            };
            let outline = outline(
                id,
                &worker.record,
                holder,
                self.salt,
                ReplySizes {
                    buckets,
                    ..self.sizes
                },
            );
            self.spend(OUTLINE_BYTES + BUCKET_BYTES * outline.buckets.len());
            self.reply.outlines.push(outline);
        }
    }

    /// Adds the holders of a worker, from a position inside one of them.
    pub(super) fn holders(
        &mut self,
        id: &WorkerId,
        worker: &Worker,
        from: Option<(&LaneKey, Option<Timestamp>)>,
    ) -> ControlFlow<()> {
        for (key, holder) in worker.holders.iter() {
            let after = match from {
                Some((first, _)) if key < first => continue,
                Some((first, after)) if key == first => after,
                Some(_) | None => None,
            };
            let nth = self.holder_slice(id, &worker.record, key, &holder.placed);
            let sent = self.segments(
                nth,
                holder
                    .placed
                    .segments(after)
                    .map(|segment| segment.timestamp),
                &holder.placed,
            );
            if let ControlFlow::Break(last) = sent {
                let (worker, keyspace) = (id.clone(), Arc::clone(&key.0));
                self.reply.next = Some(Cursor::Holder {
                    worker,
                    keyspace,
                    lane: key.1,
                    after: last.or(after),
                });
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    }

    /// Adds a holder without segments: the watermark is sent first. Returns its index.
    pub(super) fn holder_slice(
        &mut self,
        id: &WorkerId,
        record: &WorkerRecord,
        key: &LaneKey,
        placed: &Placed,
    ) -> usize {
        self.spend(HOLDER_BYTES + key.0.model.as_str().len());
        self.reply.holders.push(HolderSlice {
            worker: id.clone(),
            keyspace: Arc::clone(&key.0),
            incarnation: record.incarnation.clone(),
            watermark: placed.watermark(),
            segments: Vec::new(),
        });
        self.reply.holders.len() - 1
    }

    /// Adds the segments with the given ascending timestamps to a holder. `Break`: the budget is spent after this
    /// timestamp, `None`: before the first one.
    pub(super) fn segments(
        &mut self,
        nth: usize,
        timestamps: impl Iterator<Item = Timestamp>,
        placed: &Placed,
    ) -> ControlFlow<Option<Timestamp>> {
        let mut last = None;
        for timestamp in timestamps {
            // Segments with one timestamp are sent together, because a reply continues after a timestamp.
            if last == Some(timestamp) {
                continue;
            }
            if !placed
                .segments_of(timestamp)
                .all(|segment| self.content(segment.end))
            {
                return ControlFlow::Break(last);
            }
            for segment in placed.segments_of(timestamp) {
                self.reply.holders[nth]
                    .segments
                    .push((timestamp, segment.tip));
                self.spend(SEGMENT_BYTES);
            }
            (last, self.has_progress) = (Some(timestamp), true);
            if self.is_full() {
                return ControlFlow::Break(last);
            }
        }
        ControlFlow::Continue(())
    }

    /// Adds the missing content of a chain. Returns whether the receiver can resolve it then; if not, the budget is
    /// spent.
    fn content(&mut self, end: BlockRef) -> bool {
        let chains = self.replica.chains();
        let known = |run| {
            self.sent
                .get(&run)
                .copied()
                .unwrap_or_else(|| (self.known)(run))
        };
        let missing = chains.missing(end, &known, self.left);
        let exceeds = missing
            .chunks
            .first()
            .is_some_and(|(_, chunk)| chunk.bytes() > self.left);
        if exceeds && self.has_progress {
            self.left = 0;
            return false;
        }
        for (end, chunk) in missing.chunks {
            self.sent.insert(end.run, end.depth);
            // The next reply does not repeat a chunk.
            self.has_progress = true;
            self.spend(chunk.bytes());
            self.chunks.push((end, chunk));
        }
        if !missing.is_complete {
            self.left = 0;
        }
        missing.is_complete
    }
}

/// A holder with its worker.
#[derive(Clone, Copy)]
pub(super) struct HolderRef<'a> {
    pub(super) id: &'a WorkerId,
    pub(super) worker: &'a Worker,
    pub(super) key: &'a LaneKey,
    pub(super) holder: &'a Holder,
}

/// Returns all holders by the hashes of their names.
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

/// The donor's side: answers questions about single holders.
impl Draft<'_> {
    /// Answers questions until the budget is spent.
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
                Some(own) => {
                    if let ControlFlow::Break(after) = self.compare(own, question) {
                        self.reply.answered_to = after;
                        return;
                    }
                }
                None => self.records_of(question.worker),
            }
            self.reply.answered += 1;
            self.has_progress = true;
        }
    }

    /// Sends the record of a worker if the holder no longer exists: the worker has another incarnation.
    fn records_of(&mut self, hash: u32) {
        let replica = self.replica;
        for (id, worker) in replica
            .entries(None)
            .filter(|(id, _)| worker_hash(id) == hash)
        {
            self.record(id, &worker.record);
        }
    }

    /// Sends the missing part of a holder. `Break`: the budget was spent after this timestamp.
    fn compare(
        &mut self,
        own: &HolderRef<'_>,
        question: &Question,
    ) -> ControlFlow<Option<Timestamp>> {
        let (record, placed) = (&own.worker.record, &own.holder.placed);
        if incarnation_hash(&record.incarnation) != question.incarnation {
            self.record(own.id, record);
        }
        let mut slice = None;
        if placed.watermark() > Watermark::LOWEST
            && watermark_hash(placed.watermark()) != question.watermark
        {
            slice = Some(self.holder_slice(own.id, record, own.key, placed));
        }
        let seed = seed(&record.incarnation, self.salt);
        let mut segments = placed.segments(question.after).peekable();
        let mut settled = None;
        for (end, held) in &question.buckets {
            let mut bucket: Vec<(Timestamp, u64)> = Vec::new();
            while let Some(segment) =
                segments.next_if(|segment| end.is_none_or(|end| segment.timestamp <= end))
            {
                bucket.push((segment.timestamp, segment_fingerprint(seed, &segment)));
            }
            match held {
                Held::Sum(theirs) => {
                    let ours = bucket
                        .iter()
                        .fold(0u64, |sum, (_, fingerprint)| sum.wrapping_add(*fingerprint));
                    if ours == *theirs {
                        bucket.clear();
                    }
                }
                Held::List(list) => {
                    let list: BTreeSet<u64> = list.iter().copied().collect();
                    bucket.retain(|(_, fingerprint)| !list.contains(&short(*fingerprint)));
                }
            }
            if !bucket.is_empty() {
                let nth = *slice
                    .get_or_insert_with(|| self.holder_slice(own.id, record, own.key, placed));
                let timestamps = bucket.into_iter().map(|(timestamp, _)| timestamp);
                if let ControlFlow::Break(last) = self.segments(nth, timestamps, placed) {
                    return ControlFlow::Break(last.or(settled));
                }
            }
            settled = *end;
        }
        ControlFlow::Continue(())
    }
}

impl DiffRequest {
    /// Returns the part of the request that a reply left unanswered. `None`: nothing is left, or nothing before the
    /// receiver describes further workers.
    fn rest(&self, reply: &DiffReply) -> Option<Self> {
        let until = self.window.until.as_ref();
        let ends =
            |next: &Cursor| until.is_some_and(|until| *next == Cursor::Worker(Some(until.clone())));
        let cursor = self
            .cursor
            .as_ref()
            .and(reply.next.clone())
            .filter(|next| !ends(next));
        let mut questions = self
            .questions
            .get(reply.answered as usize..)
            .unwrap_or_default()
            .to_vec();
        if let (Some(after), Some(first)) = (reply.answered_to, questions.first_mut()) {
            first.after = Some(after);
            first
                .buckets
                .retain(|(end, _)| end.is_none_or(|end| end > after));
        }
        let is_complete = questions.is_empty() && cursor.is_none();
        (!is_complete).then(|| Self {
            salt: self.salt,
            questions,
            cursor,
            window: self.window.clone(),
        })
    }
}

impl Replica {
    /// Answers a request within `sizes.bytes`, chain content included. `known` returns the depth up to which the
    /// receiver has a run of this replica; it must include the chunks of earlier answers of the session. A reply
    /// exceeds the budget by one row and its names at most, or by one chunk if it contains nothing else.
    #[must_use]
    pub fn reply(
        &self,
        request: &DiffRequest,
        sizes: ReplySizes,
        known: &dyn Fn(RunId) -> u32,
    ) -> Answer {
        let mut draft = Draft::new(self, request, sizes, known);
        draft.answer_questions(&request.questions);
        if let Some(cursor) = &request.cursor {
            // The draft records where the walk ended.
            let _ended = draft.walk(cursor);
        }
        let rest = request.rest(&draft.reply);
        Answer {
            reply: draft.reply,
            chunks: draft.chunks,
            rest,
        }
    }
}
