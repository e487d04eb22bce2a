//! A client of [ZMTP 3.0](https://rfc.zeromq.org/spec/23/), the protocol of ZeroMQ, with the parts
//! that KV events need: [subscriptions](https://rfc.zeromq.org/spec/29/), and
//! [requests](https://rfc.zeromq.org/spec/28/) for replays.
//!
//! Engines are untrusted. The limits of a message are checked before memory is allocated, and
//! connecting has a deadline. The crate `zeromq` is not used, because it allocates as much memory as
//! a frame claims.

use std::io;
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
/// Size of the read buffer, and initial capacity of large frames.
const BUFFER_BYTES: usize = 64 * 1024;
/// Timeout for connecting, the handshake and the first message.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Idle time before the operating system checks a connection, time between two checks, and number of failed checks that
/// close it.
const KEEP_ALIVE: (Duration, Duration, u32) = (Duration::from_secs(5), Duration::from_secs(2), 3);

/// Flags of a frame. All frames that are sent have long sizes.
const MORE: u8 = 1;
const LONG: u8 = 2;
const COMMAND: u8 = 4;

/// Signature, version 3.0, and security mechanism NULL. With this version, engines send no heartbeats.
const GREETING: [u8; 64] = {
    let mut bytes = [0; 64];
    (bytes[0], bytes[9], bytes[10]) = (0xff, 0x7f, 3);
    (bytes[12], bytes[13], bytes[14], bytes[15]) = (b'N', b'U', b'L', b'L');
    bytes
};

/// A connection to a socket of an engine.
pub struct ZmtpSocket(BufReader<TcpStream>);

impl ZmtpSocket {
    /// Subscribes to the topics that start with `topic`.
    pub async fn subscribe(address: &str, topic: &[u8]) -> io::Result<Self> {
        // In version 3.0, a subscription is a message that starts with the byte 1.
        Self::connect(address, ("SUB", "PUB"), &[&[b"\x01", topic].concat()]).await
    }

    /// Sends a request, which can have several responses.
    pub async fn request(address: &str, frames: &[&[u8]]) -> io::Result<Self> {
        Self::connect(address, ("DEALER", "ROUTER"), frames).await
    }

    async fn connect(address: &str, types: (&str, &str), frames: &[&[u8]]) -> io::Result<Self> {
        let connecting = async {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            let (idle, interval, retries) = KEEP_ALIVE;
            let keep_alive = TcpKeepalive::new()
                .with_time(idle)
                .with_interval(interval)
                .with_retries(retries);
            SockRef::from(&stream).set_tcp_keepalive(&keep_alive)?;
            let mut stream = BufReader::with_capacity(BUFFER_BYTES, stream);
            handshake(&mut stream, types).await?;
            for (nth, body) in frames.iter().enumerate() {
                let flags = if nth + 1 < frames.len() { MORE } else { 0 };
                stream.write_all(&frame(flags, body)).await?;
            }
            Ok(Self(stream))
        };
        timeout(CONNECT_TIMEOUT, connecting).await?
    }

    /// Returns the frames of the next message.
    pub async fn receive(&mut self) -> io::Result<Vec<Bytes>> {
        receive(&mut self.0).await
    }
}

fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

fn frame(flags: u8, body: &[u8]) -> Vec<u8> {
    [
        &[flags | LONG][..],
        &(body.len() as u64).to_be_bytes(),
        body,
    ]
    .concat()
}

/// Exchanges greetings and socket types. `types` are those of this socket and of the expected peer.
async fn handshake(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    (own, peer): (&str, &str),
) -> io::Result<()> {
    let ready = [
        &b"\x05READY\x0bSocket-Type\0\0\0"[..],
        &[own.len() as u8][..],
        own.as_bytes(),
        b"\x08Identity\0\0\0\0",
    ];
    stream
        .write_all(&[&GREETING[..], &frame(COMMAND, &ready.concat())].concat())
        .await?;
    let (mut signature, mut rest) = ([0; 10], [0; 54]);
    // The signature is read first, so that another protocol fails at once and not by a timeout.
    stream.read_exact(&mut signature).await?;
    if (signature[0], signature[9]) != (0xff, 0x7f) {
        return Err(invalid(
            "the port does not use ZeroMQ: is it the port for KV events?",
        ));
    }
    stream.read_exact(&mut rest).await?;
    if rest[0] < 3 || rest[2..22] != GREETING[12..32] {
        return Err(invalid(
            "the engine requires another version or security mechanism of ZeroMQ",
        ));
    }
    let (flags, bytes) = read_header(stream).await?;
    let body = read_body(stream, bytes).await?;
    let is_peer = body.windows(peer.len()).any(|part| part == peer.as_bytes());
    if flags & COMMAND == 0 || !body.starts_with(b"\x05READY") || !is_peer {
        let reply = body[..body.len().min(100)].escape_ascii();
        return Err(invalid(format!(
            "the port does not belong to a {peer} socket: {reply}"
        )));
    }
    Ok(())
}

async fn receive(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<Bytes>> {
    let (mut frames, mut room) = (Vec::new(), MESSAGE_BYTES_MAX);
    loop {
        let (flags, bytes) = read_header(stream).await?;
        if bytes > room || frames.len() == FRAMES_MAX {
            return Err(invalid(format!(
                "a message has more than {MESSAGE_BYTES_MAX} bytes or {FRAMES_MAX} frames"
            )));
        }
        let body = read_body(stream, bytes).await?;
        if flags & COMMAND != 0 {
            // No command after the handshake needs a reply in version 3.0.
            continue;
        }
        room -= bytes;
        frames.push(body.into());
        if flags & MORE == 0 {
            return Ok(frames);
        }
    }
}

/// Reads the flags of a frame and the size of its body.
async fn read_header(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<(u8, u64)> {
    let flags = stream.read_u8().await?;
    if flags > MORE | LONG | COMMAND {
        return Err(invalid(format!(
            "a frame has the unknown flags {flags:#04x}"
        )));
    }
    let bytes = if flags & LONG == 0 {
        stream.read_u8().await?.into()
    } else {
        stream.read_u64().await?
    };
    Ok((flags, bytes))
}

/// Reads a body. Its buffer grows with the received bytes.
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

/// Reads the bytes that a publisher has sent, up to the first error. Returns the number of messages.
#[cfg(feature = "fuzzing")]
#[must_use]
pub fn read_zmtp(bytes: &[u8]) -> usize {
    let (mut stream, mut messages) = (tokio::io::join(bytes, tokio::io::sink()), 0);
    let reading = async {
        if handshake(&mut stream, ("SUB", "PUB")).await.is_ok() {
            while receive(&mut stream).await.is_ok() {
                messages += 1;
            }
        }
    };
    futures_util::FutureExt::now_or_never(reading).expect("all bytes are available");
    messages
}

#[cfg(test)]
mod tests;
