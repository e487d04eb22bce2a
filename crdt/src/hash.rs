//! Chained hashing of prompt blocks.
//!
//! A prompt is divided into fixed-size blocks, and the blocks from its start (the *root*) form a *chain*. Two kinds of
//! hashes identify a prefix:
//!
//! - A 64-bit [`BlockHash`] covers one block and all blocks before it. It is the XXH3-64 of the block's little-endian
//!   bytes, hashed again with the previous block's hash as the seed. The first block's seed depends on the hash key,
//!   the keyspace and the salt.
//! - A 128-bit [`PathId`] is folded over all block hashes in a chain. Coverage is keyed by path ID, so a collision
//!   between two block hashes cannot merge two chains (P2).
//!
//! The XXH3 specification is frozen, so both values are the same across builds and platforms. The tests check this
//! against golden vectors. XXH3 is not a cryptographic hash: the key provides obfuscation, not encryption.

use std::fmt;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed, xxh3_128};
use zerocopy::byteorder::{LittleEndian, U32};
use zerocopy::{Immutable, IntoBytes};

use crate::keyspace::{HashKeyId, Keyspace, Unit};

/// Chained 64-bit hash of one block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Immutable, IntoBytes)]
pub struct BlockHash(pub u64);

/// 128-bit identity of a chain, folded over its block hashes from the root.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PathId(pub u128);

impl PathId {
    /// The empty chain.
    pub const ROOT: Self = Self(0);

    /// Returns the path ID of this chain extended by one block.
    #[must_use]
    pub fn child(self, block: BlockHash) -> Self {
        let mut bytes = [0; 24];
        bytes[..16].copy_from_slice(&self.0.to_le_bytes());
        bytes[16..].copy_from_slice(&block.0.to_le_bytes());
        Self(xxh3_128(&bytes))
    }

    /// Returns the path ID of this chain extended by `blocks`.
    #[must_use]
    pub fn extend(self, blocks: &[BlockHash]) -> Self {
        blocks.iter().fold(self, |path, block| path.child(*block))
    }
}

impl fmt::Debug for PathId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:012x}", self.0 >> 80)
    }
}

/// The key that all gateways in a mesh use for block hashes. The golden vectors use the zero key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct HashKey([u8; 32]);

impl HashKey {
    /// The key that a standalone gateway uses.
    pub const ZERO: Self = Self([0; 32]);

    /// Creates a key from 32 bytes of key material.
    #[must_use]
    pub const fn new(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the key material, from which other secrets of the mesh can be derived.
    #[must_use]
    #[doc(hidden)]
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Returns an ID that does not reveal the key. The zero key has ID 0.
    #[must_use]
    pub fn id(&self) -> HashKeyId {
        if self == &Self::ZERO {
            return HashKeyId(0);
        }
        let mut bytes = b"covey/hash-key-id/1\0".to_vec();
        bytes.extend_from_slice(&self.0);
        HashKeyId(xxh3_64_with_seed(&bytes, 0))
    }
}

impl fmt::Debug for HashKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HashKey({:x})", self.id().0)
    }
}

/// Computes the block hashes of one prompt incrementally. A clone continues the same chain.
#[derive(Clone, Debug)]
pub struct BlockHasher {
    block_bytes: usize,
    /// The seed for the next block, normally the previous block's hash.
    previous: u64,
    /// The bytes of a block that is not complete yet.
    pending: Vec<u8>,
}

impl BlockHasher {
    /// Creates a hasher for the start of a prompt in `keyspace`.
    ///
    /// `salt` separates prompts that the engine caches separately, such as those for different LoRA adapters or cache
    /// namespaces. Pass an empty salt otherwise.
    ///
    /// # Panics
    /// If `keyspace` belongs to a different key, because coverage under the two keys would get mixed up.
    #[must_use]
    pub fn new(keyspace: &Keyspace, key: &HashKey, salt: &[u8]) -> Self {
        assert_eq!(
            key.id(),
            keyspace.key_id,
            "the hash key must match the keyspace's key ID"
        );

        let mut seed_input = b"covey/root/1\0".to_vec();
        seed_input.extend_from_slice(&key.0);
        seed_input.push(keyspace.unit.to_byte());
        seed_input.extend_from_slice(&keyspace.block_units.to_le_bytes());
        seed_input.extend_from_slice(&(keyspace.model.as_str().len() as u64).to_le_bytes());
        seed_input.extend_from_slice(keyspace.model.as_str().as_bytes());
        seed_input.extend_from_slice(salt);

        let unit_bytes = match keyspace.unit {
            Unit::Tokens => size_of::<u32>(),
            Unit::Bytes => 1,
        };
        Self {
            block_bytes: keyspace.block_units as usize * unit_bytes,
            previous: xxh3_64_with_seed(&seed_input, 0),
            pending: Vec::new(),
        }
    }

    /// Hashes the next UTF-8 bytes of a prompt in a byte keyspace, and appends the hash of each completed block to
    /// `out`. An incomplete block is buffered for the next call.
    pub fn bytes(&mut self, mut bytes: &[u8], out: &mut Vec<BlockHash>) {
        // Finish the block that the previous call left incomplete.
        if !self.pending.is_empty() {
            let missing = self.block_bytes - self.pending.len();
            let (head, rest) = bytes.split_at(missing.min(bytes.len()));
            self.pending.extend_from_slice(head);
            bytes = rest;
            if self.pending.len() < self.block_bytes {
                return;
            }

            self.previous = chained_hash(&self.pending, self.previous);
            self.pending.clear();
            out.push(BlockHash(self.previous));
        }

        let blocks = bytes.chunks_exact(self.block_bytes);
        self.pending.extend_from_slice(blocks.remainder());

        // Specialize for the most common block sizes. With a constant length, XXH3 has no branches, so the CPU can hash
        // the next blocks while it chains the current one.
        match self.block_bytes {
            64 => self.hash_blocks(bytes.as_chunks::<64>().0, out),
            128 => self.hash_blocks(bytes.as_chunks::<128>().0, out),
            _ => self.hash_blocks(blocks, out),
        }
    }

    /// Appends the chained hashes of complete blocks to `out`.
    fn hash_blocks(
        &mut self,
        blocks: impl IntoIterator<Item = impl AsRef<[u8]>>,
        out: &mut Vec<BlockHash>,
    ) {
        let mut previous = self.previous;
        out.extend(blocks.into_iter().map(|block| {
            previous = chained_hash(block.as_ref(), previous);
            BlockHash(previous)
        }));
        self.previous = previous;
    }

    /// Hashes the next token IDs of a prompt in a token keyspace, as 4 little-endian bytes each, and appends the hash
    /// of each completed block to `out`.
    pub fn tokens(&mut self, tokens: &[u32], out: &mut Vec<BlockHash>) {
        // On little-endian platforms, the IDs can be hashed in place, which is 12 times as fast as converting each one.
        if cfg!(target_endian = "little") {
            self.bytes(tokens.as_bytes(), out);
        } else {
            let tokens: Vec<U32<LittleEndian>> = tokens.iter().copied().map(U32::new).collect();
            self.bytes(tokens.as_bytes(), out);
        }
    }

    /// Returns a hasher for the same keyspace that continues the chain after `block`.
    #[must_use]
    pub fn resume(&self, block: BlockHash) -> Self {
        Self {
            block_bytes: self.block_bytes,
            previous: block.0,
            pending: Vec::new(),
        }
    }

    /// Mixes extra input, such as a cache salt or an image hash, into the next block's hash. Through chaining, all
    /// later hashes depend on it too.
    pub fn fold(&mut self, extra: u64) {
        self.previous = xxh3_64_with_seed(&extra.to_le_bytes(), self.previous);
    }
}

/// Returns the chained hash of `block`, given the previous block's hash.
///
/// Hashing takes two steps because XXH3 derives a new secret for every seeded input longer than 240 bytes. Seeding only
/// the short second step halves the cost for 256-byte text blocks (from 8.6 to 3.8 µs per 48 KiB).
#[inline(always)]
fn chained_hash(block: &[u8], previous: u64) -> u64 {
    xxh3_64_with_seed(&xxh3_64(block).to_le_bytes(), previous)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::ModelName;

    fn keyspace(unit: Unit, block_units: u32, key: &HashKey) -> Keyspace {
        Keyspace::new(
            ModelName::new("golden").expect("a name"),
            unit,
            block_units,
            key.id(),
        )
        .expect("a block size")
    }

    fn of_bytes(key: &HashKey, salt: &[u8], text: &[u8]) -> Vec<BlockHash> {
        let mut out = Vec::new();
        BlockHasher::new(&keyspace(Unit::Bytes, 256, key), key, salt).bytes(text, &mut out);
        out
    }

    #[test]
    fn a_chain_resumes_at_any_block_and_folded_values_separate_chains() {
        let key = HashKey::ZERO;
        let hasher = BlockHasher::new(&keyspace(Unit::Tokens, 2, &key), &key, b"");
        let chain = |mut hasher: BlockHasher, tokens: &[u32]| {
            let mut out = Vec::new();
            hasher.tokens(tokens, &mut out);
            out
        };
        let whole = chain(hasher.clone(), &[1, 2, 3, 4, 5, 6]);
        assert_eq!(chain(hasher.resume(whole[0]), &[3, 4, 5, 6]), whole[1..]);
        let mut salted = hasher.clone();
        salted.fold(7);
        let salted = chain(salted, &[1, 2, 3, 4, 5, 6]);
        assert!(
            salted
                .iter()
                .zip(&whole)
                .all(|(salted, plain)| salted != plain)
        );
        let mut other = hasher;
        other.fold(8);
        assert_ne!(chain(other, &[1, 2]), salted[..1]);
    }

    #[test]
    fn golden_vectors_with_the_zero_key() {
        let text: Vec<u8> = (0..1024u32).map(|i| (i % 251) as u8).collect();
        let hashes = of_bytes(&HashKey::ZERO, b"", &text);
        assert_eq!(hashes.iter().map(|h| h.0).collect::<Vec<_>>(), GOLDEN_BYTES);
        assert_eq!(PathId::ROOT.extend(&hashes).0, GOLDEN_PATH);
        let mut tokens = Vec::new();
        let ids: Vec<u32> = (0..48).collect();
        BlockHasher::new(
            &keyspace(Unit::Tokens, 16, &HashKey::ZERO),
            &HashKey::ZERO,
            b"lora-a",
        )
        .tokens(&ids, &mut tokens);
        assert_eq!(
            tokens.iter().map(|h| h.0).collect::<Vec<_>>(),
            GOLDEN_TOKENS
        );
    }

    // Computed with another implementation of XXH3 (python-xxhash).
    const GOLDEN_BYTES: [u64; 4] = [
        0x89c9cb1322d90bcd,
        0xb082b7183a24ecb9,
        0xbcfb10c04bbdd18e,
        0xcf263d2b53cecf11,
    ];
    const GOLDEN_PATH: u128 = 0x4e94a5e940965418ab91895df2e9cfd1;
    const GOLDEN_TOKENS: [u64; 3] = [0x1a7bbd906b9b8876, 0xa49bcddff717b788, 0x7893109ba1fcf73b];

    #[test]
    fn any_split_of_the_text_gives_the_same_hashes() {
        let text: Vec<u8> = (0..2000u32).map(|i| (i * 7 % 256) as u8).collect();
        let whole = of_bytes(&HashKey::ZERO, b"s", &text);
        for cut in [1, 255, 256, 257, 1000, 1999] {
            let mut out = Vec::new();
            let mut hasher = BlockHasher::new(
                &keyspace(Unit::Bytes, 256, &HashKey::ZERO),
                &HashKey::ZERO,
                b"s",
            );
            hasher.bytes(&text[..cut], &mut out);
            hasher.bytes(&text[cut..], &mut out);
            assert_eq!(out, whole, "cut at {cut}");
            assert_eq!(hasher.pending.len(), 2000 % 256);
        }
    }

    #[test]
    fn different_keys_and_salts_give_different_hashes() {
        let text = [7u8; 256];
        let plain = of_bytes(&HashKey::ZERO, b"", &text);
        assert_ne!(of_bytes(&HashKey::ZERO, b"lora", &text), plain);
        assert_ne!(of_bytes(&HashKey::new([1; 32]), b"", &text), plain);
        assert_ne!(HashKey::new([1; 32]).id(), HashKey::new([2; 32]).id());
    }

    #[test]
    fn a_block_hash_depends_on_all_blocks_before_it() {
        let mut text = vec![1u8; 768];
        let before = of_bytes(&HashKey::ZERO, b"", &text);
        text[0] = 2;
        let after = of_bytes(&HashKey::ZERO, b"", &text);
        assert!(before.iter().zip(&after).all(|(a, b)| a != b));
    }
}
