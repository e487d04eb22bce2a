//! Reading and writing of packed little-endian values.

use crate::hash::{BlockHash, PathId};
use crate::limits::{CHAIN_BLOCKS_MAX, NAME_BYTES_MAX};
use crate::state::address::{Tags, Tip};

/// Bytes that do not parse, exceed a bound or contain an impossible value. Fault: the peer, or corruption. Nothing was
/// changed. Close the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot parse the bytes at offset {offset}")]
pub struct DecodeError {
    /// Offset at which reading failed.
    pub offset: usize,
}

pub(super) type Decoded<T> = Result<T, DecodeError>;

/// Reads values, and reports the offset of the first that is missing.
pub(super) struct ByteReader<'a> {
    bytes: &'a [u8],
    offset: usize,
}

impl<'a> ByteReader<'a> {
    pub(super) const fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, offset: 0 }
    }

    /// Returns an error at the present offset.
    pub(super) const fn error(&self) -> DecodeError {
        DecodeError {
            offset: self.offset,
        }
    }

    pub(super) fn take(&mut self, len: usize) -> Decoded<&'a [u8]> {
        let end = self
            .offset
            .checked_add(len)
            .filter(|end| *end <= self.bytes.len())
            .ok_or(self.error())?;
        let taken = &self.bytes[self.offset..end];
        self.offset = end;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> Decoded<[u8; N]> {
        let taken = self.take(N)?;
        let mut array = [0; N];
        array.copy_from_slice(taken);
        Ok(array)
    }

    pub(super) fn u8(&mut self) -> Decoded<u8> {
        self.array::<1>().map(|[byte]| byte)
    }

    pub(super) fn u16(&mut self) -> Decoded<u16> {
        self.array().map(u16::from_le_bytes)
    }

    pub(super) fn u32(&mut self) -> Decoded<u32> {
        self.array().map(u32::from_le_bytes)
    }

    pub(super) fn u64(&mut self) -> Decoded<u64> {
        self.array().map(u64::from_le_bytes)
    }

    pub(super) fn u128(&mut self) -> Decoded<u128> {
        self.array().map(u128::from_le_bytes)
    }

    pub(super) fn flag(&mut self) -> Decoded<bool> {
        let at = self.error();
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(at),
        }
    }

    /// Reads a number of elements of at least `element_bytes` each. Rejects a number that exceeds the remaining bytes.
    pub(super) fn count(&mut self, element_bytes: usize) -> Decoded<usize> {
        let at = self.error();
        let count = self.u32()? as usize;
        let left = self.bytes.len() - self.offset;
        if count
            .checked_mul(element_bytes)
            .is_none_or(|bytes| bytes > left)
        {
            Err(at)
        } else {
            Ok(count)
        }
    }

    pub(super) fn tip(&mut self) -> Decoded<Tip> {
        Ok(Tip {
            path: PathId(self.u128()?),
            depth: self.u32()?,
            tags: Tags {
                block: self.u32()?,
                anchor: self.u32()?,
            },
        })
    }

    /// Reads a tip that is not the root.
    pub(super) fn placed_tip(&mut self) -> Decoded<Tip> {
        let (at, tip) = (self.error(), self.tip()?);
        if (1..=CHAIN_BLOCKS_MAX).contains(&tip.depth) {
            Ok(tip)
        } else {
            Err(at)
        }
    }

    /// Reads a text with its length.
    pub(super) fn str(&mut self) -> Decoded<&'a str> {
        let (at, len) = (self.error(), usize::from(self.u16()?));
        if len > NAME_BYTES_MAX {
            return Err(at);
        }
        std::str::from_utf8(self.take(len)?).map_err(|_| at)
    }

    pub(super) fn hashes(&mut self, count: usize) -> Decoded<Vec<BlockHash>> {
        let (words, _) = self.take(8 * count)?.as_chunks();
        Ok(words
            .iter()
            .map(|word| BlockHash(u64::from_le_bytes(*word)))
            .collect())
    }

    pub(super) const fn is_at_end(&self) -> bool {
        self.offset == self.bytes.len()
    }

    pub(super) const fn end(&self) -> Decoded<()> {
        if self.is_at_end() {
            Ok(())
        } else {
            Err(self.error())
        }
    }
}

/// Writes values.
#[derive(Default)]
pub(super) struct ByteWriter {
    pub(super) bytes: Vec<u8>,
}

impl ByteWriter {
    pub(super) fn with_capacity(bytes: usize) -> Self {
        Self {
            bytes: Vec::with_capacity(bytes),
        }
    }

    pub(super) fn u8(&mut self, value: u8) {
        self.bytes.push(value);
    }

    pub(super) fn u16(&mut self, value: u16) {
        self.bytes.extend_from_slice(&value.to_le_bytes());
    }

    pub(super) fn u32(&mut self, value: u32) {
        self.bytes.extend_from_slice(&value.to_le_bytes());
    }

    pub(super) fn u64(&mut self, value: u64) {
        self.bytes.extend_from_slice(&value.to_le_bytes());
    }

    pub(super) fn u128(&mut self, value: u128) {
        self.bytes.extend_from_slice(&value.to_le_bytes());
    }

    pub(super) fn flag(&mut self, value: bool) {
        self.u8(u8::from(value));
    }

    pub(super) fn tip(&mut self, tip: Tip) {
        self.u128(tip.path.0);
        [tip.depth, tip.tags.block, tip.tags.anchor]
            .into_iter()
            .for_each(|word| self.u32(word));
    }

    pub(super) fn hashes(&mut self, hashes: &[BlockHash]) {
        self.bytes
            .extend(hashes.iter().flat_map(|hash| hash.0.to_le_bytes()));
    }

    pub(super) fn count(&mut self, count: usize) {
        self.u32(u32::try_from(count).expect("blobs have far fewer than 4 Gi elements"));
    }
}
