//! Estimates the input tokens of a request whose prompt is not hashed, such as an embedding or a transcription.
//!
//! The estimate is reserved against the tenant's quota. It is also the final charge if the engine reports no usage.

use covey_crdt::limits::BYTES_PER_TOKEN;

use super::Api;
use super::body::Body;
use super::json::Document;
use super::model_name::is_form;
use super::view::{self, Prompts};

/// [Whisper's encoder](https://arxiv.org/abs/2212.04356) turns 30 seconds of audio into 1,500 positions.
pub(crate) const AUDIO_TOKENS_PER_SECOND: u64 = 50;
/// The data rate of 16 kHz mono PCM with 16 bits, the usual format for speech.
const AUDIO_BYTES_PER_SECOND: u64 = 32_000;
/// The largest estimate for a body of an unknown form, whose size may be mostly encoded media.
const UNKNOWN_FORM_TOKENS_MAX: u64 = 8_192;

/// Returns the estimated input tokens of a JSON body or a multipart form.
pub(super) fn input_tokens(bytes: &[u8]) -> u64 {
    let size = bytes.len() as u64;
    if is_form(bytes) {
        return size * AUDIO_TOKENS_PER_SECOND / AUDIO_BYTES_PER_SECOND;
    }

    // `/invocations` accepts the body of any API. The longest reading counts, so that a decoy field saves nothing.
    let document = Document::of(bytes);
    let readings =
        [Api::Chat, Api::Completions, Api::Responses].map(|api| prompt_tokens(api, &document));
    let longest = readings.into_iter().flatten().max();

    longest.unwrap_or((size / BYTES_PER_TOKEN).min(UNKNOWN_FORM_TOKENS_MAX))
}

/// Returns the estimated length of the body's prompt in one API, or `None` if the body has no such prompt.
fn prompt_tokens(api: Api, document: &Document<'_>) -> Option<u64> {
    let body = Body::of(api, document.root());
    if body.content(api).is_empty() {
        return None;
    }

    let mut view_bytes = 0;
    view::write(api, &body, Prompts::of(api, &body), &mut |piece| {
        view_bytes += piece.len() as u64
    });
    Some(view_bytes / BYTES_PER_TOKEN)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_prompt_counts_however_long_it_is() {
        let text = " the".repeat(50_000);

        for body in [
            json!({"messages": [{"role": "user", "content": text}], "stop": text}),
            json!({"messages": ["decoy"], "prompt": text}),
            json!({"prompt": vec![123_456; 50_000]}),
            json!({"input": [text]}),
        ] {
            let tokens = input_tokens(body.to_string().as_bytes());
            assert!(tokens.abs_diff(50_000) < 100, "{tokens}");
        }
    }
}
