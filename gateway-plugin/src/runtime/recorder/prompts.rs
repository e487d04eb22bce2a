//! Generates the test prompts for a recording. They are random token IDs, so they need no tokenizer and contain nothing
//! private.

use covey_router::mix;

/// The longest prompt. It spans several blocks of a hybrid model, and exceeds most sliding windows.
const PROMPT_TOKENS_MAX: u64 = 4_096;
/// These IDs exist in every vocabulary, and avoid special tokens such as image placeholders.
const TOKEN_IDS: std::ops::Range<u64> = 110..250;
const CONVERSATIONS: usize = 3;
const TURNS: usize = 6;
/// The part of the context window that is left free for the response.
const RESPONSE_TOKENS: u64 = 8;

/// Returns the prompts of several interleaved conversations with a shared prefix.
///
/// Each conversation ends by repeating its last prompt and then editing an earlier turn. The edit tests whether sliding
/// windows and recurrent states can resume from the middle of a prompt.
pub(super) fn conversations(seed: u64, context_tokens: Option<u64>) -> Vec<Vec<u32>> {
    let longest = context_tokens.map_or(PROMPT_TOKENS_MAX, |tokens| {
        tokens
            .saturating_sub(RESPONSE_TOKENS)
            .min(PROMPT_TOKENS_MAX)
    });
    // The shared prefix is two turns long. An odd length makes the turns end at different offsets within a block.
    let turn_tokens = (longest as usize / (TURNS + 2)).saturating_sub(1) | 1;
    let mut tokens = (0..).map(|index| random_token(seed.wrapping_add(index)));
    let mut turn = || -> Vec<u32> { tokens.by_ref().take(turn_tokens).collect() };

    let mut histories = vec![[turn(), turn()].concat(); CONVERSATIONS];
    let mut prompts = Vec::new();
    for _ in 0..TURNS {
        for history in &mut histories {
            history.extend(turn());
            prompts.push(history.clone());
        }
    }

    for (index, history) in histories.into_iter().enumerate() {
        // Branch off in the middle of a turn, one turn later for each conversation.
        let kept_tokens = (3 + index) * turn_tokens + turn_tokens / 2;
        let edited = [&history[..kept_tokens], &turn()].concat();
        prompts.extend([history, edited]);
    }
    prompts
}

fn random_token(seed: u64) -> u32 {
    (TOKEN_IDS.start + mix(seed) % (TOKEN_IDS.end - TOKEN_IDS.start)) as u32
}
