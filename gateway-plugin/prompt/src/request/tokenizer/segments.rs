//! Encodes growing conversations incrementally: the text is divided into parts that are encoded independently, and
//! their ids are cached.
//!
//! The library divides a text at its added tokens before it normalizes and encodes the parts. Dividing a text at the
//! start of such a token therefore does not change the result, with two exceptions: tokens that include the white space
//! before them, and tokens that depend on the characters around them. Texts are not divided at the former. Tokenizers
//! with the latter are not divided at all.
//!
//! The size of the cache is bounded.

use std::collections::HashMap;
use std::sync::Arc;

use aho_corasick::{AhoCorasick, MatchKind};
use parking_lot::Mutex;
use tokenizers::AddedToken;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::Unscorable;
use super::pieces::TOKENS_MAX;

/// Minimum size of a part in bytes. Shorter parts are faster to encode than to cache.
const SEGMENT_BYTES_MIN: usize = 512;
/// Number of locks.
const SHARDS: usize = 16;
/// Memory of a cached part besides its ids, in bytes.
const ENTRY_BYTES: usize = 96;

/// Positions at which texts can be divided.
#[derive(Debug)]
pub(super) struct Cuts {
    tokens: AhoCorasick,
    /// Whether a text can be divided before the token with this number.
    is_clean: Vec<bool>,
}

impl Cuts {
    /// Returns `None` if texts with these added tokens cannot be divided.
    pub(super) fn new<'a>(added: impl Iterator<Item = &'a AddedToken>) -> Option<Self> {
        let tokens: Vec<&AddedToken> = added
            .filter(|token| !token.normalized && !token.content.is_empty())
            .collect();
        let starts_with_space =
            |token: &&AddedToken| token.content.starts_with(char::is_whitespace);
        let eats = tokens.iter().any(|token| token.rstrip) && tokens.iter().any(starts_with_space);
        if eats || tokens.iter().any(|token| token.single_word) {
            return None;
        }
        let is_clean: Vec<bool> = tokens
            .iter()
            .map(|token| !token.lstrip && !starts_with_space(token))
            .collect();
        if !is_clean.contains(&true) {
            return None;
        }
        let contents = tokens.iter().map(|token| token.content.as_str());
        let tokens = AhoCorasick::builder()
            .match_kind(MatchKind::LeftmostLongest)
            .build(contents)
            .ok()?;
        Some(Self { tokens, is_clean })
    }

    /// Divides a text. Longer texts with the same start are divided at the same positions.
    fn parts<'t>(&self, text: &'t str) -> Vec<&'t str> {
        let mut parts = Vec::new();
        let mut begin = 0;
        for found in self.tokens.find_iter(text) {
            if self.is_clean[found.pattern().as_usize()]
                && found.start() - begin >= SEGMENT_BYTES_MIN
            {
                parts.push(&text[begin..found.start()]);
                begin = found.start();
            }
        }
        parts.push(&text[begin..]);
        parts
    }
}

type Ids = Arc<[u32]>;

/// Part of the cache, in two generations. If the young one is full, it replaces the old one, which removes the least
/// recently used ids.
#[derive(Debug, Default)]
struct Shard {
    young: HashMap<u128, Ids>,
    young_bytes: usize,
    elder: HashMap<u128, Ids>,
    elder_bytes: usize,
}

impl Shard {
    fn get(&mut self, key: u128, bytes_max: usize) -> Option<Ids> {
        if let Some(ids) = self.young.get(&key) {
            return Some(Arc::clone(ids));
        }
        let ids = self.elder.remove(&key)?;
        self.elder_bytes -= cost(&ids);
        self.insert(key, Arc::clone(&ids), bytes_max);
        Some(ids)
    }

    fn insert(&mut self, key: u128, ids: Ids, bytes_max: usize) {
        let bytes = cost(&ids);
        if bytes > bytes_max / 4 {
            return;
        }
        if self.young_bytes + bytes > bytes_max / 2 {
            self.elder = std::mem::take(&mut self.young);
            self.elder_bytes = std::mem::take(&mut self.young_bytes);
        }
        if self.young.insert(key, ids).is_none() {
            self.young_bytes += bytes;
        }
    }
}

fn cost(ids: &Ids) -> usize {
    ids.len() * size_of::<u32>() + ENTRY_BYTES
}

/// A cache of token ids.
#[derive(Debug)]
pub(super) struct Segments {
    cuts: Cuts,
    shards: [Mutex<Shard>; SHARDS],
    shard_bytes_max: usize,
    /// Random for each process, so that clients cannot create collisions.
    seed: u64,
}

impl Segments {
    /// Creates an empty cache.
    pub(super) fn new(cuts: Cuts, bytes_max: usize, seed: u64) -> Self {
        Self {
            cuts,
            shards: Default::default(),
            shard_bytes_max: bytes_max / SHARDS,
            seed,
        }
    }

    /// Returns the ids of a text. `encode` is called for parts that are not cached. The last part is not cached,
    /// because the next turn changes it.
    pub(super) fn encode(
        &self,
        text: &str,
        encode: impl Fn(&str) -> Result<Vec<u32>, Unscorable>,
    ) -> Result<Vec<u32>, Unscorable> {
        let parts = self.cuts.parts(text);
        let (last, kept) = parts.split_last().expect("a text has at least one part");
        let mut ids = Vec::with_capacity(text.len() / 4);
        for part in kept {
            if ids.len() > TOKENS_MAX {
                return Err(Unscorable::TooLong);
            }
            let key = xxh3_128_with_seed(part.as_bytes(), self.seed);
            let shard = &self.shards[(key as usize) % SHARDS];
            let cached = shard.lock().get(key, self.shard_bytes_max);
            if let Some(ids_of_part) = cached {
                ids.extend_from_slice(&ids_of_part);
                continue;
            }
            let new = encode(part)?;
            ids.extend_from_slice(&new);
            let mut shard = shard.lock();
            shard.insert(key, new.into(), self.shard_bytes_max);
        }
        ids.extend(encode(last)?);
        Ok(ids)
    }

    /// Returns the size of the cache in bytes.
    pub(super) fn bytes(&self) -> usize {
        let of = |shard: &Mutex<Shard>| {
            let shard = shard.lock();
            shard.young_bytes + shard.elder_bytes
        };
        self.shards.iter().map(of).sum()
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
        assert!(Cuts::new([token("<a>", false, true)].iter()).is_none());
        assert!(Cuts::new([token("<a>", true, false)].iter()).is_none());
        assert!(Cuts::new([].iter()).is_none());
        let spaced = [
            AddedToken {
                rstrip: true,
                ..token("<a>", false, false)
            },
            token(" b", false, false),
        ];
        assert!(Cuts::new(spaced.iter()).is_none());
        let cuts = Cuts::new([token("<a>", false, false), token("<m>", true, false)].iter())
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
        let cuts = Cuts::new([token("<a>", false, false)].iter()).expect("clean");
        let segments = Segments::new(cuts, 512 << 10, 1);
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
