//! Encodes a long text in pieces, because the library needs over 300 bytes of memory for each byte of some texts.
//!
//! A piece is encoded together with the end of the previous one, whose IDs are then dropped. So rules for the start of
//! a text, such as a leading space, do not apply to it. A text is cut only where a trial shows that the bytes after the
//! cut do not change the tokens before it.
//!
//! Upholds I14: the memory for a text is bounded, and so is the time.

use super::Unscorable;

/// Maximum size of a piece, in bytes.
pub(super) const PIECE_BYTES_MAX: usize = 32 << 10;
/// Bytes on each side of a cut that the trial encodes. No token is longer.
const CONTEXT_BYTES: usize = 256;
/// Positions that are tried for one cut.
const TRIALS_MAX: usize = 16;
/// Maximum number of tokens of a prompt. The longest contexts of engines have half of it.
pub(super) const TOKENS_MAX: usize = 2 << 20;

/// Returns the IDs that `encode` would return for the whole text.
///
/// # Errors
/// [`Unscorable::TooLong`] if the text has too many tokens, or a word that is longer than half a piece.
pub(super) fn encode(
    text: &str,
    encode: impl Fn(&str) -> Result<Vec<u32>, Unscorable>,
) -> Result<Vec<u32>, Unscorable> {
    // The part of the text that is encoded next, and the number of its IDs that belong to the previous piece.
    let (mut ids, mut rest, mut overlap) = (Vec::new(), text, 0);
    loop {
        let cut = (rest.len() > PIECE_BYTES_MAX).then(|| Cut::find(rest, &encode));
        let cut = cut.transpose()?;
        let piece = encode(&rest[..cut.as_ref().map_or(rest.len(), |cut| cut.at)])?;
        ids.extend(piece.get(overlap..).ok_or(Unscorable::Tokenizer)?);
        match cut {
            _ if ids.len() > TOKENS_MAX => return Err(Unscorable::TooLong),
            Some(cut) => (rest, overlap) = (&rest[cut.context_start..], cut.context_tokens),
            None => return Ok(ids),
        }
    }
}

/// The end of a piece, and the context that the next piece repeats.
struct Cut {
    at: usize,
    context_start: usize,
    context_tokens: usize,
}

impl Cut {
    /// Finds the end of a word in the second half of the first piece.
    fn find(
        text: &str,
        encode: impl Fn(&str) -> Result<Vec<u32>, Unscorable>,
    ) -> Result<Self, Unscorable> {
        let half = text.floor_char_boundary(PIECE_BYTES_MAX / 2);
        let characters = text[half..text.floor_char_boundary(PIECE_BYTES_MAX)].char_indices();
        let pairs = characters.clone().rev().zip(characters.rev().skip(1));
        let word_ends = pairs
            .filter(|((_, next), (_, last))| last.is_alphanumeric() && !next.is_alphanumeric())
            .map(|((at, _), _)| half + at);
        for at in word_ends.take(TRIALS_MAX) {
            let context_start = text.floor_char_boundary(at - CONTEXT_BYTES);
            let context = encode(&text[context_start..at])?;
            let both = &text[context_start..text.floor_char_boundary(at + CONTEXT_BYTES)];
            if encode(both)?.starts_with(&context) {
                return Ok(Self {
                    at,
                    context_start,
                    context_tokens: context.len(),
                });
            }
        }
        Err(Unscorable::TooLong)
    }
}
