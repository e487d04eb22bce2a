//! Images, audio, video and files in the text view: a hash, repeated to the size of the estimated tokens.
//!
//! The size must be equal on all gateways and in all turns, so it depends only on the medium and on those before it.

use covey_crdt::limits::BYTES_PER_TOKEN;

use super::canonical::Digest;
use super::frame::OPAQUE;
use super::writer::Writer;

/// Encoded bytes for each token. A screenshot of 1280 × 800 pixels has about 330 kB in Base64, and 1,300 tokens in
/// models with one token for 28 × 28 pixels (Qwen2.5-VL, <https://arxiv.org/abs/2502.13923>).
const ENCODED_BYTES_PER_TOKEN: u64 = 256;
/// Tokens of a URL or a small image. Gemma 3 has this number for every image (<https://arxiv.org/abs/2503.19786>).
const TOKENS_MIN: u64 = 256;
/// Tokens of a large medium. Engines scale images down and sample the frames of videos.
const TOKENS_MAX: u64 = 4096;
/// Bytes by which the media in a view can exceed their size in the body: enough for 256 URLs. Further small media count
/// by their own size, so that a short body cannot cause much work.
const EXCESS_BYTES_MAX: u64 = 256 * TOKENS_MIN * BYTES_PER_TOKEN;

/// Sizes of the media so far.
#[derive(Debug, Default)]
pub(super) struct MediaBudget {
    body_bytes: u64,
    pub(super) view_bytes: u64,
}

impl Writer<'_> {
    pub(super) fn medium(&mut self, digest: &Digest) {
        let hex = digest.hex();
        let tokens = (digest.bytes / ENCODED_BYTES_PER_TOKEN).clamp(TOKENS_MIN, TOKENS_MAX);
        self.media.body_bytes += digest.bytes;
        let room = (self.media.body_bytes + EXCESS_BYTES_MAX).saturating_sub(self.media.view_bytes);
        let mut rest = (tokens * BYTES_PER_TOKEN).min(room) as usize;
        self.media.view_bytes += rest as u64;
        self.byte(OPAQUE);
        while rest > 0 {
            let count = rest.min(hex.len());
            self.bytes(&hex[..count]);
            rest -= count;
        }
    }
}
