//! Tracks WebSocket frame boundaries ([RFC 6455, 5.2](https://www.rfc-editor.org/rfc/rfc6455#section-5.2)), so that the
//! gateway can insert a Close frame between two frames.

/// First byte of a Close frame.
const CLOSE: u8 = 0x88;

/// Why the gateway ends a session ([RFC 6455, 7.4.1](https://www.rfc-editor.org/rfc/rfc6455#section-7.4.1)).
#[derive(Clone, Copy)]
pub(super) enum CloseStatus {
    GoingAway = 1001,
    PolicyViolation = 1008,
}

/// The current position in a stream of server-to-client frames, which are never masked.
#[derive(Default)]
pub(super) struct Frames {
    /// The received part of a header, at most ten bytes.
    header: Vec<u8>,
    payload_left: u64,
    has_closed: bool,
}

impl Frames {
    /// Consumes the next bytes of the stream, skipping payloads and collecting each header byte by byte.
    pub(super) fn advance(&mut self, mut data: &[u8]) {
        loop {
            let skipped = self.payload_left.min(data.len() as u64);
            self.payload_left -= skipped;
            let Some((byte, rest)) = data[skipped as usize..].split_first() else {
                return;
            };
            data = rest;
            self.header.push(*byte);

            // The second byte holds a 7-bit payload length. 126 and 127 mean that a 16-bit or 64-bit length follows.
            let short_length = self.header.get(1).map(|byte| byte & 0x7f);
            let length_bytes = match (short_length, self.header.len()) {
                (Some(..126), 2) => &self.header[1..],
                (Some(126), 4) | (Some(127), 10) => &self.header[2..],
                // The header is still incomplete.
                _ => continue,
            };

            self.payload_left = length_bytes
                .iter()
                .fold(0, |length, byte| length << 8 | u64::from(*byte));
            self.has_closed |= self.header[0] == CLOSE;
            self.header.clear();
        }
    }

    /// Returns a lower bound on the bytes remaining in the current frame, which is 0 only at a frame boundary.
    pub(super) fn missing(&self) -> u64 {
        self.payload_left.max((!self.header.is_empty()).into())
    }

    /// Returns a Close frame, unless the server has sent one.
    pub(super) fn close(&self, status: CloseStatus) -> Option<[u8; 4]> {
        let [high, low] = (status as u16).to_be_bytes();
        (!self.has_closed).then_some([CLOSE, 2, high, low])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boundaries_are_found_for_each_form_of_length_and_each_split() {
        let (mut bytes, mut ends) = (Vec::new(), Vec::new());
        for (header, length) in [
            (&[0x89, 0][..], 0),
            (&[0x01, 125], 125),
            (&[0x80, 126, 1, 2], 258),
            (&[0x82, 127, 0, 0, 0, 0, 0, 1, 0, 3], 65_539),
        ] {
            bytes.extend([header, &vec![CLOSE; length]].concat());
            ends.push(bytes.len());
        }
        for size in [1, 3, 129, bytes.len()] {
            let (mut frames, mut at) = (Frames::default(), 0);
            for piece in bytes.chunks(size) {
                frames.advance(piece);
                at += piece.len();
                assert_eq!(frames.missing() == 0, ends.contains(&at), "{at}");
            }
            assert!(frames.close(CloseStatus::GoingAway).is_some());
            frames.advance(&[CLOSE, 0]);
            assert!(frames.close(CloseStatus::GoingAway).is_none());
        }
    }
}
