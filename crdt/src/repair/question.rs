//! The receiver's side: describes its own workers and holders, so that the donor sends only what is missing.

use super::answer::{HolderRef, holders_by_hash};
use super::fingerprint::{
    holder_fingerprint, incarnation_hash, seed, segment_fingerprint, short, watermark_hash,
    worker_fingerprint,
};
use super::reply::Outline;
use super::request::{Held, Question, Window};
use crate::id::WorkerId;
use crate::state::names::worker_hash;
use crate::state::replica::Replica;
use crate::timestamp::Timestamp;

/// A donor's holder that differs from the own one.
#[derive(Clone, Debug)]
pub(super) struct Comparison {
    pub(super) outline: Outline,
    /// The comparison is complete up to this timestamp.
    pub(super) after: Option<Timestamp>,
}

/// The remaining size of a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct RequestBudget {
    /// Bytes of questions.
    pub(super) request_bytes: usize,
    /// Bytes of the answers if the receiver has none of the segments in question.
    pub(super) reply_bytes: usize,
}

impl RequestBudget {
    const fn spend(&mut self, request_bytes: usize, reply_bytes: usize) {
        self.request_bytes = self.request_bytes.saturating_sub(request_bytes);
        self.reply_bytes = self.reply_bytes.saturating_sub(reply_bytes);
    }

    const fn is_spent(&self) -> bool {
        self.request_bytes == 0 || self.reply_bytes == 0
    }
}

/// Approximate encoded sizes in a request.
const QUESTION_BYTES: usize = 60;
const BUCKET_BYTES: usize = 19;
const LISTED_BYTES: usize = 5;
/// Approximate encoded sizes in a reply.
const HOLDER_BYTES: usize = 96;
const SEGMENT_BYTES: usize = 38;

/// Largest number of equal buckets that a request combines. If one of them changes at the donor, it sends all of them.
const COMBINED_MAX: usize = 4;

/// Returns the description of at most `workers_max` workers after `after`.
pub(super) fn window(
    replica: &Replica,
    after: Option<&WorkerId>,
    workers_max: usize,
    salt: u64,
) -> Window {
    let mut window = Window::default();
    let mut last: Option<&WorkerId> = None;
    for (id, worker) in replica.entries(after) {
        if window.workers.len() >= workers_max.max(1) {
            window.until = last.cloned();
            break;
        }
        window
            .workers
            .push((worker_hash(id), worker_fingerprint(worker, salt)));
        last = Some(id);
    }
    window
}

/// Returns the described holders that differ from the own ones.
pub(super) fn differing(replica: &Replica, outlines: Vec<Outline>, salt: u64) -> Vec<Comparison> {
    if outlines.is_empty() {
        return Vec::new();
    }
    let holders = holders_by_hash(replica);
    let differs = |outline: &Outline| {
        holders.get(&outline.holder).is_none_or(|own| {
            let seed = seed(&own.worker.record.incarnation, salt);
            outline.fingerprint != holder_fingerprint(seed, &own.holder.placed)
        })
    };
    outlines
        .into_iter()
        .filter(differs)
        .map(|outline| Comparison {
            outline,
            after: None,
        })
        .collect()
}

/// Returns questions about the first of the holders, as many as the budget allows, at least one about one bucket or
/// segment. The last question can end before the end of its holder.
pub(super) fn questions<'a>(
    replica: &Replica,
    comparisons: impl IntoIterator<Item = &'a Comparison>,
    mut budget: RequestBudget,
    salt: u64,
) -> Vec<Question> {
    let holders = holders_by_hash(replica);
    let mut questions = Vec::new();
    for comparison in comparisons {
        questions.push(question(
            holders.get(&comparison.outline.holder),
            comparison,
            &mut budget,
            salt,
        ));
        if budget.is_spent() {
            break;
        }
    }
    questions
}

fn question(
    own: Option<&HolderRef<'_>>,
    comparison: &Comparison,
    budget: &mut RequestBudget,
    salt: u64,
) -> Question {
    let outline = &comparison.outline;
    let usual = SEGMENT_BYTES * (outline.segments as usize).div_ceil(outline.buckets.len().max(1));
    budget.spend(QUESTION_BYTES, HOLDER_BYTES);
    let mut question = Question {
        worker: outline.worker,
        holder: outline.holder,
        incarnation: own.map_or(0, |own| incarnation_hash(&own.worker.record.incarnation)),
        watermark: own.map_or(0, |own| watermark_hash(own.holder.placed.watermark())),
        after: comparison.after,
        buckets: Vec::new(),
    };
    let Some(own) = own else {
        budget.spend(BUCKET_BYTES, usual * outline.buckets.len());
        question.buckets.push((None, Held::List(Vec::new())));
        return question;
    };
    let seed = seed(&own.worker.record.incarnation, salt);
    let mut segments = own.holder.placed.segments(comparison.after).peekable();
    let ends = outline
        .buckets
        .iter()
        .filter(|(end, _)| comparison.after.is_none_or(|after| *end > after));
    let ends = ends
        .map(|(end, sum)| (Some(*end), *sum))
        .chain(std::iter::once((None, 0)));
    let mut combined = 0;
    for (end, theirs) in ends {
        if budget.is_spent() && !question.buckets.is_empty() {
            break;
        }
        let mut held: Vec<(Timestamp, u64)> = Vec::new();
        while let Some(segment) =
            segments.next_if(|segment| end.is_none_or(|end| segment.timestamp <= end))
        {
            held.push((segment.timestamp, segment_fingerprint(seed, &segment)));
        }
        if end.is_some()
            && held
                .iter()
                .fold(0u64, |sum, (_, fingerprint)| sum.wrapping_add(*fingerprint))
                == theirs
        {
            combined = push_equal(&mut question.buckets, combined, end, theirs);
            budget.spend(if combined > 1 { 0 } else { BUCKET_BYTES }, 0);
            continue;
        }
        combined = 0;
        budget.spend(BUCKET_BYTES, if end.is_some() { usual } else { 0 });
        if !push_list(&mut question.buckets, end, &held, usual, budget) {
            break;
        }
    }
    question
}

/// Adds a bucket that is equal on both sides, to the previous one if that is equal, too. Returns the number of buckets
/// that are combined now.
fn push_equal(
    buckets: &mut Vec<(Option<Timestamp>, Held)>,
    combined: usize,
    end: Option<Timestamp>,
    theirs: u64,
) -> usize {
    if (1..COMBINED_MAX).contains(&combined)
        && let Some((before, Held::Sum(sum))) = buckets.last_mut()
    {
        (*before, *sum) = (end, sum.wrapping_add(theirs));
        return combined + 1;
    }
    buckets.push((end, Held::Sum(theirs)));
    1
}

/// Adds a bucket that differs. Returns whether all of it fits into the budget.
fn push_list(
    buckets: &mut Vec<(Option<Timestamp>, Held)>,
    end: Option<Timestamp>,
    held: &[(Timestamp, u64)],
    usual: usize,
    budget: &mut RequestBudget,
) -> bool {
    if end.is_some() && LISTED_BYTES * held.len() > usual {
        // The list would be larger than the segments of the donor.
        buckets.push((end, Held::List(Vec::new())));
        return true;
    }
    let mut fit = held.len().min((budget.request_bytes / LISTED_BYTES).max(1));
    // Segments with one timestamp stay together.
    while fit < held.len() && held[fit].0 == held[fit - 1].0 {
        fit += 1;
    }
    budget.spend(LISTED_BYTES * fit, 0);
    let list = held[..fit]
        .iter()
        .map(|(_, fingerprint)| short(*fingerprint))
        .collect();
    if fit < held.len() {
        buckets.push((Some(held[fit - 1].0), Held::List(list)));
        budget.request_bytes = 0;
        return false;
    }
    buckets.push((end, Held::List(list)));
    true
}
