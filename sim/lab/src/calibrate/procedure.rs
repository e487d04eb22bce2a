//! [`Procedure`]: the experiments of a calibration, sized to the speed and the limits of the engine.
//!
//! Each experiment has a share of the time. It repeats its measurements in rounds and takes medians, so that a
//! disturbance does not hit all repetitions of one measurement.

use covey_sim::kernel::Random;

use super::calibration::{Calibration, Limit};
use super::description::Description;
use super::fit::{Decode, Prefill, Sample, median};
use super::target::{Request, Target, random_tokens};
use super::timeline;

/// Length of a prompt whose cost does not matter.
const SHORT_TOKENS: u32 = 4;
/// Length of the responses whose steps are measured.
const OUTPUT_TOKENS: u32 = 48;
/// Most tokens of a request that only occupies a slot.
const SLOT_TOKENS: u32 = 256;
const PROMPT_TOKENS_MAX: u32 = 65_536;
const ROUNDS: usize = 5;

/// A calibration that has not run yet.
pub(crate) struct Procedure<'a, T> {
    pub(crate) target: T,
    pub(crate) description: &'a Description,
    /// Its seed must differ from that of earlier calibrations, whose prompts are still cached.
    pub(crate) random: Random,
    /// The time to plan for. A slow engine needs more, because each experiment has a least size.
    pub(crate) duration_s: f64,
    pub(crate) progress: &'a dyn Fn(&str),
}

impl<T: Target> Procedure<'_, T> {
    /// Runs all experiments.
    pub(crate) async fn run(&mut self) -> Result<Calibration, String> {
        (self.progress)("1/5 warming up");
        // The first requests of an engine can compile kernels.
        let first = self.request(64, 4);
        self.target.run(&[first]).await?;
        let short = self.request(SHORT_TOKENS, OUTPUT_TOKENS);
        let step = self.step(&[short]).await?.ok_or(
            "the response came in fewer than 3 parts: the engine must stream tokens and support `ignore_eos`",
        )?;
        (self.progress)("2/5 measuring prompts of growing length");
        let shortest_s = self.ttft_s(SHORT_TOKENS).await?;
        let prefill = Prefill::fit(&self.prompts().await?, step.seconds, shortest_s);
        (self.progress)("3/5 counting the requests that run together");
        let slots = match self.description.slots {
            Some(slots) => Limit::Found(slots),
            None => self.slots().await,
        };
        (self.progress)("4/5 measuring decoding in growing batches");
        let decode = Decode::fit(&self.batches(&prefill, slots, step).await?);
        (self.progress)("5/5 measuring how a long prompt delays decoding");
        let chunk_tokens = match slots {
            Limit::Found(1) | Limit::AtLeast(1) => Limit::AtLeast(1),
            Limit::Found(_) | Limit::AtLeast(_) => {
                self.chunk_tokens(&prefill, decode.step_s).await?
            }
        };
        Ok(Calibration {
            prefill,
            decode,
            slots,
            chunk_tokens,
        })
    }

    /// Returns the times to first token of uncached prompts.
    async fn prompts(&mut self) -> Result<Vec<Sample>, String> {
        let (mut budget, mut series) = (self.budget(0.4), Vec::new());
        let longest = self.prompt_tokens_max();
        for tokens in (0..12)
            .rev()
            .map(|halved| longest >> halved)
            .filter(|it| *it >= 32)
        {
            let seconds = self.ttft_s(tokens).await?;
            series.push((tokens, vec![seconds]));
            // The next prompt takes about three times as long, and three rounds should fit.
            if series.len() >= 3 && seconds > 0.03 * self.duration_s {
                break;
            }
        }
        while budget.allows_round(self.target.now_s()) {
            for (tokens, times_s) in &mut series {
                times_s.push(self.ttft_s(*tokens).await?);
            }
        }
        let sample = |(tokens, times_s)| {
            Some(Sample {
                tokens: f64::from(tokens),
                seconds: median(times_s)?,
            })
        };
        Ok(series.into_iter().filter_map(sample).collect())
    }

    /// Sends more and more short requests, until some wait for the end of others.
    async fn slots(&mut self) -> Limit {
        let (budget, mut most) = (self.budget(0.1), 1);
        // Each count is above a usual limit. The last one stays below the usual limit of 1,024 open files.
        for count in [5, 20, 80, 320] {
            // A full cache must not look like a limit of slots.
            let count = count.min(self.cache_tokens() / SLOT_TOKENS);
            if count <= most || self.target.now_s() > budget.end_s {
                break;
            }
            let Some(running) = self.running(count).await else {
                break;
            };
            // Slow connections can look like a limit, but not twice like the same one.
            if running < count && self.running(running + 1).await == Some(running) {
                return Limit::Found(running);
            }
            most = most.max(running);
        }
        Limit::AtLeast(most)
    }

    async fn running(&mut self, count: u32) -> Option<u32> {
        // Many connections take longer to open, and no response may end before that.
        let output_tokens = (2 * OUTPUT_TOKENS + count / 2).min(SLOT_TOKENS - SHORT_TOKENS);
        let batch: Vec<_> = (0..count)
            .map(|_| self.request(SHORT_TOKENS, output_tokens))
            .collect();
        match self.target.run(&batch).await {
            Ok(timelines) => timeline::running(&timelines),
            // An engine may reject requests that it cannot start. The other experiments are still possible.
            Err(why) => {
                (self.progress)(&format!("warning: {count} requests together failed: {why}"));
                None
            }
        }
    }

    /// Returns the steps of one short request, and of batches of long ones. `short` is a first such step.
    ///
    /// The prompts share no prefix, because an engine may read a shared one only once. They have a usual length,
    /// because the model counts the cost of each request as a part of the cost of its context.
    async fn batches(
        &mut self,
        prefill: &Prefill,
        slots: Limit,
        short: Sample,
    ) -> Result<Vec<Sample>, String> {
        let (Limit::Found(count) | Limit::AtLeast(count)) = slots;
        let count = count.min(32).min(self.cache_tokens() / 512).max(1);
        let affordable = prefill.tokens_in(0.12 * self.duration_s / f64::from(count)) as u32;
        let fitting = self.cache_tokens() / 4 * 3 / count - OUTPUT_TOKENS;
        let tokens = affordable
            .clamp(32, 131_072 / count)
            .min(fitting)
            .min(self.prompt_tokens_max());
        let long: Vec<_> = (0..count)
            .map(|_| self.request(tokens, OUTPUT_TOKENS))
            .collect();
        // With cached prompts, all requests of a batch start to decode at about the same time.
        for request in &long {
            self.target
                .run(&[Request::new(request.prompt.clone(), 1)])
                .await?;
        }
        let single = [self.request(SHORT_TOKENS, OUTPUT_TOKENS)];
        let mut series = vec![(&single[..], vec![short])];
        let mut sizes = [8, 4, 2, 1].map(|part| long.len().div_ceil(part)).to_vec();
        sizes.dedup();
        series.extend(sizes.iter().map(|size| (&long[..*size], Vec::new())));
        let mut budget = self.budget(0.23);
        loop {
            for (batch, steps) in &mut series {
                steps.extend(self.step(batch).await?);
            }
            if !budget.allows_round(self.target.now_s()) {
                break;
            }
        }
        let sample = |steps: &[Sample]| {
            let seconds = median(steps.iter().map(|it| it.seconds).collect())?;
            Some(Sample {
                seconds,
                ..steps[0]
            })
        };
        Ok(series
            .iter()
            .filter_map(|(_, steps)| sample(steps))
            .collect())
    }

    /// Sends a long prompt while a request decodes. That request gets one token for each chunk of the prompt.
    async fn chunk_tokens(&mut self, prefill: &Prefill, step_s: f64) -> Result<Limit, String> {
        let output_tokens = self.prompt_tokens_max().min(4_096) / 2;
        // The decoding request must outlast the prefill.
        let tokens = prefill
            .tokens_in((0.04 * self.duration_s).min(0.8 * f64::from(output_tokens) * step_s));
        let tokens = tokens.min(prefill.quality.tokens_max).max(32.0).floor();
        let (mut budget, mut chunks) = (self.budget(0.15), Vec::new());
        loop {
            let decoding = Request {
                is_background: true,
                ..self.request(SHORT_TOKENS, output_tokens)
            };
            let long = Request {
                delay_s: 2.0 * prefill.overhead_s + 10.0 * step_s,
                ..self.request(tokens as u32, 1)
            };
            let both = self.target.run(&[decoding, long]).await?;
            // If the decoding request has ended, the prompt may have waited for it.
            if both[0]
                .outputs
                .last()
                .is_some_and(|it| it.tokens < output_tokens)
            {
                chunks.extend(timeline::chunk_tokens(&both[0], &both[1], tokens, prefill));
            }
            if !budget.allows_round(self.target.now_s()) {
                break;
            }
        }
        Ok(match median(chunks) {
            Some(chunk) if chunk < 0.75 * tokens => Limit::Found(chunk.round() as u32),
            chunk => Limit::AtLeast(chunk.unwrap_or(1.0) as u32),
        })
    }

    async fn ttft_s(&mut self, tokens: u32) -> Result<f64, String> {
        let request = self.request(tokens, 1);
        let timelines = self.target.run(&[request]).await;
        let advice = "if it is too long, set --context-tokens";
        Ok(timelines
            .map_err(|why| format!("a prompt of {tokens} tokens failed ({advice}): {why}"))?[0]
            .ttft_s())
    }

    async fn step(&mut self, batch: &[Request]) -> Result<Option<Sample>, String> {
        let timelines = self.target.run(batch).await?;
        Ok(timeline::decode_step(
            &timelines,
            batch[0].prompt.len() as u32,
        ))
    }

    fn request(&mut self, prompt_tokens: u32, output_tokens: u32) -> Request {
        Request::new(
            random_tokens(&mut self.random, prompt_tokens),
            output_tokens,
        )
    }

    /// Returns the size of the cache. One of unknown size holds at least one context.
    fn cache_tokens(&self) -> u32 {
        self.description
            .cache_tokens
            .unwrap_or(self.description.context_tokens)
    }

    /// Returns the longest prompt that leaves room for its response and for a second request.
    fn prompt_tokens_max(&self) -> u32 {
        let in_context = self.description.context_tokens - 2 * OUTPUT_TOKENS;
        in_context
            .min(self.cache_tokens() / 8 * 5)
            .min(PROMPT_TOKENS_MAX)
    }

    fn budget(&self, share: f64) -> Budget {
        let now_s = self.target.now_s();
        Budget {
            end_s: now_s + share * self.duration_s,
            round_start_s: now_s,
            rounds: 0,
        }
    }
}

/// The time of one experiment.
struct Budget {
    end_s: f64,
    round_start_s: f64,
    rounds: usize,
}

impl Budget {
    /// Ends a round. Returns whether another one is wanted and fits.
    fn allows_round(&mut self, now_s: f64) -> bool {
        let round_s = now_s - std::mem::replace(&mut self.round_start_s, now_s);
        self.rounds += 1;
        self.rounds < ROUNDS && now_s + round_s <= self.end_s
    }
}
