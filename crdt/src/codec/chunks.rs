//! The wire format for chain chunks, which carry a prompt's block hashes to a peer.
//!
//! A chunk consists of the tip of a prefix that the peer already has (its *base*), a 16-bit count, and the hashes that
//! follow the base.

use super::bytes::{ByteReader, ByteWriter, DecodeError};
use crate::limits::CHAIN_BLOCKS_MAX;
use crate::state::chain::ChainChunk;

/// Encodes a sequence of chunks. Each takes 30 bytes, plus 8 bytes per hash.
#[must_use]
pub fn encode_chunks<'a>(chunks: impl IntoIterator<Item = &'a ChainChunk>) -> Vec<u8> {
    let mut writer = ByteWriter::default();
    for chunk in chunks {
        writer.bytes.reserve(chunk.bytes());
        writer.tip(chunk.base);
        writer.u16(
            u16::try_from(chunk.hashes.len()).expect("a chunk should be no longer than one run"),
        );
        writer.hashes(&chunk.hashes);
    }
    writer.bytes
}

/// Decodes a sequence of chunks.
///
/// # Errors
/// [`DecodeError`] if a chunk is truncated, or would make its chain longer than [`CHAIN_BLOCKS_MAX`].
pub fn decode_chunks(bytes: &[u8]) -> Result<Vec<ChainChunk>, DecodeError> {
    let mut reader = ByteReader::new(bytes);
    let mut chunks = Vec::new();

    while !reader.is_at_end() {
        let chain_too_long = reader.error_here();
        let base = reader.tip()?;
        let hash_count = usize::from(reader.u16()?);
        if base.depth as usize + hash_count > CHAIN_BLOCKS_MAX as usize {
            return Err(chain_too_long);
        }

        let hashes = reader.hashes(hash_count)?;
        chunks.push(ChainChunk { base, hashes });
    }
    Ok(chunks)
}
