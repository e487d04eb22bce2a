//! [`Timeline`]: the arrival times of a response, and the properties of an engine that they show.

use super::fit::{Prefill, Sample, median};

/// A streamed response. Times count from the start of its run.
#[derive(Clone, Debug, Default)]
pub struct Timeline {
    /// Time at which the request was sent.
    pub sent_s: f64,
    /// Only a background request can have none.
    pub outputs: Vec<Output>,
    /// Prompt tokens that were in the cache; 0 if the engine does not report them.
    pub cached_tokens: u64,
}

/// An event of a stream with at least one new token.
#[derive(Clone, Copy, Debug)]
pub struct Output {
    /// Time of its arrival.
    pub at_s: f64,
    /// Tokens of the response so far.
    pub tokens: u32,
}

impl Timeline {
    /// Returns the time of the first token.
    #[must_use]
    pub fn first_s(&self) -> f64 {
        self.outputs.first().map_or(f64::INFINITY, |it| it.at_s)
    }

    /// Returns the time of the last token.
    #[must_use]
    pub fn last_s(&self) -> f64 {
        self.outputs.last().map_or(f64::INFINITY, |it| it.at_s)
    }

    /// Returns the time to first token.
    #[must_use]
    pub fn ttft_s(&self) -> f64 {
        self.first_s() - self.sent_s
    }

    fn between(&self, from_s: f64, to_s: f64) -> Vec<Output> {
        let outputs = self.outputs.iter().copied();
        outputs
            .filter(|it| (from_s..=to_s).contains(&it.at_s))
            .collect()
    }
}

/// Returns the sum of the contexts and the time per token while all requests decode; `None` if they hardly overlap.
pub(super) fn decode_step(batch: &[Timeline], prompt_tokens: u32) -> Option<Sample> {
    let from_s = batch.iter().map(Timeline::first_s).reduce(f64::max)?;
    let to_s = batch.iter().map(Timeline::last_s).reduce(f64::min)?;
    let (mut tokens, mut steps_s) = (0.0, Vec::new());
    for timeline in batch {
        let outputs = timeline.between(from_s, to_s);
        // A span of several steps evens out the resolution of timers. Most spans still miss a single stall.
        let span = Some(outputs.len() / 3).filter(|span| *span > 0)?;
        tokens += f64::from(prompt_tokens + outputs[outputs.len() / 2].tokens);
        let pairs = outputs.iter().zip(&outputs[span..]);
        steps_s.extend(
            pairs.map(|(from, to)| (to.at_s - from.at_s) / f64::from(to.tokens - from.tokens)),
        );
    }
    Some(Sample {
        tokens,
        seconds: median(steps_s)?,
    })
}

/// Returns how many of these equal requests ran together; `None` if they were still starting when the first one ended.
pub(super) fn running(batch: &[Timeline]) -> Option<u32> {
    let earliest = batch
        .iter()
        .min_by(|a, b| a.last_s().total_cmp(&b.last_s()))?;
    let started = |percent: usize| {
        let at_s = earliest.outputs[earliest.outputs.len() * percent / 100].at_s;
        batch.iter().filter(|it| it.first_s() <= at_s).count()
    };
    // The last tokens do not count, because the first token of a successor can overtake them.
    let count = started(85);
    let mut starts_s: Vec<f64> = batch.iter().map(Timeline::first_s).collect();
    starts_s.sort_by(f64::total_cmp);
    let gap_s = |nth: usize| starts_s[nth] - starts_s[nth - 1];
    // If this process reads too slowly, two waves of requests seem to overlap. The gap between them remains.
    let is_one_wave = || (1..count).all(|nth| 2.0 * gap_s(nth) < gap_s(count));
    (count == batch.len() || (count == started(60) && is_one_wave())).then_some(count as u32)
}

/// Returns the tokens of a `long` prompt that the engine computed between two tokens of a `decoding` request.
pub(super) fn chunk_tokens(
    decoding: &Timeline,
    long: &Timeline,
    prompt_tokens: f64,
    prefill: &Prefill,
) -> Option<f64> {
    if decoding.first_s() > long.sent_s {
        return None;
    }
    // This prefill can be slower than the fitted ones, so only the shape of their curve is used.
    let scale = prefill.compute_s(prompt_tokens) / long.ttft_s();
    let outputs = decoding.between(long.sent_s, long.first_s());
    let inner = outputs
        .iter()
        .map(|it| prefill.tokens_in((it.at_s - long.sent_s) * scale));
    let positions: Vec<f64> = [0.0]
        .into_iter()
        .chain(inner)
        .chain([prompt_tokens])
        .collect();
    let mut chunks: Vec<f64> = positions.windows(2).map(|it| it[1] - it[0]).collect();
    chunks.sort_by(f64::total_cmp);
    // A median by tokens ignores the short steps before the prompt arrived, and the last chunk.
    let mut sum = 0.0;
    let typical = *chunks.iter().find(|tokens| {
        sum += **tokens;
        sum >= prompt_tokens / 2.0
    })?;
    // Many chunks are short, and only their mean evens out the resolution of timers.
    chunks.retain(|tokens| (tokens / typical - 1.0).abs() < 0.4);
    let mean = chunks.iter().sum::<f64>() / chunks.len() as f64;
    Some(if chunks.len() >= 8 { mean } else { typical })
}
