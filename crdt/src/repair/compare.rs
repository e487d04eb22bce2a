//! The donor's side: answers questions about single holders.
//!
//! Not here: building the questions (`question`), the walk over workers (`answer`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use super::answer::Draft;
use super::fingerprint::{incarnation_hash, seed, segment_fingerprint, short, watermark_hash};
use super::request::{Held, Question};
use crate::id::WorkerId;
use crate::state::lanes::LaneKey;
use crate::state::names::worker_hash;
use crate::state::replica::Replica;
use crate::state::worker::{Holder, Worker};
use crate::timestamp::{Timestamp, Watermark};

/// Encoded size of the answer to a question if nothing differs.
const ANSWER_BYTES: usize = 4;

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
