//! Fuzzes the ZeroMQ wire protocol (ZMTP) parser that reads an engine's KV event socket: greeting, handshake and
//! messages.

#![no_main]

use covey::internal::fuzzing::read_zmtp;
use covey_fuzz::{MEMORY_BYTES_MAX, with_memory_limit, write_seeds};
use libfuzzer_sys::fuzz_target;

/// The handshake command of a PUB socket.
const READY: &[u8] = b"\x04\x19\x05READY\x0bSocket-Type\0\0\0\x03PUB";
/// A PING command, then a three-frame message whose last frame uses the 8-byte length encoding.
const MESSAGES: &[u8] = b"\x04\x05\x04PING\x01\x02kv\x01\x01\x07\x02\0\0\0\0\0\0\0\x03abc";

fuzz_target!(
    init: {
        let input = [&b"\xff\0\0\0\0\0\0\0\0\x7f\x03\0NULL"[..], &[0; 48], READY, MESSAGES].concat();
        assert_eq!(read_zmtp(&input), 1, "the seed input should be valid ZMTP");
        write_seeds([input]);
    },
    |input: &[u8]| with_memory_limit(MEMORY_BYTES_MAX, || _ = read_zmtp(input))
);
