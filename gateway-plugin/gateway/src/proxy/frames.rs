//! [`Frames`]: finds the boundaries of WebSocket frames
//! ([RFC 6455, 5.2](https://www.rfc-editor.org/rfc/rfc6455#section-5.2)), so that a Close frame can follow one.

/// First byte of a Close frame.
const CLOSE: u8 = 0x88;

/// Why the gateway ends a session ([RFC 6455, 7.4.1](https://www.rfc-editor.org/rfc/rfc6455#section-7.4.1)).
#[derive(Clone, Copy)]
pub(super) enum CloseStatus {
    GoingAway = 1001,
    PolicyViolation = 1008,
}

/// The position in the frames of a server, which have no mask.
#[derive(Default)]
pub(super) struct Frames {
    /// The received part of a header, at most ten bytes.
    header: Vec<u8>,
    payload_left: u64,
    has_closed: bool,
}

impl Frames {
    pub(super) fn advance(&mut self, mut data: &[u8]) {
        loop {
            let skipped = self.payload_left.min(data.len() as u64);
            self.payload_left -= skipped;
            let Some((byte, rest)) = data[skipped as usize..].split_first() else {
                return;
            };
            data = rest;
            self.header.push(*byte);
            let length = match (self.header.get(1).map(|it| it & 0x7f), self.header.len()) {
                (Some(..126), 2) => &self.header[1..],
                (Some(126), 4) | (Some(127), 10) => &self.header[2..],
                _ => continue,
            };
            self.payload_left = length.iter().fold(0, |sum, it| sum << 8 | u64::from(*it));
            self.has_closed |= self.header[0] == CLOSE;
            self.header.clear();
        }
    }

    /// Returns the number of further bytes that certainly belong to the current frame; 0 between two frames.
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
