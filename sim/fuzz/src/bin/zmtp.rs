//! The bytes of an engine's ZeroMQ socket: greeting, handshake and messages.

#![no_main]

use covey::internal::fuzzing::read_zmtp;
use covey_fuzz::{MEMORY_BYTES_MAX, seed, within};
use libfuzzer_sys::fuzz_target;

const READY: &[u8] = b"\x04\x19\x05READY\x0bSocket-Type\0\0\0\x03PUB";
/// A command, and a message of three frames. The last frame has a long size.
const MESSAGES: &[u8] = b"\x04\x05\x04PING\x01\x02kv\x01\x01\x07\x02\0\0\0\0\0\0\0\x03abc";

fuzz_target!(
    init: {
        let input = [&b"\xff\0\0\0\0\0\0\0\0\x7f\x03\0NULL"[..], &[0; 48], READY, MESSAGES].concat();
        assert_eq!(read_zmtp(&input), 1, "the seed is valid");
        seed([input]);
    },
    |input: &[u8]| within(MEMORY_BYTES_MAX, || _ = read_zmtp(input))
);
