//! [`ResponseText`]: the text that a request generates, either supplied by the client or derived from the prompt.

use covey_engine::TOKEN_BYTES;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The text of a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ResponseText {
    pub(super) text: String,
    /// `stop`, or `length` if `max_tokens` limited the text.
    pub(super) finish_reason: &'static str,
}

impl ResponseText {
    /// Uses the client's `script`, truncated to `tokens_max` four-byte tokens at a character boundary.
    pub(super) fn scripted(script: &str, tokens_max: Option<u32>) -> Self {
        let bytes_max = tokens_max.map_or(usize::MAX, |tokens| {
            (tokens as usize).saturating_mul(TOKEN_BYTES)
        });
        let cut = script.floor_char_boundary(bytes_max.min(script.len()));

        let finish_reason = if cut < script.len() { "length" } else { "stop" };
        Self {
            text: script[..cut].to_owned(),
            finish_reason,
        }
    }

    /// Generates `tokens` nonsense words. The same prompt always produces the same words.
    pub(super) fn generated(prompt: &[u8], tokens: u32) -> Self {
        let text = (0..tokens)
            .flat_map(|token| word(xxh3_64_with_seed(prompt, u64::from(token))))
            .collect();
        Self {
            text,
            finish_reason: "length",
        }
    }
}

/// Derives one token from `hash`: a pronounceable syllable followed by a space.
fn word(hash: u64) -> [char; TOKEN_BYTES] {
    let pick =
        |letters: &[u8], shift: u32| char::from(letters[(hash >> shift) as usize % letters.len()]);
    [
        pick(b"bdfgklmnprstvz", 0),
        pick(b"aeiou", 16),
        pick(b"lmnrst", 32),
        ' ',
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use covey_engine::tokens_in;

    #[test]
    fn generated_text_has_the_given_length_and_depends_on_the_prompt() {
        let one = ResponseText::generated(b"a prompt", 40);
        assert_eq!(tokens_in(one.text.len()), 40);
        assert_eq!(one, ResponseText::generated(b"a prompt", 40));
        assert_ne!(one.text, ResponseText::generated(b"another", 40).text);
    }

    #[test]
    fn a_script_is_cut_between_characters() {
        assert_eq!(
            ResponseText::scripted("grün", None),
            ResponseText {
                text: "grün".into(),
                finish_reason: "stop"
            }
        );
        assert_eq!(
            ResponseText::scripted("abcü", Some(1)),
            ResponseText {
                text: "abc".into(),
                finish_reason: "length"
            }
        );
    }
}
