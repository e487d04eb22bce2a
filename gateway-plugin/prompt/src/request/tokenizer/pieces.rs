//! Encodes long text in pieces, because the `tokenizers` library can need over 300 bytes of memory per input byte.
//!
//! Each piece overlaps the end of the previous one, and the IDs of the overlap are dropped. This keeps start-of-text
//! rules, such as adding a leading space, from affecting the piece. Text is cut only where a trial encoding shows that
//! the bytes after the cut do not change the tokens before it.
//!
//! Upholds I14 (one tenant cannot monopolize a gateway) by bounding the memory and time spent on a prompt.

use super::TokenizeError;

/// Maximum size of a piece, in bytes.
pub(super) const PIECE_BYTES_MAX: usize = 32 << 10;
/// How many bytes on each side of a cut the trial encodes. No token is longer than this.
const CONTEXT_BYTES: usize = 256;
/// The most positions that are tried for one cut.
const TRIALS_MAX: usize = 16;
/// The token limit for a prompt, which is twice the longest context window that engines offer.
pub(super) const TOKENS_MAX: usize = 2 << 20;

/// Returns the IDs that `encode` would return for the whole text, but calls it only on bounded pieces.
///
/// # Errors
/// Fails if the text has too many tokens, or a word that is longer than half a piece.
pub(super) fn encode(
    text: &str,
    encode: impl Fn(&str) -> Result<Vec<u32>, TokenizeError>,
) -> Result<Vec<u32>, TokenizeError> {
    let mut ids = Vec::new();
    let mut rest = text;
    // The number of tokens at the start of `rest` that the previous piece already produced.
    let mut overlap_tokens = 0;

    loop {
        let cut = if rest.len() > PIECE_BYTES_MAX {
            Some(Cut::find(rest, &encode)?)
        } else {
            None
        };

        let piece_end = cut.as_ref().map_or(rest.len(), |cut| cut.offset);
        let piece_ids = encode(&rest[..piece_end])?;
        ids.extend(
            piece_ids
                .get(overlap_tokens..)
                .ok_or(TokenizeError::Tokenizer)?,
        );
        if ids.len() > TOKENS_MAX {
            return Err(TokenizeError::TooLong);
        }

        let Some(cut) = cut else {
            return Ok(ids);
        };
        rest = &rest[cut.context_start..];
        overlap_tokens = cut.context_tokens;
    }
}

/// The end of a piece, and the context that the next piece repeats.
struct Cut {
    offset: usize,
    context_start: usize,
    context_tokens: usize,
}

impl Cut {
    /// Finds a word end at which `text` can be cut without changing its tokens. Searches backwards from the maximum
    /// piece size to half of that size.
    fn find(
        text: &str,
        encode: impl Fn(&str) -> Result<Vec<u32>, TokenizeError>,
    ) -> Result<Self, TokenizeError> {
        let half = text.floor_char_boundary(PIECE_BYTES_MAX / 2);
        let characters = text[half..text.floor_char_boundary(PIECE_BYTES_MAX)].char_indices();
        let pairs = characters.clone().rev().zip(characters.rev().skip(1));
        let word_ends = pairs
            .filter(|((_, next), (_, previous))| {
                previous.is_alphanumeric() && !next.is_alphanumeric()
            })
            .map(|((offset, _), _)| half + offset);

        for offset in word_ends.take(TRIALS_MAX) {
            let context_start = text.floor_char_boundary(offset - CONTEXT_BYTES);
            let context_ids = encode(&text[context_start..offset])?;

            // The cut is safe if the text after it does not change the tokens before it.
            let across_cut = &text[context_start..text.floor_char_boundary(offset + CONTEXT_BYTES)];
            if encode(across_cut)?.starts_with(&context_ids) {
                return Ok(Self {
                    offset,
                    context_start,
                    context_tokens: context_ids.len(),
                });
            }
        }

        Err(TokenizeError::TooLong)
    }
}
