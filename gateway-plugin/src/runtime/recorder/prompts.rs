//! The prompts of a recording. They are random token IDs, so they need no tokenizer and contain nothing private.

use covey_router::mix;

/// Length of the longest prompt. Hybrid models have blocks of some hundred tokens, and most windows are shorter.
const PROMPT_TOKENS_MAX: u64 = 4_096;
/// Every vocabulary has these IDs. Special tokens, such as those of images, are below or above them.
const TOKEN_IDS: std::ops::Range<u64> = 110..250;
const CONVERSATIONS: usize = 3;
const TURNS: usize = 6;

/// Returns interleaved conversations with a shared prefix. Each ends with a repetition and with an edit of an earlier
/// turn, which sliding windows and recurrent states may not be able to continue.
pub(super) fn conversations(seed: u64, context_tokens: Option<u64>) -> Vec<Vec<u32>> {
    // Engines need room for the response.
    let longest = context_tokens.map_or(PROMPT_TOKENS_MAX, |tokens| {
        tokens.saturating_sub(8).min(PROMPT_TOKENS_MAX)
    });
    // The prefix has the length of two turns. An odd length makes the turns end at different positions within a block.
    let turn_tokens = (longest as usize / (TURNS + 2)).saturating_sub(1) | 1;
    let mut ids = (0..).map(|nth| mix(seed.wrapping_add(nth)));
    let mut turn = || -> Vec<u32> {
        let id = |random| (TOKEN_IDS.start + random % (TOKEN_IDS.end - TOKEN_IDS.start)) as u32;
        ids.by_ref().take(turn_tokens).map(id).collect()
    };
    let mut histories = vec![[turn(), turn()].concat(); CONVERSATIONS];
    let mut prompts = Vec::new();
    for _ in 0..TURNS {
        for history in &mut histories {
            history.extend(turn());
            prompts.push(history.clone());
        }
    }
    for (nth, history) in histories.into_iter().enumerate() {
        let edited = [
            &history[..(3 + nth) * turn_tokens + turn_tokens / 2],
            &turn(),
        ]
        .concat();
        prompts.extend([history, edited]);
    }
    prompts
}
