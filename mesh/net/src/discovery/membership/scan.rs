//! Protects chitchat, the gossip library, from decompression bombs.
//!
//! Chitchat's decoder does not limit its output, so a 65 kB message can expand to 195 MB. This module validates a
//! message's outer structure and decompressed size without decompressing it.
//!
//! The formats are defined in chitchat 0.13 (`message_serialize.rs` and `serialize.rs`) and, for zstd frames, in RFC
//! 8878, sections 3.1.1.1 and 3.1.1.2.

/// The size of the largest datagram that chitchat sends.
pub(super) const MESSAGE_BYTES_MAX: u32 = 65_507;
/// The limit on a message's total decompressed size.
const EXPANDED_BYTES_MAX: u64 = 256 * 1024;
/// The maximum number of blocks in a message.
const BLOCKS_MAX: usize = 64;

const MAGIC: [u8; 2] = 45_139u16.to_le_bytes();
const VERSION: u8 = 1;
const ZSTD_MAGIC: [u8; 4] = 0xfd2f_b528_u32.to_le_bytes();

// Chitchat's message types.
const SYN: u8 = 0;
const SYN_ACK: u8 = 1;
const ACK: u8 = 2;
const BAD_CLUSTER: u8 = 3;

// Chitchat's block types.
const NO_MORE_BLOCKS: u8 = 0;
const COMPRESSED_BLOCK: u8 = 1;
const UNCOMPRESSED_BLOCK: u8 = 2;

/// Why a peer's message was rejected. The caller drops and counts the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ScanError {
    /// The message is malformed or has an unsupported version.
    #[error("not a membership message")]
    Malformed,
    /// The message has too many blocks, decompresses to too many bytes, or has a block of unknown size.
    #[error("the expanded membership message is too large")]
    TooLarge,
}

/// Checks that a message is well formed and safe to decompress.
pub(super) fn scan(message: &[u8]) -> Result<(), ScanError> {
    if message.len() > MESSAGE_BYTES_MAX as usize {
        return Err(ScanError::Malformed);
    }

    let mut scan = Scan {
        rest: message,
        blocks: 0,
        expanded: 0,
    };
    if scan.take(2)? != MAGIC || scan.byte()? != VERSION {
        return Err(ScanError::Malformed);
    }

    match scan.byte()? {
        // A digest and the cluster name.
        SYN => {
            scan.stream()?;
            let length = scan.u16()?;
            scan.take(length)?;
        }
        // A digest and a delta.
        SYN_ACK => {
            scan.stream()?;
            scan.stream()?;
        }
        // A delta.
        ACK => scan.stream()?,
        BAD_CLUSTER => {}
        _ => return Err(ScanError::Malformed),
    }

    if scan.rest.is_empty() {
        Ok(())
    } else {
        Err(ScanError::Malformed)
    }
}

/// A cursor over a message, with running totals of its blocks and their decompressed bytes.
struct Scan<'a> {
    rest: &'a [u8],
    blocks: usize,
    expanded: u64,
}

impl<'a> Scan<'a> {
    fn take(&mut self, bytes: usize) -> Result<&'a [u8], ScanError> {
        let (taken, rest) = self
            .rest
            .split_at_checked(bytes)
            .ok_or(ScanError::Malformed)?;
        self.rest = rest;
        Ok(taken)
    }

    fn byte(&mut self) -> Result<u8, ScanError> {
        Ok(self.take(1)?[0])
    }

    fn u16(&mut self) -> Result<usize, ScanError> {
        let bytes = self.take(2)?;
        Ok(usize::from(u16::from_le_bytes([bytes[0], bytes[1]])))
    }

    /// Skips a sequence of blocks, each encoded as type, length and content, and enforces the size limits.
    fn stream(&mut self) -> Result<(), ScanError> {
        loop {
            let kind = self.byte()?;
            if kind == NO_MORE_BLOCKS {
                return Ok(());
            }

            let length = self.u16()?;
            let block = self.take(length)?;
            let expanded_bytes = match kind {
                COMPRESSED_BLOCK => zstd_content_bytes(block).ok_or(ScanError::TooLarge)?,
                UNCOMPRESSED_BLOCK => block.len() as u64,
                _ => return Err(ScanError::Malformed),
            };

            // The peer declares this size, so it can be as large as `u64::MAX`.
            self.expanded = self.expanded.saturating_add(expanded_bytes);
            self.blocks += 1;
            if self.blocks > BLOCKS_MAX || self.expanded > EXPANDED_BYTES_MAX {
                return Err(ScanError::TooLarge);
            }
        }
    }
}

/// Returns a block's decompressed size, or `None` unless the block is exactly one zstd frame that declares its size.
/// The declared size can be trusted, because the zstd decoder enforces it.
fn zstd_content_bytes(block: &[u8]) -> Option<u64> {
    let rest = block.strip_prefix(&ZSTD_MAGIC)?;

    // The frame header descriptor gives the widths of the optional header fields.
    let (descriptor, rest) = rest.split_first()?;
    let single_segment = descriptor & 0x20 != 0;
    let window_bytes = usize::from(!single_segment);
    let dictionary_bytes = [0, 1, 2, 4][usize::from(descriptor & 3)];
    let size_bytes = match descriptor >> 6 {
        0 if single_segment => 1,
        0 => return None,
        1 => 2,
        2 => 4,
        _ => 8,
    };

    // The content size is little-endian, and its two-byte form has an offset of 256.
    let rest = rest.get(window_bytes + dictionary_bytes..)?;
    let (size, rest) = rest.split_at_checked(size_bytes)?;
    let mut content = size
        .iter()
        .rev()
        .fold(0u64, |sum, byte| sum << 8 | u64::from(*byte));
    if size_bytes == 2 {
        content += 256;
    }

    // Only the optional checksum may follow the data. A second frame could hide more content.
    let checksum_bytes = if descriptor & 4 != 0 { 4 } else { 0 };
    (skip_zstd_blocks(rest)?.len() == checksum_bytes).then_some(content)
}

/// Skips the blocks of a zstd frame and returns the remaining bytes.
fn skip_zstd_blocks(mut rest: &[u8]) -> Option<&[u8]> {
    loop {
        // In a block header, bit 0 marks the last block, bits 1-2 hold the type, and the rest hold the size.
        let (header, after) = rest.split_first_chunk::<3>()?;
        let header = u32::from_le_bytes([header[0], header[1], header[2], 0]);
        let size = (header >> 3) as usize;
        let stored = match header >> 1 & 3 {
            // A raw or compressed block.
            0 | 2 => size,
            // A run-length block stores one byte, which is repeated `size` times.
            1 => 1,
            _ => return None,
        };
        rest = after.get(stored..)?;
        if header & 1 == 1 {
            return Some(rest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(kind: u8, body: &[u8]) -> Vec<u8> {
        [&MAGIC[..], &[VERSION, kind], body].concat()
    }

    /// Returns a zstd frame with `size` equal bytes of content that states the size `stated`.
    fn repeated(size: u32, stated: u32) -> Vec<u8> {
        let block = (size << 3 | 1 << 1 | 1).to_le_bytes();
        [
            &ZSTD_MAGIC[..],
            &[0xa0],
            &stated.to_le_bytes(),
            &block[..3],
            &[0],
        ]
        .concat()
    }

    fn block(kind: u8, bytes: &[u8]) -> Vec<u8> {
        let length = u16::try_from(bytes.len()).expect("a short block");
        [&[kind][..], &length.to_le_bytes(), bytes].concat()
    }

    #[test]
    fn complete_messages_are_accepted_and_truncated_ones_are_rejected() {
        let digest = [block(1, &repeated(100, 100)), block(2, b"plain"), vec![0]].concat();
        let syn = message(0, &[&digest[..], &[3, 0], b"abc"].concat());
        let syn_ack = message(1, &[digest.clone(), digest.clone()].concat());
        for whole in [syn, syn_ack, message(2, &digest), message(3, &[])] {
            assert_eq!(scan(&whole), Ok(()));
            for cut in 0..whole.len() {
                assert!(scan(&whole[..cut]).is_err(), "cut at {cut}");
            }
            assert_eq!(
                scan(&[&whole[..], &[0]].concat()),
                Err(ScanError::Malformed)
            );
        }
    }

    #[test]
    fn a_message_of_many_expanding_blocks_is_rejected() {
        let message_body = [block(1, &repeated(65_000, 65_000)).repeat(3_000), vec![0]].concat();
        assert!(message_body.len() < MESSAGE_BYTES_MAX as usize);
        assert_eq!(scan(&message(2, &message_body)), Err(ScanError::TooLarge));
        let many = [block(2, b"x").repeat(BLOCKS_MAX + 1), vec![0]].concat();
        assert_eq!(scan(&message(2, &many)), Err(ScanError::TooLarge));
    }

    #[test]
    fn a_huge_declared_size_cannot_wrap_the_total() {
        let declared_size = u64::MAX.to_le_bytes();
        let huge = [&ZSTD_MAGIC[..], &[0xe0], &declared_size, &[3, 0, 0], &[0]].concat();
        assert_eq!(zstd_content_bytes(&huge), Some(u64::MAX));

        let body = [block(2, b"plain"), block(1, &huge), vec![0]].concat();
        assert_eq!(scan(&message(2, &body)), Err(ScanError::TooLarge));
    }

    #[test]
    fn a_block_that_hides_its_expanded_size_is_rejected() {
        let two = [repeated(10, 10), repeated(60_000, 60_000)].concat();
        let nameless = [&ZSTD_MAGIC[..], &[0x00, 0x50], &[3, 0, 0], &[0]].concat();
        for hidden in [two, nameless, b"no zstd frame".to_vec(), Vec::new()] {
            let body = [block(1, &hidden), vec![0]].concat();
            assert_eq!(scan(&message(2, &body)), Err(ScanError::TooLarge));
        }
    }

    #[test]
    fn other_versions_and_kinds_are_rejected() {
        let mut old = message(3, &[]);
        old[2] = 0;
        assert_eq!(scan(&old), Err(ScanError::Malformed));
        assert_eq!(scan(&message(4, &[])), Err(ScanError::Malformed));
        assert_eq!(scan(b""), Err(ScanError::Malformed));
        assert_eq!(
            scan(&vec![0; MESSAGE_BYTES_MAX as usize + 1]),
            Err(ScanError::Malformed)
        );
    }
}
