//! A bounded token cache that avoids re-encoding the earlier turns of a conversation.
//!
//! The rendered prompt is split into segments, which are encoded and cached independently. The `tokenizers` library
//! itself splits text at *added tokens*, such as `<|im_start|>`, before it normalizes and encodes the rest. Splitting
//! right before an added token therefore does not change the result, with two exceptions:
//!
//! - Some tokens absorb the whitespace before them. Text is never split at these tokens.
//! - Some tokens match only if the surrounding characters allow it. Tokenizers with such tokens get no cache.

use std::collections::HashMap;
use std::sync::Arc;

use aho_corasick::{AhoCorasick, MatchKind};
use parking_lot::Mutex;
use tokenizers::AddedToken;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::TokenizeError;
use super::pieces::TOKENS_MAX;

/// The minimum segment size in bytes. Shorter segments are faster to encode than to cache.
const SEGMENT_BYTES_MIN: usize = 512;
/// The number of independently locked cache shards.
const SHARDS: usize = 16;
/// The memory overhead of a cache entry, in bytes.
const ENTRY_BYTES: usize = 96;

/// Splits text at added tokens, in places where that cannot change the encoding.
#[derive(Debug)]
pub(super) struct Splitter {
    tokens: AhoCorasick,
    /// For each pattern in `tokens`, whether text may be split right before it.
    can_split_before: Vec<bool>,
}

impl Splitter {
    /// Creates a splitter from a tokenizer's added tokens. Returns `None` if there is no safe place to split.
    pub(super) fn new<'a>(added: impl Iterator<Item = &'a AddedToken>) -> Option<Self> {
        let tokens: Vec<&AddedToken> = added
            .filter(|token| !token.normalized && !token.content.is_empty())
            .collect();
        let starts_with_space =
            |token: &&AddedToken| token.content.starts_with(char::is_whitespace);

        // Give up if a match depends on its surroundings. A token with `rstrip` can consume the whitespace that starts
        // the next token, and a `single_word` token matches only between word boundaries.
        let may_strip_next_token =
            tokens.iter().any(|token| token.rstrip) && tokens.iter().any(starts_with_space);
        if may_strip_next_token || tokens.iter().any(|token| token.single_word) {
            return None;
        }

        let can_split_before: Vec<bool> = tokens
            .iter()
            .map(|token| !token.lstrip && !starts_with_space(token))
            .collect();
        if !can_split_before.contains(&true) {
            return None;
        }

        let contents = tokens.iter().map(|token| token.content.as_str());
        let tokens = AhoCorasick::builder()
            .match_kind(MatchKind::LeftmostLongest)
            .build(contents)
            .ok()?;
        Some(Self {
            tokens,
            can_split_before,
        })
    }

    /// Splits `text` into at least one segment. Appending to the text does not move the earlier split points.
    fn parts<'t>(&self, text: &'t str) -> Vec<&'t str> {
        let mut parts = Vec::new();
        let mut segment_start = 0;

        for token in self.tokens.find_iter(text) {
            if self.can_split_before[token.pattern().as_usize()]
                && token.start() - segment_start >= SEGMENT_BYTES_MIN
            {
                parts.push(&text[segment_start..token.start()]);
                segment_start = token.start();
            }
        }

        parts.push(&text[segment_start..]);
        parts
    }
}

type Ids = Arc<[u32]>;

/// One cache shard, which approximates LRU eviction with two generations. When the young generation is full, it
/// replaces the old one.
#[derive(Debug, Default)]
struct Shard {
    young: HashMap<u128, Ids>,
    young_bytes: usize,
    old: HashMap<u128, Ids>,
    old_bytes: usize,
}

impl Shard {
    /// Looks up a segment's IDs, and promotes them to the young generation.
    fn get(&mut self, key: u128, bytes_max: usize) -> Option<Ids> {
        if let Some(ids) = self.young.get(&key) {
            return Some(Arc::clone(ids));
        }

        let ids = self.old.remove(&key)?;
        self.old_bytes -= entry_size(&ids);
        self.insert(key, Arc::clone(&ids), bytes_max);
        Some(ids)
    }

    /// Adds an entry to the young generation, which may use half of the shard's `bytes_max`. Entries larger than a
    /// quarter of the shard are not cached.
    fn insert(&mut self, key: u128, ids: Ids, bytes_max: usize) {
        let bytes = entry_size(&ids);
        if bytes > bytes_max / 4 {
            return;
        }

        if self.young_bytes + bytes > bytes_max / 2 {
            self.old = std::mem::take(&mut self.young);
            self.old_bytes = std::mem::take(&mut self.young_bytes);
        }

        if self.young.insert(key, ids).is_none() {
            self.young_bytes += bytes;
        }
    }
}

fn entry_size(ids: &Ids) -> usize {
    ids.len() * size_of::<u32>() + ENTRY_BYTES
}

/// A sharded cache from text segments to their token IDs.
#[derive(Debug)]
pub(super) struct SegmentCache {
    splitter: Splitter,
    shards: [Mutex<Shard>; SHARDS],
    shard_bytes_max: usize,
    /// The hash seed, which is random per process so that clients cannot craft collisions.
    seed: u64,
}

impl SegmentCache {
    /// Creates an empty cache.
    pub(super) fn new(splitter: Splitter, bytes_max: usize, seed: u64) -> Self {
        Self {
            splitter,
            shards: Default::default(),
            shard_bytes_max: bytes_max / SHARDS,
            seed,
        }
    }

    /// Returns the token IDs of `text`, and calls `encode` for each segment that is not cached. The last segment is
    /// never cached, because the next turn changes it.
    pub(super) fn encode(
        &self,
        text: &str,
        encode: impl Fn(&str) -> Result<Vec<u32>, TokenizeError>,
    ) -> Result<Vec<u32>, TokenizeError> {
        let parts = self.splitter.parts(text);
        let (last, cacheable) = parts
            .split_last()
            .expect("splitting should yield at least one part");

        let mut ids = Vec::with_capacity(text.len() / 4);
        for segment in cacheable {
            if ids.len() > TOKENS_MAX {
                return Err(TokenizeError::TooLong);
            }

            let key = xxh3_128_with_seed(segment.as_bytes(), self.seed);
            let shard = &self.shards[(key as usize) % SHARDS];
            let cached = shard.lock().get(key, self.shard_bytes_max);
            if let Some(segment_ids) = cached {
                ids.extend_from_slice(&segment_ids);
                continue;
            }

            let segment_ids = encode(segment)?;
            ids.extend_from_slice(&segment_ids);
            let mut shard = shard.lock();
            shard.insert(key, segment_ids.into(), self.shard_bytes_max);
        }

        ids.extend(encode(last)?);
        Ok(ids)
    }

    /// Returns the cache size in bytes.
    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        let mut total = 0;
        for shard in &self.shards {
            let shard = shard.lock();
            total += shard.young_bytes + shard.old_bytes;
        }
        total
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(content: &str, lstrip: bool, single_word: bool) -> AddedToken {
        AddedToken {
            content: content.to_owned(),
            single_word,
            lstrip,
            rstrip: false,
            normalized: false,
            special: true,
        }
    }

    #[test]
    fn tokenizers_with_context_dependent_tokens_are_not_divided() {
        assert!(Splitter::new([token("<a>", false, true)].iter()).is_none());
        assert!(Splitter::new([token("<a>", true, false)].iter()).is_none());
        assert!(Splitter::new([].iter()).is_none());
        let spaced = [
            AddedToken {
                rstrip: true,
                ..token("<a>", false, false)
            },
            token(" b", false, false),
        ];
        assert!(Splitter::new(spaced.iter()).is_none());
        let cuts = Splitter::new([token("<a>", false, false), token("<m>", true, false)].iter())
            .expect("one is clean");
        let text = format!("{}  <m>{}<a>tail", "x".repeat(600), "y".repeat(600));
        assert_eq!(
            cuts.parts(&text)
                .iter()
                .map(|part| part.len())
                .collect::<Vec<_>>(),
            [1_205, 7]
        );
    }

    #[test]
    fn the_cache_is_bounded_and_keeps_recent_parts() {
        let cuts = Splitter::new([token("<a>", false, false)].iter()).expect("clean");
        let segments = SegmentCache::new(cuts, 512 << 10, 1);
        let encoded = std::cell::RefCell::new(Vec::new());
        let encode = |part: &str| {
            encoded.borrow_mut().push(part.len());
            Ok(part.bytes().map(u32::from).collect::<Vec<_>>())
        };
        let often = format!("{}<a>", "o".repeat(600));
        for i in 0..400 {
            let once = format!("{i:04}{}<a>", "x".repeat(600));
            let _ = segments.encode(&once, encode);
            encoded.borrow_mut().clear();
            assert_eq!(
                segments.encode(&often, encode).expect("encodes").len(),
                often.len()
            );
            assert!(segments.bytes() <= 512 << 10, "{}", segments.bytes());
        }
        assert_eq!(
            *encoded.borrow(),
            [3],
            "only the last part is encoded again"
        );
    }
}
