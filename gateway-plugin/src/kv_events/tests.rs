//! Events and requests that were recorded with vLLM: the cached tokens of each request are compared with those that the
//! events predict.

use std::path::Path;

use covey_crdt::hash::HashKey;
use covey_crdt::id::ModelName;
use flate2::read::MultiGzDecoder;
use serde_json::Value;

use super::*;

/// Returns the lines of a capture, which can be compressed.
fn lines(name: &str) -> Vec<Value> {
    let file = std::fs::read(
        Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("tests/captures")
            .join(name),
    );
    let file = file.expect("the captures are in the repository");
    let is_compressed = file.starts_with(&[0x1f, 0x8b]);
    let text = if is_compressed {
        std::io::read_to_string(MultiGzDecoder::new(&file[..]))
    } else {
        Ok(String::from_utf8(file).expect("UTF-8"))
    };
    text.expect("text")
        .lines()
        .map(|line| serde_json::from_str(line).expect("JSON"))
        .collect()
}

fn payload(line: &Value) -> Option<Vec<u8>> {
    let hex = line
        .get("payload_hex")
        .or_else(|| line.get("frames_hex")?.as_array()?.last())?
        .as_str()?;
    (0..hex.len() / 2)
        .map(|at| u8::from_str_radix(&hex[2 * at..2 * at + 2], 16).ok())
        .collect()
}

/// Returns the payloads of the messages in a capture.
pub(super) fn payloads(name: &str) -> Vec<Vec<u8>> {
    lines(name).iter().filter_map(payload).collect()
}

/// Returns token ids, cache salt and number of cached tokens of a request.
fn request(line: &Value) -> Option<(Vec<u32>, Option<&str>, u64)> {
    let ids = |value: &Value| serde_json::from_value::<Vec<u32>>(value.clone()).ok();
    if let Some(cached) = line["num_cached_tokens"]
        .as_u64()
        .or_else(|| line["hit_tokens"].as_u64())
    {
        return Some((
            ids(&line["prompt_token_ids"]).or_else(|| ids(&line["tokens"]))?,
            None,
            cached,
        ));
    }
    let (request, response) = (&line["request"], &line["response"]);
    let cached = response["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64()?;
    Some((
        ids(&request["prompt"]).or_else(|| ids(&response["prompt_token_ids"]))?,
        request["cache_salt"].as_str(),
        cached,
    ))
}

/// Applies all events and compares each request in the order of time. Returns the predicted and the reported numbers of
/// cached tokens.
fn replay(events: &str, requests: Option<&str>) -> Vec<(u64, u64)> {
    let mut lines = lines(events);
    lines.extend(requests.map(self::lines).unwrap_or_default());
    let time = |line: &Value| {
        line["t"]
            .as_f64()
            .or_else(|| line["t0"].as_f64())
            .unwrap_or_default()
    };
    lines.sort_by(|one, other| time(one).total_cmp(&time(other)));
    let mut cache = EngineCache::new(ModelName::new("m").expect("a name"), HashKey::ZERO, None);
    let mut compared = Vec::new();
    for line in &lines {
        if let Some(payload) = payload(line) {
            let decoded = decode(&payload);
            assert!(!decoded.is_broken && decoded.refused == 0, "{line}");
            let _ = cache.apply(&decoded.events);
        } else if line["path"]
            .as_str()
            .is_some_and(|path| path.ends_with("/reset_prefix_cache"))
        {
            let _ = cache.apply(&[Event::Cleared]);
        } else if let Some((tokens, salt, reported)) = request(line) {
            // An engine computes the last token of a prompt again.
            let block = cache.block_tokens().map_or(1, u64::from);
            let blocks = u64::from(cache.prefix(&cache.chain(&tokens, None, salt)));
            compared.push((
                blocks.min((tokens.len() as u64 - 1) / block) * block,
                reported,
            ));
        }
    }
    compared
}

fn wrong(compared: &[(u64, u64)]) -> Vec<(u64, u64)> {
    compared
        .iter()
        .copied()
        .filter(|(predicted, reported)| predicted != reported)
        .collect()
}

#[test]
fn cached_tokens_of_recorded_requests_are_predicted() {
    let all = replay(
        "llama_bs32_sha256cbor.events.jsonl",
        Some("llama_bs32_sha256cbor.http.jsonl"),
    );
    assert_eq!((all.len(), wrong(&all)), (24, vec![]));
    // Events of this version do not contain the salt of the one salted request that hits.
    let old = replay(
        "reencoded_as_vllm_0.11.0.events.jsonl",
        Some("llama_bs32_sha256cbor.http.jsonl"),
    );
    assert_eq!((old.len(), wrong(&old).len()), (24, 1));
}

#[test]
fn cached_tokens_are_predicted_while_blocks_are_evicted() {
    let all = replay("stream_full.jsonl.gz", None);
    let wrong = wrong(&all);
    assert_eq!((all.len(), wrong.len()), (600, 3));
    assert!(
        wrong.iter().all(|(_, reported)| *reported == 0),
        "requests after a reset whose event follows later: {wrong:?}"
    );
}

#[test]
fn events_of_hybrid_models_are_read() {
    for (events, requests) in [
        (
            "gemma3_bs32.events.jsonl",
            Some("gemma3_bs32.requests.jsonl"),
        ),
        ("stream_gemma.jsonl.gz", None),
    ] {
        assert!(replay(events, requests).len() > 10, "{events}");
    }
}
