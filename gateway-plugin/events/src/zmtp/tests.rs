//! Messages of engines that are damaged or too large.

use futures_util::FutureExt as _;
use proptest::prelude::*;

use super::*;

const READY: &[u8] = b"\x04\x19\x05READY\x0bSocket-Type\0\0\0\x03PUB";

/// Connects to an engine that has sent `bytes`, and reads messages up to the first error.
fn read(bytes: &[u8]) -> (Vec<Vec<Bytes>>, io::Error) {
    let mut messages = Vec::new();
    let result = read_all(bytes, &mut messages)
        .now_or_never()
        .expect("all bytes are available");
    (messages, result.expect_err("the bytes end"))
}

async fn read_all(bytes: &[u8], messages: &mut Vec<Vec<Bytes>>) -> io::Result<()> {
    let mut stream = tokio::io::join(bytes, tokio::io::sink());
    handshake(&mut stream, SocketTypes::SUBSCRIPTION).await?;
    loop {
        messages.push(receive(&mut stream).await?);
    }
}

fn after_handshake(bytes: &[u8]) -> (Vec<Vec<Bytes>>, io::Error) {
    read(&[&GREETING[..], READY, bytes].concat())
}

fn message(frames: &[Vec<u8>]) -> Vec<u8> {
    let last = frames.len() - 1;
    frames
        .iter()
        .enumerate()
        .flat_map(|(nth, body)| frame(if nth < last { MORE } else { 0 }, body))
        .collect()
}

#[test]
fn large_messages_are_rejected_by_their_headers() {
    let half = vec![7; MESSAGE_BYTES_MAX as usize / 2];
    let (messages, error) = after_handshake(&message(&[half.clone(), half.clone()]));
    assert_eq!(
        (messages.len(), error.kind()),
        (1, io::ErrorKind::UnexpectedEof)
    );
    let many = message(&vec![Vec::new(); FRAMES_MAX + 1]);
    let long = |bytes: u64| [&[LONG][..], &bytes.to_be_bytes()].concat();
    for bytes in [
        message(&[half.clone(), half, vec![1]]),
        many,
        long(MESSAGE_BYTES_MAX + 1),
        long(u64::MAX),
    ] {
        let (messages, error) = after_handshake(&bytes);
        assert!(
            messages.is_empty() && error.to_string().contains("more than"),
            "{error}"
        );
    }
}

#[test]
fn other_servers_are_detected() {
    let mut old = GREETING;
    old[10] = 2;
    let mut curve = GREETING;
    curve[12..17].copy_from_slice(b"CURVE");
    let router = [
        &GREETING[..],
        b"\x04\x1c\x05READY\x0bSocket-Type\0\0\0\x06ROUTER",
    ]
    .concat();
    let refusal = [&GREETING[..], b"\x04\x0b\x05ERROR\x04no\n!"].concat();
    for (bytes, expected) in [
        (&b"HTTP/1.1 400 Bad Request\r\n"[..], "does not use ZeroMQ"),
        (&old[..], "a different ZeroMQ version"),
        (&curve[..], "security mechanism"),
        (&router[..], "PUB socket"),
        (&refusal[..], "no\\n!"),
    ] {
        let (_, error) = read(bytes);
        assert!(error.to_string().contains(expected), "{error}");
    }
    assert!(after_handshake(b"\x88\0").1.to_string().contains("0x88"));
}

proptest! {
    #[test]
    fn messages_are_read_and_commands_between_them_ignored(
        messages in prop::collection::vec(prop::collection::vec(prop::collection::vec(any::<u8>(), 0..300), 1..=FRAMES_MAX), 0..6),
    ) {
        let bytes: Vec<u8> = messages.iter().flat_map(|frames| [&message(frames)[..], b"\x04\x05\x04NEWS"].concat()).collect();
        let expected: Vec<Vec<Bytes>> =
            messages.into_iter().map(|frames| frames.into_iter().map(Bytes::from).collect()).collect();
        prop_assert_eq!(after_handshake(&bytes).0, expected);
    }

    #[test]
    fn no_bytes_cause_a_panic(noise in prop::collection::vec(any::<u8>(), 0..400)) {
        let _ = (read(&noise), after_handshake(&noise));
    }
}
