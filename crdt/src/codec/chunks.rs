//! Encoding of chain content: the tip of the base, then the hashes after it.

use super::bytes::{ByteReader, ByteWriter, DecodeError};
use crate::limits::CHAIN_BLOCKS_MAX;
use crate::state::chain::ChainChunk;

/// Encodes chunks. Each takes 30 bytes, and 8 bytes per hash.
#[must_use]
pub fn encode_chunks<'a>(chunks: impl IntoIterator<Item = &'a ChainChunk>) -> Vec<u8> {
    let mut rows = ByteWriter::default();
    for chunk in chunks {
        rows.bytes.reserve(chunk.bytes());
        rows.tip(chunk.base);
        rows.u16(u16::try_from(chunk.hashes.len()).expect("a chunk is part of one run"));
        rows.hashes(&chunk.hashes);
    }
    rows.bytes
}

/// Decodes chunks.
///
/// # Errors
/// [`DecodeError`] if the bytes are not whole chunks or a chain would exceed its bound.
pub fn decode_chunks(bytes: &[u8]) -> Result<Vec<ChainChunk>, DecodeError> {
    let mut rows = ByteReader::new(bytes);
    let mut chunks = Vec::new();
    while !rows.is_at_end() {
        let at = rows.error();
        let (base, count) = (rows.tip()?, usize::from(rows.u16()?));
        if base.depth as usize + count > CHAIN_BLOCKS_MAX as usize {
            return Err(at);
        }
        chunks.push(ChainChunk {
            base,
            hashes: rows.hashes(count)?,
        });
    }
    Ok(chunks)
}
