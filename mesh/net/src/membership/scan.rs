//! Checks a membership message before chitchat decodes it. Chitchat's decoder does not limit its output: a message of
//! 65 kB can expand to 195 MB. These checks cover the outer structure and the expanded size.
//!
//! Sources of the format: chitchat 0.13 `message_serialize.rs` and `serialize.rs`; zstd frame format, RFC 8878 sections
//! 3.1.1.1 and 3.1.1.2.

/// Bytes of the largest datagram that chitchat sends.
pub(super) const MESSAGE_BYTES_MAX: u32 = 65_507;
/// Expanded size of all blocks of a message.
const EXPANDED_BYTES_MAX: u64 = 256 * 1024;
/// Blocks in a message.
const BLOCKS_MAX: usize = 64;

const MAGIC: [u8; 2] = 45_139u16.to_le_bytes();
const VERSION: u8 = 1;
const ZSTD_MAGIC: [u8; 4] = 0xfd2f_b528_u32.to_le_bytes();

/// Reason for rejecting a message. Fault: peer. The message is dropped and counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum RejectMessage {
    /// It is not a message of the supported version.
    #[error("not a membership message")]
    Shape,
    /// It has too many blocks, its expanded size is too large, or a block does not state its size.
    #[error("the expanded membership message is too large")]
    TooLarge,
}

/// Checks a message.
pub(super) fn scan(message: &[u8]) -> Result<(), RejectMessage> {
    if message.len() > MESSAGE_BYTES_MAX as usize {
        return Err(RejectMessage::Shape);
    }
    let mut scan = Scan {
        rest: message,
        blocks: 0,
        expanded: 0,
    };
    if scan.take(2)? != MAGIC || scan.byte()? != VERSION {
        return Err(RejectMessage::Shape);
    }
    match scan.byte()? {
        // Syn: digest, cluster name.
        0 => {
            scan.stream()?;
            let length = scan.u16()?;
            scan.take(length)?;
        }
        // SynAck: digest, delta.
        1 => {
            scan.stream()?;
            scan.stream()?;
        }
        // Ack: delta.
        2 => scan.stream()?,
        // Wrong cluster.
        3 => {}
        _ => return Err(RejectMessage::Shape),
    }
    if scan.rest.is_empty() {
        Ok(())
    } else {
        Err(RejectMessage::Shape)
    }
}

struct Scan<'a> {
    rest: &'a [u8],
    blocks: usize,
    expanded: u64,
}

impl<'a> Scan<'a> {
    fn take(&mut self, bytes: usize) -> Result<&'a [u8], RejectMessage> {
        let (taken, rest) = self
            .rest
            .split_at_checked(bytes)
            .ok_or(RejectMessage::Shape)?;
        self.rest = rest;
        Ok(taken)
    }

    fn byte(&mut self) -> Result<u8, RejectMessage> {
        Ok(self.take(1)?[0])
    }

    fn u16(&mut self) -> Result<usize, RejectMessage> {
        let bytes = self.take(2)?;
        Ok(usize::from(u16::from_le_bytes([bytes[0], bytes[1]])))
    }

    /// Checks a sequence of blocks: kind, length, bytes. Kind 0 ends it.
    fn stream(&mut self) -> Result<(), RejectMessage> {
        loop {
            let kind = self.byte()?;
            if kind == 0 {
                return Ok(());
            }
            let length = self.u16()?;
            let block = self.take(length)?;
            self.expanded += match kind {
                1 => zstd_content_bytes(block).ok_or(RejectMessage::TooLarge)?,
                2 => block.len() as u64,
                _ => return Err(RejectMessage::Shape),
            };
            self.blocks += 1;
            if self.blocks > BLOCKS_MAX || self.expanded > EXPANDED_BYTES_MAX {
                return Err(RejectMessage::TooLarge);
            }
        }
    }
}

/// Returns the expanded size of a block. It must be exactly one zstd frame that states its content size, which the
/// decoder enforces.
fn zstd_content_bytes(block: &[u8]) -> Option<u64> {
    let rest = block.strip_prefix(&ZSTD_MAGIC)?;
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
    let rest = rest.get(window_bytes + dictionary_bytes..)?;
    let (size, rest) = rest.split_at_checked(size_bytes)?;
    let mut content = size
        .iter()
        .rev()
        .fold(0u64, |sum, byte| sum << 8 | u64::from(*byte));
    if size_bytes == 2 {
        content += 256;
    }
    let checksum_bytes = if descriptor & 4 != 0 { 4 } else { 0 };
    (skip_zstd_blocks(rest)?.len() == checksum_bytes).then_some(content)
}

/// Skips the blocks of a zstd frame and returns the remaining bytes.
fn skip_zstd_blocks(mut rest: &[u8]) -> Option<&[u8]> {
    loop {
        let (header, after) = rest.split_first_chunk::<3>()?;
        let header = u32::from_le_bytes([header[0], header[1], header[2], 0]);
        let size = (header >> 3) as usize;
        let stored = match header >> 1 & 3 {
            0 | 2 => size,
            // One byte repeated `size` times.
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
                Err(RejectMessage::Shape)
            );
        }
    }

    #[test]
    fn a_message_of_many_expanding_blocks_is_rejected() {
        let message_body = [block(1, &repeated(65_000, 65_000)).repeat(3_000), vec![0]].concat();
        assert!(message_body.len() < MESSAGE_BYTES_MAX as usize);
        assert_eq!(
            scan(&message(2, &message_body)),
            Err(RejectMessage::TooLarge)
        );
        let many = [block(2, b"x").repeat(BLOCKS_MAX + 1), vec![0]].concat();
        assert_eq!(scan(&message(2, &many)), Err(RejectMessage::TooLarge));
    }

    #[test]
    fn a_block_that_hides_its_expanded_size_is_rejected() {
        let two = [repeated(10, 10), repeated(60_000, 60_000)].concat();
        let nameless = [&ZSTD_MAGIC[..], &[0x00, 0x50], &[3, 0, 0], &[0]].concat();
        for hidden in [two, nameless, b"no zstd frame".to_vec(), Vec::new()] {
            let body = [block(1, &hidden), vec![0]].concat();
            assert_eq!(scan(&message(2, &body)), Err(RejectMessage::TooLarge));
        }
    }

    #[test]
    fn other_versions_and_kinds_are_rejected() {
        let mut old = message(3, &[]);
        old[2] = 0;
        assert_eq!(scan(&old), Err(RejectMessage::Shape));
        assert_eq!(scan(&message(4, &[])), Err(RejectMessage::Shape));
        assert_eq!(scan(b""), Err(RejectMessage::Shape));
        assert_eq!(
            scan(&vec![0; MESSAGE_BYTES_MAX as usize + 1]),
            Err(RejectMessage::Shape)
        );
    }
}
