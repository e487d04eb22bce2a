//! [`Fingerprints`]: hashes that find the same text at another position of another prompt, unlike chained ones.
//!
//! Each is the lowest rolling hash within a window, as in [winnowing](https://doi.org/10.1145/872757.872770).

use covey_crdt::table::mix;

use super::Api;
use super::body::Body;
use super::json::Document;
use super::view::{self, Prompts};

/// Bytes at the start of a text that are read.
const BYTES_MAX: usize = 128 << 10;
const WINDOW_BYTES: usize = 64;

/// The fingerprints of the start of a prompt.
#[derive(Debug, Default)]
pub struct Fingerprints {
    /// One for each 64 bytes; `None` for padding with a single character.
    pub hashes: Vec<Option<u64>>,
    /// The number that the whole prompt would have.
    pub windows: usize,
}

impl Fingerprints {
    /// Reads the prompt of a body. This takes several times as long as hashing its blocks.
    #[must_use]
    pub fn of(api: Api, bytes: &[u8]) -> Self {
        let document = Document::of(bytes);
        let body = Body::of(api, document.root());
        let (mut text, mut length) = (Vec::new(), 0);
        view::write(api, &body, Prompts::of(api, &body), &mut |piece| {
            text.extend_from_slice(&piece[..piece.len().min(BYTES_MAX - text.len())]);
            length += piece.len();
        });
        let (gears, mut rolling): ([u64; 256], u64) =
            (std::array::from_fn(|byte| mix(byte as u64 + 1)), 0);
        let lowest = |window: &[u8]| {
            let hashes = window.iter().map(|byte| {
                // The shift removes a byte after 64 others.
                rolling = (rolling << 1).wrapping_add(gears[usize::from(*byte)]);
                rolling
            });
            hashes
                .min()
                .filter(|_| window.iter().any(|byte| *byte != window[0]))
        };
        Self {
            hashes: text.chunks_exact(WINDOW_BYTES).map(lowest).collect(),
            windows: length / WINDOW_BYTES,
        }
    }
}
