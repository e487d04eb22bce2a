//! The receiver's side of anti-entropy repair: describes the local state, so that the donor sends only what is missing.
//!
//! A *window* describes a range of workers with one fingerprint each. For a worker that differs, the donor returns an
//! *outline* of each cache (*holder*). The outline groups the holder's *segments* (consecutive blocks with one last-use
//! timestamp) into *buckets* by timestamp, and has the sum of the segment fingerprints in each bucket.
//!
//! The receiver responds with a *question* that covers the same buckets. It confirms a matching bucket by repeating the
//! sum. For a bucket that differs, it lists the segments that it has, and the donor sends the others.

use super::answer::{HolderRef, holders_by_hash};
use super::fingerprint::{
    BucketEntry, fingerprint_seed, fingerprint_sum, holder_fingerprint, incarnation_hash,
    take_bucket, watermark_hash, worker_fingerprint,
};
use super::reply::Outline;
use super::request::{BucketSummary, Question, QuestionBucket, Window};
use crate::id::WorkerId;
use crate::state::names::worker_hash;
use crate::state::replica::Replica;
use crate::timestamp::Timestamp;

/// An unfinished comparison with one of the donor's holders, whose outline differs from the local state.
#[derive(Clone, Debug)]
pub(super) struct Comparison {
    pub(super) outline: Outline,
    /// The comparison is complete up to this timestamp.
    pub(super) after: Option<Timestamp>,
}

/// Limits how many more questions fit in a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct RequestBudget {
    /// The remaining bytes for the questions themselves.
    pub(super) request_bytes: usize,
    /// The remaining bytes for the donor's replies, assuming that it sends every mismatched bucket in full.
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

// Approximate encoded sizes in a request.
const QUESTION_BYTES: usize = 60;
const BUCKET_BYTES: usize = 19;
const LISTED_SEGMENT_BYTES: usize = 5;

// Approximate encoded sizes in a reply.
const HOLDER_BYTES: usize = 96;
const SEGMENT_BYTES: usize = 38;

/// How many adjacent matching buckets may be combined into one. Combining shrinks the request, but if one of the
/// buckets changes at the donor in the meantime, the donor has to send them all.
const COMBINED_BUCKETS_MAX: usize = 4;

/// Fingerprints the next `workers_max` workers whose IDs are greater than `after`. If more workers follow, the window
/// also records where it ends.
pub(super) fn build_window(
    replica: &Replica,
    after: Option<&WorkerId>,
    workers_max: usize,
    salt: u64,
) -> Window {
    let mut window = Window::default();
    let mut last_included: Option<&WorkerId> = None;

    for (id, worker) in replica.entries(after) {
        if window.workers.len() >= workers_max.max(1) {
            window.until = last_included.cloned();
            break;
        }

        let fingerprint = worker_fingerprint(worker, salt);
        window.workers.push((worker_hash(id), fingerprint));
        last_included = Some(id);
    }
    window
}

/// Starts a comparison for each of the donor's outlines whose holder is missing or different in the local replica.
pub(super) fn start_comparisons(
    replica: &Replica,
    outlines: Vec<Outline>,
    salt: u64,
) -> Vec<Comparison> {
    if outlines.is_empty() {
        return Vec::new();
    }

    let holders = holders_by_hash(replica);
    let mut comparisons = Vec::new();
    for outline in outlines {
        let is_identical = holders.get(&outline.holder).is_some_and(|local| {
            let seed = fingerprint_seed(&local.worker.record.incarnation, salt);
            outline.fingerprint == holder_fingerprint(seed, &local.holder.placed)
        });
        if !is_identical {
            comparisons.push(Comparison {
                outline,
                after: None,
            });
        }
    }
    comparisons
}

/// Builds one question per comparison, in order, until the budget is exhausted.
///
/// The last question may cover only part of its holder. To guarantee progress, the first question covers at least one
/// bucket or segment, however small the budget is.
pub(super) fn build_questions<'a>(
    replica: &Replica,
    comparisons: impl IntoIterator<Item = &'a Comparison>,
    mut budget: RequestBudget,
    salt: u64,
) -> Vec<Question> {
    let holders = holders_by_hash(replica);
    let mut questions = Vec::new();

    for comparison in comparisons {
        let local = holders.get(&comparison.outline.holder);
        questions.push(build_question(local, comparison, &mut budget, salt));
        if budget.is_spent() {
            break;
        }
    }
    questions
}

/// Builds the question for one holder, and charges it to `budget`. `local` is the receiver's copy of the holder, if it
/// has one.
fn build_question(
    local: Option<&HolderRef<'_>>,
    comparison: &Comparison,
    budget: &mut RequestBudget,
    salt: u64,
) -> Question {
    let outline = &comparison.outline;
    budget.spend(QUESTION_BYTES, HOLDER_BYTES);

    let buckets = match local {
        Some(local) => describe_buckets(local, comparison, budget, salt),
        None => {
            // Request everything, using one open-ended bucket that lists no segments.
            budget.spend(
                BUCKET_BYTES,
                average_bucket_bytes(outline) * outline.buckets.len(),
            );
            vec![(None, BucketSummary::List(Vec::new()))]
        }
    };

    Question {
        worker: outline.worker,
        holder: outline.holder,
        incarnation: local.map_or(0, |local| {
            incarnation_hash(&local.worker.record.incarnation)
        }),
        watermark: local.map_or(0, |local| watermark_hash(local.holder.placed.watermark())),
        after: comparison.after,
        buckets,
    }
}

/// Describes the local segments in each bucket of the donor's outline, oldest first, until the budget is exhausted.
fn describe_buckets(
    local: &HolderRef<'_>,
    comparison: &Comparison,
    budget: &mut RequestBudget,
    salt: u64,
) -> Vec<QuestionBucket> {
    let seed = fingerprint_seed(&local.worker.record.incarnation, salt);
    let mut segments = local.holder.placed.segments(comparison.after).peekable();
    let donor_bucket_bytes = average_bucket_bytes(&comparison.outline);

    // Skip the buckets that earlier requests covered. A final open-ended bucket catches any segments that the donor has
    // gained since it built the outline.
    let donor_buckets = comparison
        .outline
        .buckets
        .iter()
        .filter(|(end, _)| comparison.after.is_none_or(|after| *end > after))
        .map(|(end, sum)| (Some(*end), *sum))
        .chain(std::iter::once((None, 0)));

    let mut buckets = Vec::new();
    let mut combined_count = 0;
    for (end, donor_sum) in donor_buckets {
        if budget.is_spent() && !buckets.is_empty() {
            break;
        }

        let local_entries = take_bucket(&mut segments, end, seed);
        if end.is_some() && fingerprint_sum(&local_entries) == donor_sum {
            combined_count = push_matching_bucket(&mut buckets, combined_count, end, donor_sum);
            let is_new_entry = combined_count == 1;
            if is_new_entry {
                budget.spend(BUCKET_BYTES, 0);
            }
            continue;
        }

        combined_count = 0;
        let expected_reply_bytes = if end.is_some() { donor_bucket_bytes } else { 0 };
        budget.spend(BUCKET_BYTES, expected_reply_bytes);
        if !push_differing_bucket(
            &mut buckets,
            end,
            &local_entries,
            donor_bucket_bytes,
            budget,
        ) {
            break;
        }
    }
    buckets
}

/// Estimates how many bytes the donor needs to send one of the outline's buckets in full.
fn average_bucket_bytes(outline: &Outline) -> usize {
    SEGMENT_BYTES * (outline.segments as usize).div_ceil(outline.buckets.len().max(1))
}

/// Adds a bucket that is the same on both sides, combining it with the previous entry if possible.
///
/// `combined_count` is the number of matching buckets in the last entry, or 0 if that entry did not match. Returns the
/// updated number.
fn push_matching_bucket(
    buckets: &mut Vec<QuestionBucket>,
    combined_count: usize,
    end: Option<Timestamp>,
    sum: u64,
) -> usize {
    if (1..COMBINED_BUCKETS_MAX).contains(&combined_count)
        && let Some((previous_end, BucketSummary::Sum(previous_sum))) = buckets.last_mut()
    {
        *previous_end = end;
        *previous_sum = previous_sum.wrapping_add(sum);
        return combined_count + 1;
    }

    buckets.push((end, BucketSummary::Sum(sum)));
    1
}

/// Adds a bucket that differs, as a list of the segments in `local_entries`.
///
/// Returns whether the whole list fit in the budget. If not, the bucket ends at the last listed segment, and the budget
/// is marked as exhausted.
fn push_differing_bucket(
    buckets: &mut Vec<QuestionBucket>,
    end: Option<Timestamp>,
    local_entries: &[BucketEntry],
    donor_bucket_bytes: usize,
    budget: &mut RequestBudget,
) -> bool {
    // If the list would be larger than the donor's segments, it is cheaper to request all of them.
    if end.is_some() && LISTED_SEGMENT_BYTES * local_entries.len() > donor_bucket_bytes {
        buckets.push((end, BucketSummary::List(Vec::new())));
        return true;
    }

    // Bucket boundaries are timestamps, so the list must not end between segments that share a timestamp.
    let count_max = (budget.request_bytes / LISTED_SEGMENT_BYTES).max(1);
    let mut count = local_entries.len().min(count_max);
    while count < local_entries.len()
        && local_entries[count].timestamp == local_entries[count - 1].timestamp
    {
        count += 1;
    }
    budget.spend(LISTED_SEGMENT_BYTES * count, 0);

    let fingerprints = local_entries[..count]
        .iter()
        .map(BucketEntry::short_fingerprint)
        .collect();
    if count < local_entries.len() {
        buckets.push((
            Some(local_entries[count - 1].timestamp),
            BucketSummary::List(fingerprints),
        ));
        budget.request_bytes = 0;
        return false;
    }

    buckets.push((end, BucketSummary::List(fingerprints)));
    true
}
