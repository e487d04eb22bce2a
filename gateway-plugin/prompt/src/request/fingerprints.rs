//! [`Fingerprints`] detect text that two prompts have in common, even at different offsets. Block hashes cannot do
//! that, because each one depends on everything before it.
//!
//! A fingerprint is the lowest rolling hash within a window, as in [winnowing](https://doi.org/10.1145/872757.872770).

use covey_crdt::table::mix;

use super::Api;
use super::body::Body;
use super::json::Document;
use super::view::{self, Prompts};

/// Only this many bytes at the start of a prompt are fingerprinted.
const BYTES_MAX: usize = 128 << 10;
const WINDOW_BYTES: usize = 64;

/// Position-independent hashes of a prompt's first 128 KiB.
#[derive(Debug, Default)]
pub struct Fingerprints {
    /// One fingerprint per 64-byte window, or `None` if the window is padding that repeats a single byte.
    pub hashes: Vec<Option<u64>>,
    /// The number of windows in the whole prompt, including those that were not fingerprinted.
    pub windows: usize,
}

impl Fingerprints {
    /// Fingerprints the prompt in a request body. This is several times slower than computing its block hashes.
    #[must_use]
    pub fn from_body(api: Api, bytes: &[u8]) -> Self {
        let document = Document::scan(bytes);
        let body = Body::parse(api, document.root());

        let mut text = Vec::new();
        let mut prompt_bytes = 0;
        view::write(api, &body, Prompts::from_body(api, &body), &mut |piece| {
            let kept_bytes = piece.len().min(BYTES_MAX - text.len());
            text.extend_from_slice(&piece[..kept_bytes]);
            prompt_bytes += piece.len();
        });

        // Gear hashing: each byte adds a pseudorandom value, which is shifted out after 64 more bytes.
        let gears: [u64; 256] = std::array::from_fn(|byte| mix(byte as u64 + 1));
        let mut rolling_hash = 0_u64;
        let mut hashes = Vec::with_capacity(text.len() / WINDOW_BYTES);
        for window in text.chunks_exact(WINDOW_BYTES) {
            let mut lowest = u64::MAX;
            for &byte in window {
                rolling_hash = (rolling_hash << 1).wrapping_add(gears[usize::from(byte)]);
                lowest = lowest.min(rolling_hash);
            }

            let is_padding = window.iter().all(|byte| *byte == window[0]);
            hashes.push(if is_padding { None } else { Some(lowest) });
        }

        Self {
            hashes,
            windows: prompt_bytes / WINDOW_BYTES,
        }
    }
}
