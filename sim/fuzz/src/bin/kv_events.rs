//! Batches of KV events of an engine: they are decoded and applied to the model of its cache.

#![no_main]

use covey::ModelName;
use covey_crdt::hash::HashKey;
use covey_events::{EngineCache, decode};
use covey_fuzz::{MEMORY_BYTES_MAX, join, seed, split, within};
use libfuzzer_sys::fuzz_target;
use serde_json::Value;

/// Recordings of vLLM: events as maps, with several groups, and as arrays.
const CAPTURES: [&str; 3] = [
    include_str!("../../../../gateway-plugin/tests/captures/llama_bs32_sha256cbor.events.jsonl"),
    include_str!("../../../../gateway-plugin/tests/captures/gemma3_bs32.events.jsonl"),
    include_str!("../../../../gateway-plugin/tests/captures/reencoded_as_vllm_0.11.0.events.jsonl"),
];
/// Batches with blocks of one token, in which a mutation often hits a hash: store 1 and 2, store 3 after 2, remove 2,
/// clear.
const SMALL: [&[u8]; 4] = [
    b"\x92\x01\x91\x97\xabBlockStored\x92\x01\x02\xc0\x92\x07\x08\x01\xc0\xa3GPU",
    b"\x92\x02\x91\x97\xabBlockStored\x91\x03\x02\x91\x09\x01\xc0\xa3CPU",
    b"\x92\x03\x91\x93\xacBlockRemoved\x91\x02\xa3GPU",
    b"\x93\x04\x91\x91\xb0AllBlocksCleared\x00",
];

fuzz_target!(init: seed(seeds()), |input: &[u8]| {
    within(MEMORY_BYTES_MAX, || check(input));
});

fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = vec![join(&SMALL), join(&SMALL[..3].repeat(2))];
    for capture in CAPTURES {
        let payloads: Vec<_> = capture.lines().filter_map(payload).collect();
        seeds.extend(payloads.chunks(2).map(join));
    }
    seeds
}

fn payload(line: &str) -> Option<Vec<u8>> {
    let line: Value = serde_json::from_str(line).ok()?;
    let last_frame = || line["frames_hex"].as_array()?.last();
    let hex = line.get("payload_hex").or_else(last_frame)?.as_str()?;
    let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).ok();
    (0..hex.len()).step_by(2).map(byte).collect()
}

fn check(input: &[u8]) {
    let mut cache = EngineCache::new(ModelName::new("m").expect("a name"), HashKey::ZERO, None);
    for payload in split(input) {
        cache.apply(&decode(payload).events);
    }
    std::hint::black_box(cache.contents());
}
