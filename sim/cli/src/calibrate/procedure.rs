//! The experiments that calibrate the simulator against an inference engine. They measure:
//!
//! - prefill: the time to first token (TTFT) as a function of prompt length;
//! - *slots*: how many requests the engine runs concurrently;
//! - decode: the duration of a *step*, which generates one token per request, as a function of batch size and
//!   total context length;
//! - the chunk size of chunked prefill: how many prompt tokens the engine computes per step.
//!
//! Each experiment gets a fraction of the time budget, and scales its requests to the engine's speed and limits.
//! Timings are medians over several rounds. Each round covers all sizes, so a brief disturbance cannot spoil every
//! repetition of one size.

use anyhow::{Context as _, Result};
use covey_simulator::kernel::Random;

use super::calibration::{Calibration, Limit};
use super::decode::{Decode, StepSample};
use super::description::Description;
use super::fit::{Prefill, Sample, median};
use super::prefill_steps::PrefillSteps;
use super::target::{Request, Target, random_tokens};
use super::timeline;

/// The length of a prompt whose prefill time is negligible.
const SHORT_PROMPT_TOKENS: u32 = 4;
/// The shortest prompt used to measure the effect of prompt length.
const PROMPT_TOKENS_MIN: u32 = 32;
/// The longest prompt in any experiment.
const PROMPT_TOKENS_MAX: u32 = 65_536;
/// The response length used to measure decode steps.
const OUTPUT_TOKENS: u32 = 48;
/// The maximum total length of a request whose only purpose is to occupy a slot.
const SLOT_TOKENS: u32 = 256;
/// The request counts used to find the slot limit. Each is just above a common limit, and the largest stays below the
/// usual limit of 1,024 open files.
const CONCURRENCY_LEVELS: [u32; 4] = [5, 20, 80, 320];
/// The maximum number of requests in a decode batch with short prompts.
const SHORT_BATCH_SIZE_MAX: u32 = 256;
/// The chunk size that scenarios use if it could not be measured.
const CHUNK_TOKENS_DEFAULT: u32 = 8_192;
/// A measured chunk size within this fraction of a power of two is rounded to it.
const POWER_OF_TWO_TOLERANCE: f64 = 0.07;
/// The maximum number of requests in a decode batch with long prompts.
const BATCH_SIZE_MAX: u32 = 32;
/// The maximum number of prompt tokens in a decode batch.
const BATCH_TOKENS_MAX: u32 = 131_072;
/// A decode batch has at most one request for this many tokens of KV cache.
const CACHE_TOKENS_PER_REQUEST: u32 = 512;
/// The maximum number of rounds per experiment.
const ROUNDS_MAX: usize = 5;

// The fraction of the total time that each phase may use.
const PREFILL_BUDGET: f64 = 0.32;
const SLOTS_BUDGET: f64 = 0.1;
const CACHE_WARMING_BUDGET: f64 = 0.12;
const BATCH_SIZE_BUDGET: f64 = 0.18;
const CONTEXT_BUDGET: f64 = 0.15;
const CHUNK_BUDGET: f64 = 0.13;

/// Everything needed to run a calibration.
pub(crate) struct Procedure<'a, T> {
    pub(crate) target: T,
    pub(crate) description: &'a Description,
    /// Generates the prompts. Each calibration needs a fresh seed, because earlier prompts may still be cached.
    pub(crate) random: Random,
    /// The total time budget. A slow engine can exceed it, because each experiment has a minimum size.
    pub(crate) duration_s: f64,
    /// Receives progress messages and warnings.
    pub(crate) progress: &'a dyn Fn(&str),
}

impl<T: Target> Procedure<'_, T> {
    /// Runs all experiments. The results of earlier ones determine the request sizes in later ones.
    pub(crate) async fn run(&mut self) -> Result<Calibration> {
        (self.progress)("1/5 warming up");
        // The first request is not timed, because it may trigger kernel compilation.
        let warmup = self.request(64, 4);
        self.target.run(&[warmup]).await?;

        let short_request = self.request(SHORT_PROMPT_TOKENS, OUTPUT_TOKENS);
        let base_step = self.measure_step(&[short_request]).await?.context(
            "the response arrived in fewer than 3 chunks: the engine must stream tokens and support `ignore_eos`",
        )?;

        (self.progress)("2/5 measuring prefill with increasing prompt lengths");
        let base_ttft_s = self.measure_base_ttft_s().await?;
        let prefill_samples = self.measure_prefill().await?;
        let prefill = Prefill::fit(&prefill_samples, base_step.seconds, base_ttft_s);

        (self.progress)("3/5 finding the concurrency limit");
        let slots = match self.description.slots {
            Some(slots) => Limit::Found(slots),
            None => self.measure_slots().await,
        };
        let (Limit::Found(usable_slots) | Limit::AtLeast(usable_slots)) = slots;

        (self.progress)("4/5 measuring decoding with increasing batch sizes");
        let mut steps = self.measure_batch_sizes(usable_slots).await?;
        if steps.is_empty() {
            steps.push(base_step);
        }
        let batch = self.prepare_decode_batch(&prefill, usable_slots).await?;
        steps.extend(self.measure_long_contexts(&batch).await?);
        let decode = Decode::fit(&steps);

        // A short prompt needs a single step, so the rest of its TTFT is overhead.
        let first_step_s = decode.fixed_s + decode.expert_s(SHORT_PROMPT_TOKENS.into());
        let request_overhead_s = (base_ttft_s - first_step_s).max(0.0);

        (self.progress)("5/5 measuring how a long prompt delays decoding");
        let chunk_tokens = if usable_slots == 1 {
            // The experiment needs two concurrent requests.
            Limit::AtLeast(1)
        } else {
            self.measure_chunk_tokens(&prefill, decode.step_s(1, 0.0), request_overhead_s)
                .await?
        };

        let prefill_steps = PrefillSteps {
            decode: &decode,
            request_overhead_s,
            chunk_tokens: match chunk_tokens {
                Limit::Found(tokens) => tokens,
                Limit::AtLeast(tokens) => tokens.max(CHUNK_TOKENS_DEFAULT),
            },
        };
        Ok(Calibration {
            request_overhead_s,
            prefill: prefill_steps.fit(&prefill_samples, &prefill),
            decode,
            slots,
            chunk_tokens,
        })
    }

    /// Returns the median TTFT of a prompt whose compute time is negligible.
    async fn measure_base_ttft_s(&mut self) -> Result<f64> {
        let mut times_s = Vec::new();
        for _ in 0..ROUNDS_MAX {
            times_s.push(self.measure_ttft_s(SHORT_PROMPT_TOKENS).await?);
        }
        Ok(median(times_s).unwrap_or_default())
    }

    /// Returns the median TTFT of uncached prompts, in ascending order of length.
    async fn measure_prefill(&mut self) -> Result<Vec<Sample>> {
        let mut budget = self.budget(PREFILL_BUDGET);
        let longest = self.prompt_tokens_max();

        // The first round chooses the lengths, doubling them until prompts become too slow.
        let mut times_by_length = Vec::new();
        for halvings in (0..u32::BITS).rev() {
            let tokens = longest >> halvings;
            if tokens < PROMPT_TOKENS_MIN {
                continue;
            }
            let seconds = self.measure_ttft_s(tokens).await?;
            times_by_length.push((tokens, vec![seconds]));

            // The next prompt would take about three times as long, and three rounds should fit in the budget.
            if times_by_length.len() >= 3 && seconds > 0.03 * self.duration_s {
                break;
            }
        }

        while budget.try_next_round(self.target.now_s()) {
            for (tokens, times_s) in &mut times_by_length {
                times_s.push(self.measure_ttft_s(*tokens).await?);
            }
        }

        let mut samples = Vec::new();
        for (tokens, times_s) in times_by_length {
            if let Some(seconds) = median(times_s) {
                samples.push(Sample {
                    tokens: f64::from(tokens),
                    seconds,
                });
            }
        }
        Ok(samples)
    }

    /// Finds the slot limit by sending ever larger batches of short requests until the engine queues some of them.
    async fn measure_slots(&mut self) -> Limit {
        let budget = self.budget(SLOTS_BUDGET);
        let mut highest_seen = 1;

        for level in CONCURRENCY_LEVELS {
            // The batch must fit in the KV cache, or a full cache would be mistaken for the slot limit.
            let sent = level.min(self.cache_tokens() / SLOT_TOKENS);
            if sent <= highest_seen || self.target.now_s() > budget.end_s {
                break;
            }
            let Some(running) = self.measure_concurrency(sent).await else {
                break;
            };

            // Slow connections can also delay requests, so confirm an apparent limit with a second batch.
            if running < sent && self.measure_concurrency(running + 1).await == Some(running) {
                return Limit::Found(running);
            }
            highest_seen = highest_seen.max(running);
        }
        Limit::AtLeast(highest_seen)
    }

    /// Sends `count` requests and returns how many ran concurrently, or `None` if the measurement was inconclusive.
    async fn measure_concurrency(&mut self, count: u32) -> Option<u32> {
        // Larger batches need longer responses, so that none finishes before all connections are open.
        let output_tokens = (2 * OUTPUT_TOKENS + count / 2).min(SLOT_TOKENS - SHORT_PROMPT_TOKENS);
        let batch: Vec<_> = (0..count)
            .map(|_| self.request(SHORT_PROMPT_TOKENS, output_tokens))
            .collect();

        match self.target.run(&batch).await {
            Ok(timelines) => timeline::concurrency(&timelines),
            // Some engines reject excess requests instead of queueing them. The other experiments can still run.
            Err(error) => {
                (self.progress)(&format!(
                    "warning: {count} concurrent requests failed: {error:#}"
                ));
                None
            }
        }
    }

    /// Builds the largest batch for the decode experiment, and loads its prompts into the engine's cache so that all
    /// requests will start decoding at about the same time.
    ///
    /// The prompts have no common prefix, because an engine may read a shared prefix only once per step.
    async fn prepare_decode_batch(
        &mut self,
        prefill: &Prefill,
        slots: u32,
    ) -> Result<Vec<Request>> {
        let batch_size = slots
            .min(BATCH_SIZE_MAX)
            .min(self.cache_tokens() / CACHE_TOKENS_PER_REQUEST)
            .max(1);

        // The batch must be prefilled within the time budget, and fit in three quarters of the cache.
        let prefill_s = CACHE_WARMING_BUDGET * self.duration_s / f64::from(batch_size);
        let tokens_by_time = prefill.tokens_in(prefill_s) as u32;
        let tokens_by_cache = self.cache_tokens() / 4 * 3 / batch_size - OUTPUT_TOKENS;
        let prompt_tokens = tokens_by_time
            .clamp(PROMPT_TOKENS_MIN, BATCH_TOKENS_MAX / batch_size)
            .min(tokens_by_cache)
            .min(self.prompt_tokens_max());

        let batch: Vec<_> = (0..batch_size)
            .map(|_| self.request(prompt_tokens, OUTPUT_TOKENS))
            .collect();
        for request in &batch {
            let prefill_only = Request::new(request.prompt.clone(), 1);
            self.target.run(&[prefill_only]).await?;
        }
        Ok(batch)
    }

    /// Returns the median step times for 1, 2, 4 and more requests. The prompts are short, which separates the costs
    /// of requests and experts from the cost of reading contexts.
    async fn measure_batch_sizes(&mut self, slots: u32) -> Result<Vec<StepSample>> {
        let mut budget = self.budget(BATCH_SIZE_BUDGET);
        let largest = slots
            .min(self.cache_tokens() / SLOT_TOKENS)
            .clamp(1, SHORT_BATCH_SIZE_MAX);

        let mut steps = Vec::new();
        loop {
            for doublings in 0..=largest.next_power_of_two().ilog2() {
                let size = largest.min(1 << doublings);

                // Larger batches take longer to start, so they need longer responses to overlap.
                let output_tokens = OUTPUT_TOKENS.max(size / 3);
                let batch: Vec<_> = (0..size)
                    .map(|_| self.request(SHORT_PROMPT_TOKENS, output_tokens))
                    .collect();
                steps.extend(self.measure_step(&batch).await?);

                if self.target.now_s() > budget.end_s {
                    break;
                }
            }
            if !budget.try_next_round(self.target.now_s()) {
                return Ok(median_per_batch_size(steps));
            }
        }
    }

    /// Returns the median step times for a quarter, half and all of `full_batch`.
    async fn measure_long_contexts(&mut self, full_batch: &[Request]) -> Result<Vec<StepSample>> {
        let mut budget = self.budget(CONTEXT_BUDGET);
        let mut sizes = [4, 2, 1]
            .map(|divisor| full_batch.len().div_ceil(divisor))
            .to_vec();
        sizes.dedup();

        let mut steps = Vec::new();
        loop {
            for &size in &sizes {
                steps.extend(self.measure_step(&full_batch[..size]).await?);
            }
            if !budget.try_next_round(self.target.now_s()) {
                return Ok(median_per_batch_size(steps));
            }
        }
    }

    /// Finds the prefill chunk size by sending a long prompt while another request is decoding. The decoding request
    /// receives one token per chunk, so the gaps between its tokens reveal the chunk size.
    async fn measure_chunk_tokens(
        &mut self,
        prefill: &Prefill,
        step_s: f64,
        request_overhead_s: f64,
    ) -> Result<Limit> {
        // The prefill must be short enough to allow several rounds, and must end before the decoding request does.
        // The prompt also stays within the range of lengths for which the prefill curve was fitted.
        let output_tokens = self.prompt_tokens_max().min(4_096) / 2;
        let prefill_s = (0.04 * self.duration_s).min(0.8 * f64::from(output_tokens) * step_s);
        let prompt_tokens = prefill
            .tokens_in(prefill_s)
            .min(prefill.tokens_max)
            .max(f64::from(PROMPT_TOKENS_MIN))
            .floor();

        let mut budget = self.budget(CHUNK_BUDGET);
        let mut estimates = Vec::new();
        loop {
            let decoding_request = Request {
                is_background: true,
                ..self.request(SHORT_PROMPT_TOKENS, output_tokens)
            };
            let long_request = Request {
                // Give the other request time to start decoding.
                delay_s: 2.0 * request_overhead_s + 10.0 * step_s,
                ..self.request(prompt_tokens as u32, 1)
            };
            let timelines = self.target.run(&[decoding_request, long_request]).await?;
            let decoding = &timelines[0];
            let long_timeline = &timelines[1];

            // Discard the round if the decoding request finished, since the prompt may have been queued behind it.
            let is_still_decoding = decoding
                .outputs
                .last()
                .is_some_and(|output| output.tokens < output_tokens);
            if is_still_decoding {
                estimates.extend(timeline::chunk_tokens(
                    decoding,
                    long_timeline,
                    prompt_tokens,
                    prefill,
                    request_overhead_s,
                ));
            }
            if !budget.try_next_round(self.target.now_s()) {
                break;
            }
        }

        Ok(match median(estimates) {
            Some(chunk) if chunk < 0.75 * prompt_tokens => {
                // The engine model prefills one chunk per step, so smaller chunks could not reach the measured rate.
                let tokens_per_step = (step_s / prefill.per_token_s).max(1.0);
                Limit::Found(round_chunk_tokens(chunk).max(tokens_per_step).round() as u32)
            }
            // Most of the prompt fit in one chunk, so the real limit may be higher.
            Some(chunk) => Limit::AtLeast(chunk as u32),
            None => Limit::AtLeast(1),
        })
    }

    /// Returns the TTFT of one uncached prompt.
    async fn measure_ttft_s(&mut self, tokens: u32) -> Result<f64> {
        let request = self.request(tokens, 1);
        let timelines = self.target.run(&[request]).await.with_context(|| {
            format!("a prompt of {tokens} tokens failed (if it is too long, set --context-tokens)")
        })?;
        Ok(timelines[0].ttft_s())
    }

    /// Returns the step time for a batch of equally long requests, or `None` if they barely overlapped.
    async fn measure_step(&mut self, batch: &[Request]) -> Result<Option<StepSample>> {
        let timelines = self.target.run(batch).await?;
        let prompt_tokens = batch[0].prompt.len() as u32;
        Ok(timeline::decode_step(&timelines, prompt_tokens))
    }

    /// Creates a request with a new random prompt.
    fn request(&mut self, prompt_tokens: u32, output_tokens: u32) -> Request {
        let prompt = random_tokens(&mut self.random, prompt_tokens);
        Request::new(prompt, output_tokens)
    }

    /// Returns the KV cache size. If the engine does not report it, the context length is a safe lower bound.
    fn cache_tokens(&self) -> u32 {
        self.description
            .cache_tokens
            .unwrap_or(self.description.context_tokens)
    }

    /// Returns the longest prompt that leaves room for its response and for a second request.
    fn prompt_tokens_max(&self) -> u32 {
        let by_context = self.description.context_tokens - 2 * OUTPUT_TOKENS;
        let by_cache = self.cache_tokens() / 8 * 5;
        by_context.min(by_cache).min(PROMPT_TOKENS_MAX)
    }

    /// Starts the clock for an experiment that may use this fraction of the total time.
    fn budget(&self, fraction: f64) -> Budget {
        let now_s = self.target.now_s();
        Budget {
            end_s: now_s + fraction * self.duration_s,
            round_start_s: now_s,
            completed_rounds: 0,
        }
    }
}

/// Keeps the sample with the [median] time for each batch size.
fn median_per_batch_size(mut steps: Vec<StepSample>) -> Vec<StepSample> {
    steps.sort_by(|left, right| left.seconds.total_cmp(&right.seconds));
    steps.sort_by_key(|step| step.requests);
    steps
        .chunk_by(|left, right| left.requests == right.requests)
        .map(|rounds| rounds[(rounds.len() - 1) / 2])
        .collect()
}

/// Converts a noisy chunk size measurement to the most likely engine setting, which is usually a power of two.
fn round_chunk_tokens(measured: f64) -> f64 {
    let power_of_two = measured.log2().round().exp2();
    let is_close = (power_of_two / measured - 1.0).abs() < POWER_OF_TWO_TOLERANCE;
    if is_close { power_of_two } else { measured }
}

/// The time budget for one experiment.
struct Budget {
    end_s: f64,
    round_start_s: f64,
    completed_rounds: usize,
}

impl Budget {
    /// Ends the current round, and returns whether another round of the same length is needed and would fit.
    fn try_next_round(&mut self, now_s: f64) -> bool {
        let round_s = now_s - self.round_start_s;
        self.round_start_s = now_s;
        self.completed_rounds += 1;

        self.completed_rounds < ROUNDS_MAX && now_s + round_s <= self.end_s
    }
}
