//! Fuzzes the gateway's path allowlist. A forwarded path must be unambiguous, so that neither an engine nor a proxy in
//! front of it can resolve it to a different route.

#![no_main]

use covey_fuzz::{MEMORY_BYTES_MAX, with_memory_limit, write_seeds};
use covey_gateway::fuzzing::is_forwarded;
use libfuzzer_sys::fuzz_target;
use percent_encoding::percent_decode_str;

const SEEDS: [&str; 6] = [
    "/v1/chat/completions/",
    "/v1/responses/resp_1/cancel",
    "/v1/responses/%2e%2E/input_items",
    "/v1/models/a%2Fb/../../../sleep",
    "/v1/responses/a%252f%0a%3F%5c%ff",
    "/%74okenize",
];

fuzz_target!(init: write_seeds(SEEDS), |path: &[u8]| {
    with_memory_limit(MEMORY_BYTES_MAX, || check(&String::from_utf8_lossy(path)));
});

/// Checks that a forwarded path is absolute, and has no double encoding, special characters or dot segments.
fn check(path: &str) {
    if !is_forwarded(path) {
        return;
    }

    let decoded = percent_decode_str(path.trim_end_matches('/')).decode_utf8();
    let decoded = decoded.expect("a forwarded path should be valid UTF-8");
    assert!(!decoded.contains(|c: char| c.is_control() || "%\\?#;".contains(c)));

    let mut segments = decoded.split('/');
    assert_eq!(segments.next(), Some(""));
    assert!(segments.all(|segment| !matches!(segment.trim(), "" | "." | "..")));
}
