//! A bounds-checked reader and a writer for packed little-endian values.

use crate::hash::{BlockHash, PathId};
use crate::limits::{CHAIN_BLOCKS_MAX, NAME_BYTES_MAX};
use crate::state::address::{Tags, Tip};

/// The input is malformed, exceeds a limit or contains an invalid value. The cause is a faulty peer or data corruption.
/// No state has changed, and the caller should close the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot parse the bytes at offset {offset}")]
pub struct DecodeError {
    /// Offset at which reading failed.
    pub offset: usize,
}

pub(super) type Decoded<T> = Result<T, DecodeError>;

/// A cursor over encoded bytes. Errors report the offset of the truncated or invalid value.
pub(super) struct ByteReader<'a> {
    bytes: &'a [u8],
    offset: usize,
}

impl<'a> ByteReader<'a> {
    pub(super) const fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, offset: 0 }
    }

    /// Creates an error for the current offset. Call this before reading a value that needs validation, so that the
    /// error points to the value's start.
    pub(super) const fn error_here(&self) -> DecodeError {
        DecodeError {
            offset: self.offset,
        }
    }

    /// Reads the next `len` bytes.
    pub(super) fn take(&mut self, len: usize) -> Decoded<&'a [u8]> {
        let end = self
            .offset
            .checked_add(len)
            .filter(|end| *end <= self.bytes.len())
            .ok_or(self.error_here())?;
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

    /// Reads a boolean, which must be encoded as 0 or 1.
    pub(super) fn flag(&mut self) -> Decoded<bool> {
        let invalid_flag = self.error_here();
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(invalid_flag),
        }
    }

    /// Reads the length of a list whose elements take at least `element_bytes` each. Fails if the list cannot fit in
    /// the remaining input, so the result is safe to allocate for.
    pub(super) fn count(&mut self, element_bytes: usize) -> Decoded<usize> {
        let too_long = self.error_here();
        let count = self.u32()? as usize;

        let remaining_bytes = self.bytes.len() - self.offset;
        match count.checked_mul(element_bytes) {
            Some(list_bytes) if list_bytes <= remaining_bytes => Ok(count),
            _ => Err(too_long),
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

    /// Reads the tip of a placed chain, which must be neither empty nor too long.
    pub(super) fn placed_tip(&mut self) -> Decoded<Tip> {
        let invalid_depth = self.error_here();
        let tip = self.tip()?;
        if !(1..=CHAIN_BLOCKS_MAX).contains(&tip.depth) {
            return Err(invalid_depth);
        }
        Ok(tip)
    }

    /// Reads a length-prefixed UTF-8 string of at most [`NAME_BYTES_MAX`] bytes.
    pub(super) fn str(&mut self) -> Decoded<&'a str> {
        let invalid_string = self.error_here();
        let len = usize::from(self.u16()?);
        if len > NAME_BYTES_MAX {
            return Err(invalid_string);
        }
        std::str::from_utf8(self.take(len)?).map_err(|_| invalid_string)
    }

    pub(super) fn hashes(&mut self, count: usize) -> Decoded<Vec<BlockHash>> {
        let (words, _) = self.take(size_of::<BlockHash>() * count)?.as_chunks();
        Ok(words
            .iter()
            .map(|word| BlockHash(u64::from_le_bytes(*word)))
            .collect())
    }

    pub(super) const fn is_at_end(&self) -> bool {
        self.offset == self.bytes.len()
    }

    /// Fails if any input remains.
    pub(super) const fn expect_end(&self) -> Decoded<()> {
        if self.is_at_end() {
            Ok(())
        } else {
            Err(self.error_here())
        }
    }
}

/// Appends values to a buffer, in the format that [`ByteReader`] reads.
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
        self.u32(tip.depth);
        self.u32(tip.tags.block);
        self.u32(tip.tags.anchor);
    }

    pub(super) fn hashes(&mut self, hashes: &[BlockHash]) {
        self.bytes
            .extend(hashes.iter().flat_map(|hash| hash.0.to_le_bytes()));
    }

    /// Writes the length of a list.
    pub(super) fn count(&mut self, count: usize) {
        self.u32(u32::try_from(count).expect("the element count should fit in a u32"));
    }
}
