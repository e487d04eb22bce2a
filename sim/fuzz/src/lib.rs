//! Helpers shared by the fuzz targets in `bin`: seed inputs, multi-message inputs, and a memory limit.
//!
//! Each target generates its seed corpus on startup, from engine captures and the real encoders, so the seeds cannot go
//! stale.

use std::path::Path;
use std::{env, fs};

use covey::Api;
use serde_json::{Value, json};

/// Peak memory allowed for a decoder. Inputs are at most 8 KiB, so exceeding this points to an unchecked length field.
pub const MEMORY_BYTES_MAX: u64 = 1 << 20;
/// Separates the messages of an input. Unlike a length prefix, it stays valid when the fuzzer inserts bytes.
const SEPARATOR: &[u8] = b"\xfe\xfd\xfc";

/// Runs `decode` while tracking its peak memory use.
///
/// # Panics
/// If the peak exceeds `bytes_max`. libFuzzer has a similar limit, but that only works with a sanitizer.
pub fn with_memory_limit(bytes_max: u64, decode: impl FnOnce()) {
    let bytes = allocation_counter::measure(decode).bytes_max;
    assert!(
        bytes <= bytes_max,
        "decoding allocated {bytes} bytes, but the limit is {bytes_max}"
    );
}

/// Splits a fuzz input into messages.
pub fn split(input: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = Some(input);
    std::iter::from_fn(move || {
        let bytes = rest.take()?;
        let Some(end) = memchr::memmem::find(bytes, SEPARATOR) else {
            return Some(bytes);
        };
        rest = Some(&bytes[end + SEPARATOR.len()..]);
        Some(&bytes[..end])
    })
}

/// Joins messages into a fuzz input. The inverse of [`split`].
pub fn join(messages: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let messages: Vec<_> = messages.iter().map(AsRef::as_ref).collect();
    messages.join(SEPARATOR)
}

/// Prefixes an input with the byte that selects a case, such as an API.
pub fn with_case(case: usize, rest: impl AsRef<[u8]>) -> Vec<u8> {
    [&[case as u8], rest.as_ref()].concat()
}

/// Writes seed inputs to the directory in `COVEY_FUZZ_CORPUS`, if that variable is set. Call this from a target's
/// `init` block, which runs before libFuzzer loads the corpus.
pub fn write_seeds(inputs: impl IntoIterator<Item = impl AsRef<[u8]>>) {
    let Some(corpus) = env::var_os("COVEY_FUZZ_CORPUS") else {
        return;
    };

    for (number, input) in inputs.into_iter().enumerate() {
        let file = Path::new(&corpus).join(format!("seed-{number}"));
        fs::write(file, input).expect("the corpus directory should be writable");
    }
}

/// Loads the fixtures of the tokenizer tests: tokenizers, models and requests.
pub fn token_cases() -> Value {
    let text = include_str!("../../../gateway-plugin/tests/tokens/cases.json");
    serde_json::from_str(text).expect("cases.json should be valid JSON")
}

/// Returns seed request bodies for every API, each with its API's index in [`Api::ALL`]. Combines hand-written examples
/// with the requests from the tokenizer tests.
pub fn requests() -> Vec<(usize, String)> {
    let image = json!({"type": "image_url", "image_url": {"url": "data:image/png;base64,AAAA"}});
    let mut requests = vec![
        (
            Api::Chat,
            json!({"model": "m", "stream": true, "n": 2, "max_tokens": 9, "priority": -1, "cache_salt": "s",
                "prompt_cache_key": "k", "user": "u", "messages": [{"role": "user", "content": [image]}]}),
        ),
        (
            Api::Completions,
            json!({"model": "m", "prompt": [[1, 2, 3, 4, 5], [6]], "echo": true, "truncate_prompt_tokens": 3}),
        ),
        (
            Api::Responses,
            json!({"model": "m", "instructions": "Be brief.", "store": false, "previous_response_id": null,
                "tools": [{"type": "function", "name": "f", "parameters": {}}],
                "input": [{"role": "user", "content": [{"type": "input_text", "text": "Hi"}]},
                    {"type": "reasoning", "content": [{"type": "reasoning_text", "text": "Hm"}]},
                    {"type": "function_call", "call_id": "c", "name": "f", "arguments": "{\"a\":1}"},
                    {"type": "function_call_output", "call_id": "c", "output": "2"}]}),
        ),
        (
            Api::Messages,
            json!({"model": "m", "max_tokens": 9, "system": [{"type": "text", "text": "Be brief."}],
                "tools": [{"name": "f", "input_schema": {"type": "object"}}], "metadata": {"user_id": "u"},
                "messages": [{"role": "user", "content": "Hi"},
                    {"role": "assistant", "content": [{"type": "thinking", "thinking": "Hm"},
                        {"type": "tool_use", "id": "c", "name": "f", "input": {"a": 1.5}}]},
                    {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "c", "content": "2"}]}]}),
        ),
        (
            Api::SglangGenerate,
            json!({"text": "Hi", "input_ids": [1, 2], "lora_path": "a", "sampling_params": {"max_new_tokens": 9, "n": 1}}),
        ),
        (
            Api::VllmGenerate,
            json!({"model": "m", "token_ids": [1, 2, 3, 4, 5], "sampling_params": {"max_tokens": 9}}),
        ),
    ];

    for inner in embedded_json() {
        requests.extend(requests_with(&inner));
    }

    for case in token_cases()["cases"]
        .as_array()
        .expect("`cases` should be an array")
    {
        let api = match case["api"].as_str() {
            Some("chat") => Api::Chat,
            _ => Api::Completions,
        };
        requests.push((api, case["request"].clone()));
    }

    requests
        .into_iter()
        .map(|(api, body)| (api_index(api), body.to_string()))
        .collect()
}

/// Returns JSON texts for the places where a string holds JSON, or where a client's JSON is echoed.
pub fn embedded_json() -> [String; 4] {
    // serde_json parses the string under this key again (RUSTSEC-2026-0650).
    let reparsed = |inner: &str| json!({"$serde_json::private::RawValue": inner}).to_string();
    let in_arrays = |inner: &str, depth| "[".repeat(depth) + inner + &"]".repeat(depth);

    [
        json!({"a": json!({"b": "[\"\\u00e9\", {}]"}).to_string()}).to_string(),
        format!(r#"{{"a":{}}}"#, in_arrays("1", 130)),
        reparsed(&in_arrays("1", 100)),
        reparsed(&in_arrays(&reparsed(&in_arrays(&reparsed("1"), 20)), 20)),
    ]
}

/// Returns requests that have the JSON text `inner` as tool call arguments and as a tool result.
fn requests_with(inner: &str) -> [(Api, Value); 3] {
    let call =
        json!({"id": "c", "type": "function", "function": {"name": "f", "arguments": inner}});
    let reparsed = json!({"$serde_json::private::RawValue": inner});

    let chat = json!({"model": "m", "messages": [{"role": "user", "content": "Hi"},
        {"role": "assistant", "tool_calls": [call]}, {"role": "tool", "tool_call_id": "c", "content": inner}]});
    let responses = json!({"model": "m", "metadata": reparsed,
        "input": [{"type": "function_call", "call_id": "c", "name": "f", "arguments": inner},
            {"type": "function_call_output", "call_id": "c", "output": inner}]});
    let messages = json!({"model": "m", "max_tokens": 9, "messages": [
        {"role": "assistant", "content": [{"type": "tool_use", "id": "c", "name": "f", "input": reparsed}]},
        {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "c", "content": inner}]}]});

    [
        (Api::Chat, chat),
        (Api::Responses, responses),
        (Api::Messages, messages),
    ]
}

fn api_index(api: Api) -> usize {
    Api::ALL
        .iter()
        .position(|listed| *listed == api)
        .expect("`Api::ALL` should list every API")
}
