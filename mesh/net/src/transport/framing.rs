//! Length-prefixed framing for QUIC streams.
//!
//! A stream starts with one byte that identifies its kind, followed by frames with a little-endian `u32` length prefix.
//! The first frame on the control stream is a [`Hello`], which shows that the sender accepted the peer's certificate.
//!
//! Every length is checked before a buffer is allocated (I9: memory is bounded).

use std::net::SocketAddr;

use bytes::Bytes;
use covey_crdt::id::ReplicaId;
use covey_mesh::limits::{FRAME_BYTES_MAX, WIRE_VERSION};
use quinn::{ConnectionError, ReadError, ReadExactError, RecvStream, WriteError};

const HELLO_BYTES_MAX: u32 = 128;
const _: () = assert!(FRAME_BYTES_MAX <= u32::MAX as usize);
const HELLO_MAGIC: &[u8; 6] = b"covey\x01";

/// Why a stream can no longer be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FrameError {
    /// The peer sent a length prefix that exceeds the limit. The caller must close the connection.
    #[error("a frame of {bytes} bytes exceeds the limit")]
    TooLong {
        /// The length.
        bytes: u32,
    },
    /// The connection has ended.
    #[error("the connection ended")]
    ConnectionLost,
    /// The peer reset, stopped or truncated the stream while the connection was still open. Frames may have been lost,
    /// so the caller must close the connection.
    #[error("a stream ended within a frame, or was reset or refused")]
    Truncated,
    /// The sender finished the stream cleanly between two frames, as it does when shutting down.
    #[error("the stream ended")]
    Finished,
}

impl From<ReadExactError> for FrameError {
    fn from(error: ReadExactError) -> Self {
        match error {
            ReadExactError::ReadError(ReadError::ConnectionLost(_)) => Self::ConnectionLost,
            ReadExactError::ReadError(_) | ReadExactError::FinishedEarly(_) => Self::Truncated,
        }
    }
}

impl From<WriteError> for FrameError {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::ConnectionLost(_) => Self::ConnectionLost,
            WriteError::Stopped(_) | WriteError::ClosedStream | WriteError::ZeroRttRejected => {
                Self::Truncated
            }
        }
    }
}

impl From<ConnectionError> for FrameError {
    fn from(_: ConnectionError) -> Self {
        Self::ConnectionLost
    }
}

/// Reads a stream's first byte, which identifies a traffic class, the proof stream or the question stream.
pub(crate) async fn read_kind(stream: &mut RecvStream) -> Result<u8, FrameError> {
    let mut byte = [0];
    stream.read_exact(&mut byte).await?;
    Ok(byte[0])
}

/// Reads a replication protocol frame.
pub(crate) async fn read_frame(stream: &mut RecvStream) -> Result<Bytes, FrameError> {
    read_bounded(stream, FRAME_BYTES_MAX as u32).await
}

/// Reads a frame of at most `bytes_max` bytes.
pub(crate) async fn read_bounded(
    stream: &mut RecvStream,
    bytes_max: u32,
) -> Result<Bytes, FrameError> {
    let mut length = [0; 4];
    match stream.read_exact(&mut length).await {
        Ok(()) => {}
        Err(ReadExactError::FinishedEarly(0)) => return Err(FrameError::Finished),
        Err(error) => return Err(error.into()),
    }

    let bytes = u32::from_le_bytes(length);
    if bytes > bytes_max {
        return Err(FrameError::TooLong { bytes });
    }

    let mut frame = vec![0; bytes as usize];
    stream.read_exact(&mut frame).await?;
    Ok(frame.into())
}

/// Returns the length prefix of a frame.
pub(crate) fn length_prefix(frame: &[u8]) -> Bytes {
    let bytes = u32::try_from(frame.len()).expect("the frame length should fit in a u32");
    Bytes::copy_from_slice(&bytes.to_le_bytes())
}

/// Returns the chunks to write for a protocol frame, including its length prefix.
///
/// A frame's first two bytes hold this build's wire version. They are replaced if the connection negotiated a different
/// `version`.
pub(crate) fn with_header(frame: Bytes, version: u16) -> [Bytes; 2] {
    if version == WIRE_VERSION {
        return [length_prefix(&frame), frame];
    }
    let header = [&length_prefix(&frame)[..], &version.to_le_bytes()].concat();
    [header.into(), frame.slice(2..)]
}

/// The first frame of the control stream. A later version can append a zero byte and more fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    /// The sender's replica ID, which must match its certificate.
    pub(crate) replica_id: ReplicaId,
    /// The dialler's sequence number for this connection. The accepting side sends 0.
    pub(crate) dial: u64,
    /// Address at which the sender accepts connections.
    pub(crate) advertised: SocketAddr,
    /// A hash of the sender's cluster name.
    pub(crate) cluster: u64,
    /// Whether the sender dialled an address that it only remembers, so that meeting another cluster is no fault.
    pub(crate) is_from_memory: bool,
}

impl Hello {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = HELLO_MAGIC.to_vec();
        bytes.extend_from_slice(&self.replica_id.0.to_le_bytes());
        bytes.extend_from_slice(&self.dial.to_le_bytes());
        bytes.extend_from_slice(&self.cluster.to_le_bytes());
        bytes.push(self.is_from_memory.into());
        bytes.extend_from_slice(self.advertised.to_string().as_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let rest = bytes.strip_prefix(HELLO_MAGIC)?;
        let (replica_id, rest) = rest.split_first_chunk::<16>()?;
        let (dial, rest) = rest.split_first_chunk::<8>()?;
        let (cluster, rest) = rest.split_first_chunk::<8>()?;
        let (is_from_memory, rest) = rest.split_first()?;
        let address = rest.split(|byte| *byte == 0).next()?;
        Some(Self {
            replica_id: ReplicaId(u128::from_le_bytes(*replica_id)),
            dial: u64::from_le_bytes(*dial),
            cluster: u64::from_le_bytes(*cluster),
            is_from_memory: *is_from_memory != 0,
            advertised: std::str::from_utf8(address).ok()?.parse().ok()?,
        })
    }

    /// Reads a hello. Returns `Ok(None)` if the frame does not parse.
    pub(crate) async fn read(stream: &mut RecvStream) -> Result<Option<Self>, FrameError> {
        Ok(Self::decode(&read_bounded(stream, HELLO_BYTES_MAX).await?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_has_the_version_of_its_link() {
        let frame = Bytes::from([&WIRE_VERSION.to_le_bytes()[..], b"abc"].concat());
        for version in [WIRE_VERSION, WIRE_VERSION - 1] {
            let expected = [&[5, 0, 0, 0], &version.to_le_bytes()[..], b"abc"].concat();
            assert_eq!(with_header(frame.clone(), version).concat(), expected);
        }
    }

    #[test]
    fn a_hello_round_trips_and_a_truncated_one_does_not_parse() {
        for advertised in ["10.1.2.3:7946", "[2001:db8::1]:65535"] {
            let hello = Hello {
                replica_id: ReplicaId(5),
                dial: 9,
                cluster: 3,
                is_from_memory: true,
                advertised: advertised.parse().expect("an address"),
            };
            let bytes = hello.encode();
            assert!(bytes.len() <= HELLO_BYTES_MAX as usize);
            assert_eq!(Hello::decode(&bytes), Some(hello.clone()));
            let later = [&bytes[..], b"\0\xffadded"].concat();
            assert_eq!(Hello::decode(&later), Some(hello));
            for cut in 0..bytes.len() - 5 {
                assert_eq!(Hello::decode(&bytes[..cut]), None, "cut at {cut}");
            }
        }
    }
}
