//! Computes the *optimum*: the hit rate of a single LRU prefix cache that is as large as all engine caches combined and
//! receives every request. This is the yardstick for routing methods.
//!
//! A *follow-up* is any request after the first one in its conversation.

use anyhow::Result;
use covey_engine::BLOCK_TOKENS;
use covey_simulator::baselines::PrefixLru;
use covey_worker::http::chat_job;

use crate::client::{Chat, RequestFormat};
use crate::load::Load;
use crate::report::{HitCounter, Run, percent};
use crate::{MODEL, Options};

/// Covey must reach at least this fraction of the optimal follow-up hit rate.
const FRACTION_OF_OPTIMUM_MIN: f64 = 0.9;

/// Appends the optimum to `runs`, based on the request order of the first run. Reports a problem in Covey's run if that
/// run had no fault and still fell far short of the optimum.
///
/// # Errors
/// If the engine model rejects a request.
pub fn add(runs: &mut Vec<Run>, load: &Load, options: &Options) -> Result<()> {
    let Some(first) = runs.first() else {
        return Ok(());
    };
    let tokens = options.cache_tokens * options.workers as u64;
    let optimum = compute(load, &first.request_order, tokens)?;

    for run in runs.iter_mut() {
        let had_fault = run.recovery.is_some();
        if run.name != "covey" || had_fault {
            continue;
        }

        if let Some(actual) = run.followup_cache_hit_rate
            && let Some(best) = optimum.followup_cache_hit_rate
            && actual < FRACTION_OF_OPTIMUM_MIN * best
        {
            run.problems.push(format!(
                "the follow-up cache hit rate is only {}, but {} is possible",
                percent(actual),
                percent(best)
            ));
        }
    }

    runs.push(optimum);
    Ok(())
}

/// Replays requests through one cache that holds `cache_tokens` tokens. `order` lists them as `(session, turn)`.
fn compute(load: &Load, order: &[(usize, usize)], cache_tokens: u64) -> Result<Run> {
    let block_tokens = u64::from(BLOCK_TOKENS);
    let mut cache = PrefixLru::new(usize::try_from(cache_tokens / block_tokens)?);
    let mut overall = HitCounter::default();
    let mut followups = HitCounter::default();

    for &(session, turn) in order {
        // Tokenize the request and its response as the simulated engine does.
        let session = &load.workload.sessions[session];
        let chat = Chat {
            model: MODEL,
            messages: &session.messages(turn),
            expected_response: &session.turns[turn].response,
        };
        let job = chat_job(chat.body(RequestFormat::Streamed)?.to_string().as_bytes())?;
        let prompt_tokens = u64::from(job.prompt_tokens());

        // Truncate the 128-bit block hashes. 64 bits are enough to tell one run's blocks apart.
        let mut block_hashes: Vec<u64> = job
            .chain(BLOCK_TOKENS)
            .iter()
            .map(|block| block.key.0 as u64)
            .collect();

        // Engines always recompute the last prompt token, so its block cannot be a hit.
        let reusable_blocks = ((prompt_tokens - 1) / block_tokens) as usize;
        let cached_tokens = cache.depth(&block_hashes).min(reusable_blocks) as u64 * block_tokens;
        overall.add(cached_tokens, prompt_tokens);
        if turn > 0 {
            followups.add(cached_tokens, prompt_tokens);
        }

        // The last output token is never fed back into the model, so it does not enter the cache.
        let stored_tokens = prompt_tokens + u64::from(job.output_tokens()) - 1;
        block_hashes.truncate((stored_tokens / block_tokens) as usize);
        cache.touch(&block_hashes);
    }

    Ok(Run {
        name: "optimum".to_owned(),
        title: "best possible".to_owned(),
        cache_hit_rate: overall.hit_rate(),
        followup_cache_hit_rate: followups.hit_rate(),
        ..Run::default()
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::load::Pacing;
    use super::*;
    use covey_simulator::workload::{Kind, Workload};

    fn followups(order: &[(usize, usize)], cache_tokens: u64) -> f64 {
        let workload = Workload::new(&Kind::CodingAgents.shape(), 3, 1);
        let load = Load {
            workload,
            pacing: Pacing::Closed {
                concurrency: 1,
                ramp: Duration::ZERO,
            },
            request_format: RequestFormat::Streamed,
            seed: 1,
        };
        compute(&load, order, cache_tokens)
            .expect("valid requests")
            .followup_cache_hit_rate
            .expect("a follow-up")
    }

    #[test]
    fn a_follow_up_finds_the_previous_request_and_its_response_while_they_fit() {
        let alone = followups(&[(0, 0), (0, 1)], 1 << 30);
        assert!((0.9..0.97).contains(&alone), "{alone}");
        let with_others = [(0, 0), (1, 0), (2, 0), (0, 1)];
        assert_eq!(followups(&with_others, 1 << 30), alone);
        // Only the prefix that all conversations share is left.
        let replaced = followups(&with_others, 16_000);
        assert!(replaced < alone / 2.0, "{replaced}");
    }
}
