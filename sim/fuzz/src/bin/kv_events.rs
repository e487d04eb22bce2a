//! Fuzzes KV event handling: decodes a sequence of batches, and applies them to the gateway's view of an engine's
//! cache.

#![no_main]

use covey::ModelName;
use covey_crdt::hash::HashKey;
use covey_events::{EngineCache, decode};
use covey_fuzz::{MEMORY_BYTES_MAX, join, split, with_memory_limit, write_seeds};
use libfuzzer_sys::fuzz_target;
use serde_json::Value;

/// Events captured from vLLM: in map format, from a model with several attention groups, and in the older array format.
const CAPTURES: [&str; 3] = [
    include_str!("../../../../gateway-plugin/tests/captures/llama_bs32_sha256cbor.events.jsonl"),
    include_str!("../../../../gateway-plugin/tests/captures/gemma3_bs32.events.jsonl"),
    include_str!("../../../../gateway-plugin/tests/captures/reencoded_as_vllm_0.11.0.events.jsonl"),
];
/// Tiny batches with one-token blocks, so that mutations are likely to produce a known hash. In order: store blocks 1
/// and 2, store block 3 after 2, remove block 2, and clear the cache.
const TINY_BATCHES: [&[u8]; 4] = [
    b"\x92\x01\x91\x97\xabBlockStored\x92\x01\x02\xc0\x92\x07\x08\x01\xc0\xa3GPU",
    b"\x92\x02\x91\x97\xabBlockStored\x91\x03\x02\x91\x09\x01\xc0\xa3CPU",
    b"\x92\x03\x91\x93\xacBlockRemoved\x91\x02\xa3GPU",
    b"\x93\x04\x91\x91\xb0AllBlocksCleared\x00",
];

fuzz_target!(init: write_seeds(seeds()), |input: &[u8]| {
    with_memory_limit(MEMORY_BYTES_MAX, || check(input));
});

fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = vec![join(&TINY_BATCHES), join(&TINY_BATCHES[..3].repeat(2))];
    for capture in CAPTURES {
        let payloads: Vec<_> = capture.lines().filter_map(payload).collect();
        seeds.extend(payloads.chunks(2).map(join));
    }
    seeds
}

/// Extracts the hex-encoded payload from one line of a capture.
fn payload(line: &str) -> Option<Vec<u8>> {
    let line: Value = serde_json::from_str(line).ok()?;
    let last_frame = || line["frames_hex"].as_array()?.last();
    let hex = line.get("payload_hex").or_else(last_frame)?.as_str()?;

    (0..hex.len())
        .step_by(2)
        .map(|offset| u8::from_str_radix(&hex[offset..offset + 2], 16).ok())
        .collect()
}

fn check(input: &[u8]) {
    let mut cache = EngineCache::new(
        ModelName::new("m").expect("the model name should be valid"),
        HashKey::ZERO,
        None,
    );
    for payload in split(input) {
        cache.apply(&decode(payload).events);
    }
    std::hint::black_box(cache.contents());
}
