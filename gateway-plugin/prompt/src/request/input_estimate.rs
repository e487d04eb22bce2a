//! Estimates the input tokens of a request where the hashed prompt is missing or may be incomplete.
//!
//! The estimate is reserved against the tenant's quota. It is also the final charge if the engine reports no usage.

use covey_crdt::limits::BYTES_PER_TOKEN;

use super::Api;
use super::body::Body;
use super::view::{self, Prompts};

/// [Whisper's encoder](https://arxiv.org/abs/2212.04356) turns 30 seconds of audio into 1,500 positions.
pub(crate) const AUDIO_TOKENS_PER_SECOND: u64 = 50;
/// The data rate of 16 kHz mono PCM with 16 bits, the usual format for speech.
const AUDIO_BYTES_PER_SECOND: u64 = 32_000;
/// The largest estimate for input of an unknown form, whose size says little about its tokens.
const UNKNOWN_INPUT_TOKENS_MAX: u64 = 8_192;
/// Escapes such as `\u0436` make a text at most this many times as large in JSON.
const ESCAPE_FACTOR_MAX: u64 = 3;

/// Returns the estimated input tokens of a multipart form, which usually holds audio.
pub(super) fn form_tokens(body_bytes: usize) -> u64 {
    let audio_tokens = body_bytes as u64 * AUDIO_TOKENS_PER_SECOND / AUDIO_BYTES_PER_SECOND;
    audio_tokens.min(UNKNOWN_INPUT_TOKENS_MAX)
}

/// Returns the estimated input tokens of a JSON body whose prompt is not hashed.
///
/// `/invocations` accepts the body of any API. The estimates for all interpretations are added up, so that a client
/// cannot lower its charge with a decoy field.
pub(super) fn json_tokens(body: &Body<'_>, body_bytes: usize) -> u64 {
    let mut tokens = 0;
    let mut known_bytes = body.stop.bytes().len();

    if !body.messages.is_empty() {
        tokens += prompt_tokens(Api::Chat, body);
        known_bytes += body.messages.bytes().len() + body.tools.bytes().len();
    }
    if !body.prompt.is_empty() {
        tokens += prompt_tokens(Api::Completions, body);
        known_bytes += body.prompt.bytes().len();
    }

    let unknown_bytes = body_bytes.saturating_sub(known_bytes) as u64;
    tokens + (unknown_bytes / BYTES_PER_TOKEN).min(UNKNOWN_INPUT_TOKENS_MAX)
}

/// Returns a lower bound for a chat's tokens, based on the size of its messages. Returns zero for other APIs.
///
/// Prompt hashing skips the fields that engines are expected to ignore. If an engine renders such a field anyway, the
/// tenant must still be charged for it.
pub(super) fn chat_tokens_min(api: Api, body: &Body<'_>, media_body_bytes: u64) -> u64 {
    if api != Api::Chat {
        return 0;
    }

    let text_bytes = (body.messages.bytes().len() as u64).saturating_sub(media_body_bytes);
    text_bytes / (BYTES_PER_TOKEN * ESCAPE_FACTOR_MAX)
}

/// Estimates the prompt tokens, assuming that the body belongs to `api`.
fn prompt_tokens(api: Api, body: &Body<'_>) -> u64 {
    let mut view_bytes = 0;
    let written = view::write(api, body, Prompts::from_body(api, body), &mut |piece| {
        view_bytes += piece.len() as u64
    });

    (view_bytes / BYTES_PER_TOKEN).max(chat_tokens_min(api, body, written.media_body_bytes))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::request::json::Document;

    fn input_tokens(bytes: &[u8]) -> u64 {
        json_tokens(
            &Body::parse(Api::Chat, Document::scan(bytes).root()),
            bytes.len(),
        )
    }

    #[test]
    fn only_the_prompt_counts_however_long_it_is() {
        let text = " the".repeat(50_000);

        for body in [
            json!({"messages": [{"role": "user", "content": text}], "stop": text}),
            json!({"messages": ["decoy"], "prompt": text}),
            json!({"prompt": vec![123_456; 50_000]}),
        ] {
            let tokens = input_tokens(body.to_string().as_bytes());
            assert!(tokens.abs_diff(50_000) < 100, "{tokens}");
        }
    }

    #[test]
    fn a_decoy_prompt_does_not_hide_other_input() {
        let body = json!({"prompt": "a", "documents": [" the".repeat(5_000)]});

        assert!(input_tokens(body.to_string().as_bytes()) >= 5_000);
    }
}
