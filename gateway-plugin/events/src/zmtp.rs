//! A minimal client for [ZMTP 3.0](https://rfc.zeromq.org/spec/23/), ZeroMQ's wire protocol. It supports
//! [subscriptions](https://rfc.zeromq.org/spec/29/) for live KV events, and [requests](https://rfc.zeromq.org/spec/28/)
//! for replaying missed ones.
//!
//! Engines are untrusted, so message limits are checked before allocating, and connecting has a timeout. The `zeromq`
//! crate is not suitable, because it allocates as much memory as a frame header claims.

use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Maximum size of a message in bytes.
const MESSAGE_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// Maximum number of frames in a message.
const FRAMES_MAX: usize = 8;
/// The read buffer size, and also the most that is allocated for a frame before its data arrives.
const BUFFER_BYTES: usize = 64 * 1024;
/// The total time allowed for connecting, the handshake and sending the first message.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection may be idle before the first TCP keepalive probe.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(5);
/// The time between TCP keepalive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// How many unanswered probes close the connection.
const KEEPALIVE_RETRIES: u32 = 3;
/// How much of an unexpected handshake reply is quoted in the error message.
const QUOTED_REPLY_BYTES_MAX: usize = 100;

/// Frame flag: more frames follow in this message.
const MORE: u8 = 1;
/// Frame flag: the body size takes 8 bytes instead of 1.
const LONG: u8 = 2;
/// Frame flag: the frame is a protocol command, not part of a message.
const COMMAND: u8 = 4;

// A greeting starts with a signature, followed by the protocol version and the name of the security mechanism.
const SIGNATURE_BYTES: usize = 10;
const MAJOR_VERSION_OFFSET: usize = 10;
const MECHANISM_RANGE: Range<usize> = 12..32;

/// Our greeting, for version 3.0 and the NULL security mechanism. With this version, engines send no heartbeats.
const GREETING: [u8; 64] = {
    let mut bytes = [0; 64];
    bytes[0] = 0xff;
    bytes[SIGNATURE_BYTES - 1] = 0x7f;
    bytes[MAJOR_VERSION_OFFSET] = 3;
    bytes[MECHANISM_RANGE.start] = b'N';
    bytes[MECHANISM_RANGE.start + 1] = b'U';
    bytes[MECHANISM_RANGE.start + 2] = b'L';
    bytes[MECHANISM_RANGE.start + 3] = b'L';
    bytes
};

/// The start of a READY command: its length-prefixed name.
const READY_PREFIX: &[u8] = b"\x05READY";

/// The ZeroMQ socket types at the two ends of a connection.
#[derive(Clone, Copy)]
struct SocketTypes {
    local: &'static str,
    peer: &'static str,
}

impl SocketTypes {
    const SUBSCRIPTION: Self = Self {
        local: "SUB",
        peer: "PUB",
    };
    const REQUEST: Self = Self {
        local: "DEALER",
        peer: "ROUTER",
    };
}

/// A connection to one of an engine's ZeroMQ sockets.
pub struct ZmtpSocket(BufReader<TcpStream>);

impl ZmtpSocket {
    /// Connects to the PUB socket at `address` (`host:port`), and subscribes to all topics that start with `topic`.
    ///
    /// # Errors
    /// If the connection fails or times out, or the peer is not a compatible PUB socket.
    pub async fn subscribe(address: &str, topic: &[u8]) -> io::Result<Self> {
        // In version 3.0, a subscription is a message that starts with the byte 1.
        Self::connect(
            address,
            SocketTypes::SUBSCRIPTION,
            &[&[b"\x01", topic].concat()],
        )
        .await
    }

    /// Connects to the ROUTER socket at `address` (`host:port`), and sends `frames` as one request. The engine may
    /// respond with any number of messages.
    ///
    /// # Errors
    /// If the connection fails or times out, or the peer is not a compatible ROUTER socket.
    pub async fn request(address: &str, frames: &[&[u8]]) -> io::Result<Self> {
        Self::connect(address, SocketTypes::REQUEST, frames).await
    }

    /// Connects, performs the handshake, and sends `frames` as the first message, all within [`CONNECT_TIMEOUT`].
    async fn connect(address: &str, types: SocketTypes, frames: &[&[u8]]) -> io::Result<Self> {
        let connecting = async {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;

            // ZMTP 3.0 has no heartbeats, so only TCP keepalive can tell a dead connection from an idle one.
            let keepalive = TcpKeepalive::new()
                .with_time(KEEPALIVE_IDLE)
                .with_interval(KEEPALIVE_INTERVAL)
                .with_retries(KEEPALIVE_RETRIES);
            SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;

            let mut stream = BufReader::with_capacity(BUFFER_BYTES, stream);
            handshake(&mut stream, types).await?;

            for (index, body) in frames.iter().enumerate() {
                let flags = if index + 1 < frames.len() { MORE } else { 0 };
                stream.write_all(&frame(flags, body)).await?;
            }
            Ok(Self(stream))
        };
        timeout(CONNECT_TIMEOUT, connecting).await?
    }

    /// Waits for the next message, and returns its frames.
    ///
    /// # Errors
    /// If the connection closes, or the message is malformed or too large.
    pub async fn receive(&mut self) -> io::Result<Vec<Bytes>> {
        receive(&mut self.0).await
    }
}

fn protocol_error(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

/// Encodes one frame, always with an 8-byte size.
fn frame(flags: u8, body: &[u8]) -> Vec<u8> {
    [
        &[flags | LONG][..],
        &(body.len() as u64).to_be_bytes(),
        body,
    ]
    .concat()
}

/// Exchanges greetings and READY commands, and checks that the peer has the expected socket type.
async fn handshake(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    types: SocketTypes,
) -> io::Result<()> {
    let SocketTypes { local, peer } = types;
    stream
        .write_all(&[&GREETING[..], &ready_command(local)].concat())
        .await?;

    read_greeting(stream).await?;
    let (flags, body_bytes) = read_header(stream).await?;
    let body = read_body(stream, body_bytes).await?;

    // Search for the socket type instead of parsing the command's properties, none of which are needed otherwise.
    let is_ready = flags & COMMAND != 0 && body.starts_with(READY_PREFIX);
    let has_expected_type = body.windows(peer.len()).any(|part| part == peer.as_bytes());
    if !is_ready || !has_expected_type {
        let reply = body[..body.len().min(QUOTED_REPLY_BYTES_MAX)].escape_ascii();
        return Err(protocol_error(format!(
            "the port does not belong to a {peer} socket: {reply}"
        )));
    }
    Ok(())
}

/// Encodes a READY command that announces `socket_type` and an empty identity. Each property name has a 1-byte length
/// prefix, and each value has a 4-byte one.
fn ready_command(socket_type: &str) -> Vec<u8> {
    let parts = [
        READY_PREFIX,
        b"\x0bSocket-Type",
        &(socket_type.len() as u32).to_be_bytes(),
        socket_type.as_bytes(),
        b"\x08Identity\0\0\0\0",
    ];
    frame(COMMAND, &parts.concat())
}

/// Reads the peer's greeting, and checks that it speaks ZMTP 3 or later with the NULL security mechanism.
async fn read_greeting(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<()> {
    let mut greeting = [0; GREETING.len()];

    // Check the signature before waiting for the rest, so that a different protocol fails fast instead of timing out.
    // Only the signature's first and last bytes are significant.
    stream.read_exact(&mut greeting[..SIGNATURE_BYTES]).await?;
    let last = SIGNATURE_BYTES - 1;
    if greeting[0] != GREETING[0] || greeting[last] != GREETING[last] {
        return Err(protocol_error(
            "the port does not use ZeroMQ: is it the port for KV events?",
        ));
    }

    stream.read_exact(&mut greeting[SIGNATURE_BYTES..]).await?;
    if greeting[MAJOR_VERSION_OFFSET] < GREETING[MAJOR_VERSION_OFFSET]
        || greeting[MECHANISM_RANGE] != GREETING[MECHANISM_RANGE]
    {
        return Err(protocol_error(
            "the engine requires a different ZeroMQ version or security mechanism",
        ));
    }
    Ok(())
}

/// Reads frames until a message is complete, enforcing the size limits and skipping protocol commands.
async fn receive(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<Bytes>> {
    let mut frames = Vec::new();
    let mut remaining_bytes = MESSAGE_BYTES_MAX;

    loop {
        let (flags, body_bytes) = read_header(stream).await?;
        if body_bytes > remaining_bytes || frames.len() == FRAMES_MAX {
            return Err(protocol_error(format!(
                "a message has more than {MESSAGE_BYTES_MAX} bytes or {FRAMES_MAX} frames"
            )));
        }

        let body = read_body(stream, body_bytes).await?;
        if flags & COMMAND != 0 {
            // In version 3.0, no command after the handshake requires a reply.
            continue;
        }

        remaining_bytes -= body_bytes;
        frames.push(body.into());
        if flags & MORE == 0 {
            return Ok(frames);
        }
    }
}

/// Reads a frame header, and returns the flags and the body size in bytes.
async fn read_header(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<(u8, u64)> {
    let flags = stream.read_u8().await?;
    if flags & !(MORE | LONG | COMMAND) != 0 {
        return Err(protocol_error(format!(
            "a frame has unknown flags {flags:#04x}"
        )));
    }

    let bytes = if flags & LONG == 0 {
        stream.read_u8().await?.into()
    } else {
        stream.read_u64().await?
    };
    Ok((flags, bytes))
}

/// Reads a frame body. The buffer grows only as data arrives, so a bogus size cannot cause a large allocation.
async fn read_body(stream: &mut (impl AsyncRead + Unpin), bytes: u64) -> io::Result<Vec<u8>> {
    let mut body = Vec::with_capacity(bytes.min(BUFFER_BYTES as u64) as usize);
    stream
        .take(bytes.min(MESSAGE_BYTES_MAX))
        .read_to_end(&mut body)
        .await?;
    if body.len() as u64 == bytes {
        Ok(body)
    } else {
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}

/// The fuzzing entry point. Parses `bytes` as a publisher's side of a connection, and returns the number of messages
/// before the first error.
#[cfg(feature = "fuzzing")]
#[must_use]
pub fn read_zmtp(bytes: &[u8]) -> usize {
    let mut stream = tokio::io::join(bytes, tokio::io::sink());
    let mut message_count = 0;

    let read_all = async {
        if handshake(&mut stream, SocketTypes::SUBSCRIPTION)
            .await
            .is_ok()
        {
            while receive(&mut stream).await.is_ok() {
                message_count += 1;
            }
        }
    };
    futures_util::FutureExt::now_or_never(read_all).expect("reading from memory should not block");
    message_count
}

#[cfg(test)]
mod tests;
