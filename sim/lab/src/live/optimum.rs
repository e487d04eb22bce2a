//! The optimum: the cached share if one cache, as large as those of all engines together, received all requests.
//!
//! It is computed from the requests in the order in which a run has sent them, with the blocks of the engine model.

use super::client::{Chat, Form};
use super::load::Load;
use super::report::{Run, percent};
use super::{MODEL, Options};
use covey_engine::BLOCK_TOKENS;
use covey_sim::compare::PrefixLru;
use covey_worker::http::chat_job;

/// The mesh must reach this share of the optimum.
const REACHED_MIN: f64 = 0.9;

/// Appends the optimum to the runs. Adds a problem to the run with the mesh if its share is far lower.
///
/// # Errors
/// If the engine model rejects a request.
pub(super) fn add(runs: &mut Vec<Run>, load: &Load, options: &Options) -> Result<(), String> {
    let Some(first) = runs.first() else {
        return Ok(());
    };
    let tokens = options.cache_tokens * options.workers as u64;
    let optimum = compute(load, &first.order, tokens)?;
    let followups = optimum.followup_cached_share;
    for run in runs
        .iter_mut()
        .filter(|run| run.name == "mesh" && run.recovery.is_none())
    {
        if let Some((share, best)) = run.followup_cached_share.zip(followups)
            && share < REACHED_MIN * best
        {
            run.problems.push(format!(
                "found only {} in caches; {} are possible",
                percent(share),
                percent(best)
            ));
        }
    }
    runs.push(optimum);
    Ok(())
}

fn compute(load: &Load, order: &[(usize, usize)], cache_tokens: u64) -> Result<Run, String> {
    let block = u64::from(BLOCK_TOKENS);
    let mut cache =
        PrefixLru::new(usize::try_from(cache_tokens / block).map_err(|why| why.to_string())?);
    // Prompt tokens and cached tokens: of first requests and of the others.
    let (mut prompts, mut cached) = ([0; 2], [0; 2]);
    for &(session, turn) in order {
        let session = &load.workload.sessions[session];
        let (messages, answer) = (session.messages(turn), &session.turns[turn].answer);
        let body = Chat {
            model: MODEL,
            messages: &messages,
            answer,
        }
        .body(Form::Streamed)?;
        let job = chat_job(body.to_string().as_bytes()).map_err(|error| error.to_string())?;
        let prompt = u64::from(job.prompt_tokens());
        // Half of the 128 bits are sufficient for the blocks of one run.
        let mut chain: Vec<u64> = job
            .chain(BLOCK_TOKENS)
            .iter()
            .map(|block| block.key.0 as u64)
            .collect();
        // Engines always compute the last token of a prompt, and never that of a response.
        let reusable = ((prompt - 1) / block) as usize;
        let kind = usize::from(turn > 0);
        prompts[kind] += prompt;
        cached[kind] += cache.depth(&chain).min(reusable) as u64 * block;
        chain.truncate(((prompt + u64::from(job.output_tokens()) - 1) / block) as usize);
        cache.touch(&chain);
    }
    let share = |cached: u64, prompts: u64| (prompts > 0).then(|| cached as f64 / prompts as f64);
    Ok(Run {
        name: "optimum".to_owned(),
        title: "best possible".to_owned(),
        cached_share: share(cached.iter().sum(), prompts.iter().sum()),
        followup_cached_share: share(cached[1], prompts[1]),
        ..Run::default()
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::load::Pace;
    use super::*;
    use covey_sim::workload::{Kind, Workload};

    fn followups(order: &[(usize, usize)], cache_tokens: u64) -> f64 {
        let workload = Workload::new(&Kind::CodingAgents.shape(), 3, 1);
        let load = Load {
            workload,
            pace: Pace::Closed {
                live: 1,
                ramp: Duration::ZERO,
            },
            form: Form::Streamed,
            seed: 1,
        };
        compute(&load, order, cache_tokens)
            .expect("valid requests")
            .followup_cached_share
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
