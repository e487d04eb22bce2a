//! Records when the tokens of a streamed response arrived, and infers engine properties from those times.
//!
//! An engine works in steps. Each step generates one token for every decoding request, and can also prefill one chunk
//! of a new prompt. Token arrival times therefore reveal the step time, the concurrency limit and the chunk size.

use super::decode::StepSample;
use super::fit::{Prefill, median};

/// A chunk counts as full if its size differs from the median by less than this fraction.
const FULL_CHUNK_TOLERANCE: f64 = 0.4;
/// The number of full chunks from which their mean is preferred to the median.
const CHUNKS_FOR_MEAN: usize = 8;

/// The timing of one streamed response. Times are in seconds since the start of its batch.
#[derive(Clone, Debug, Default)]
pub struct Timeline {
    /// When the request was sent.
    pub sent_s: f64,
    /// The stream's events in arrival order. Empty only if a background request was cancelled before its first token.
    pub outputs: Vec<Output>,
    /// The number of cached prompt tokens, or 0 if the engine does not report it.
    pub cached_tokens: u64,
}

/// A stream event that delivered at least one new token.
#[derive(Clone, Copy, Debug)]
pub struct Output {
    /// When the event arrived.
    pub at_s: f64,
    /// The total number of tokens received so far.
    pub tokens: u32,
}

impl Timeline {
    /// Returns when the first token arrived, or infinity if none did.
    #[must_use]
    pub fn first_token_s(&self) -> f64 {
        self.outputs
            .first()
            .map_or(f64::INFINITY, |output| output.at_s)
    }

    /// Returns when the last token arrived, or infinity if none did.
    #[must_use]
    pub fn last_token_s(&self) -> f64 {
        self.outputs
            .last()
            .map_or(f64::INFINITY, |output| output.at_s)
    }

    /// Returns the time to first token.
    #[must_use]
    pub fn ttft_s(&self) -> f64 {
        self.first_token_s() - self.sent_s
    }

    fn outputs_between(&self, from_s: f64, to_s: f64) -> Vec<Output> {
        self.outputs
            .iter()
            .copied()
            .filter(|output| (from_s..=to_s).contains(&output.at_s))
            .collect()
    }
}

/// Returns the batch's total context length and median step time, measured while all its requests were decoding.
/// Returns `None` if any request has fewer than three events in that window.
pub(super) fn decode_step(batch: &[Timeline], prompt_tokens: u32) -> Option<StepSample> {
    let from_s = batch.iter().map(Timeline::first_token_s).reduce(f64::max)?;
    let to_s = batch.iter().map(Timeline::last_token_s).reduce(f64::min)?;

    let mut context_tokens = 0.0;
    let mut step_times_s = Vec::new();
    for timeline in batch {
        let outputs = timeline.outputs_between(from_s, to_s);

        // Use a sliding span of a third of the events. That is long enough to average out the timer resolution, and
        // short enough that most spans exclude any single stall.
        let span = outputs.len() / 3;
        if span == 0 {
            return None;
        }
        for (from, to) in outputs.iter().zip(&outputs[span..]) {
            step_times_s.push((to.at_s - from.at_s) / f64::from(to.tokens - from.tokens));
        }

        let midpoint = outputs[outputs.len() / 2];
        context_tokens += f64::from(prompt_tokens + midpoint.tokens);
    }

    Some(StepSample {
        requests: batch.len() as u32,
        context_tokens,
        seconds: median(step_times_s)?,
    })
}

/// Returns how many requests in a batch ran concurrently, or `None` if the timing is inconclusive.
///
/// The requests are equally long, so an engine at its limit runs them in waves. The first wave's size is the limit.
pub(super) fn concurrency(batch: &[Timeline]) -> Option<u32> {
    let first_to_finish = batch
        .iter()
        .min_by(|left, right| left.last_token_s().total_cmp(&right.last_token_s()))?;

    // Count shortly before that response ends, because the next wave's first tokens can overtake its last ones.
    let count = count_started(batch, first_to_finish, 85);
    if count == batch.len() {
        return Some(count as u32);
    }

    // If the count was still rising, the requests were slow to start, and may not have reached any limit.
    if count != count_started(batch, first_to_finish, 60) {
        return None;
    }
    is_single_wave(batch, count).then_some(count as u32)
}

/// Counts the requests that had received a token by the time `reference` was `percent` complete.
fn count_started(batch: &[Timeline], reference: &Timeline, percent: usize) -> usize {
    let at_s = reference.outputs[reference.outputs.len() * percent / 100].at_s;
    batch
        .iter()
        .filter(|timeline| timeline.first_token_s() <= at_s)
        .count()
}

/// Returns whether the first `count` requests started together: the gap after them must be more than twice as long as
/// any gap among them. If this process reads too slowly, two waves appear to overlap, but their gap remains visible.
fn is_single_wave(batch: &[Timeline], count: usize) -> bool {
    let mut starts_s: Vec<f64> = batch.iter().map(Timeline::first_token_s).collect();
    starts_s.sort_by(f64::total_cmp);

    let gap_before_s = |index: usize| starts_s[index] - starts_s[index - 1];
    (1..count).all(|index| 2.0 * gap_before_s(index) < gap_before_s(count))
}

/// Estimates the prefill chunk size: how many tokens of `long_request`'s prompt the engine computed between two
/// tokens of the `decoding` request. Returns `None` if decoding had not started when the prefill did.
pub(super) fn chunk_tokens(
    decoding: &Timeline,
    long_request: &Timeline,
    prompt_tokens: f64,
    prefill: &Prefill,
    request_overhead_s: f64,
) -> Option<f64> {
    let start_s = long_request.sent_s + request_overhead_s;
    let prefill_s = long_request.first_token_s() - start_s;
    if decoding.first_token_s() > start_s || prefill_s <= 0.0 {
        return None;
    }

    // Convert each token's arrival time to a position in the prompt, using the fitted prefill curve. This prefill can
    // be slower than the curve predicts, so rescale the times to make the totals agree.
    let scale = prefill.compute_s(prompt_tokens) / prefill_s;
    let mut positions = vec![0.0];
    for output in decoding.outputs_between(start_s, long_request.first_token_s()) {
        positions.push(prefill.tokens_in((output.at_s - start_s) * scale));
    }
    positions.push(prompt_tokens);

    // Weighting the median by size discounts the short steps before the prompt arrived, and the partial last chunk.
    let mut chunks: Vec<f64> = positions.windows(2).map(|pair| pair[1] - pair[0]).collect();
    chunks.sort_by(f64::total_cmp);
    let median_chunk = size_weighted_median(&chunks, prompt_tokens)?;

    // When there are many chunks, each is brief, and only their mean averages out the timer resolution.
    chunks.retain(|tokens| (tokens / median_chunk - 1.0).abs() < FULL_CHUNK_TOLERANCE);
    if chunks.len() >= CHUNKS_FOR_MEAN {
        Some(chunks.iter().sum::<f64>() / chunks.len() as f64)
    } else {
        Some(median_chunk)
    }
}

/// Returns the size at which the running sum of `sorted_sizes` reaches half of `total`.
fn size_weighted_median(sorted_sizes: &[f64], total: f64) -> Option<f64> {
    let mut sum = 0.0;
    for &size in sorted_sizes {
        sum += size;
        if sum >= total / 2.0 {
            return Some(size);
        }
    }
    None
}
