//! Fuzzes the gateway's in-place edits of JSON request bodies.
//!
//! `serde_json` stands in for the engine's parser. It must never find a member that the gateway meant to remove,
//! because a client could then smuggle that member past the gateway.

#![no_main]

use bytes::Bytes;
use covey_fuzz::{MEMORY_BYTES_MAX, with_memory_limit, write_seeds};
use covey_gateway::fuzzing::apply_rules;
use covey_prompt::Object;
use libfuzzer_sys::fuzz_target;
use serde_json::{Map, Value, json};

/// Maximum number of members that [`Object`] reads.
const MEMBERS_MAX: usize = 1_024;
const SEEDS: [&str; 4] = [
    "{}",
    r#" { "rid" : "a\"}", "x":[{"rid":1},"\\"] ,"r\u0069d":null, "cache_salt":"s" } "#,
    r#"{"priority":-1e1,"kv_transfer_params":{"remote_host":"h"},"bootstrap_host":"h","request_id":"r"}"#,
    r#"{"priority":"7","vllm_xargs":{"a":1},"sampling_params":{"extra_args":{"b":true}},"previous_response_id":"p"}"#,
];

fuzz_target!(init: write_seeds(SEEDS), |body: &[u8]| {
    with_memory_limit(MEMORY_BYTES_MAX, || {
        check_edit(body);
        check_rules(body);
    });
});

fn parse_members(body: &[u8]) -> Option<Map<String, Value>> {
    serde_json::from_slice(body).ok()
}

/// Removes one member and sets another, then checks the result against `serde_json`.
fn check_edit(body: &[u8]) {
    let before = parse_members(body);
    let Some(object) = Object::parse(body) else {
        // Valid JSON may only be rejected for having too many members. Count colons, because a map hides duplicate
        // keys.
        let exceeds_limit = memchr::memchr_iter(b':', body).count() > MEMBERS_MAX;
        assert!(before.is_none() || exceeds_limit, "valid JSON was rejected");
        return;
    };

    // Editing in place and editing as a list of slices must give the same bytes.
    let edit = object.edit(&[("rid", None), ("cache_salt", Some("1".to_owned()))]);
    let mut edited = body.to_vec();
    edit.clone().apply(&mut edited);
    assert_eq!(edit.pieces(&Bytes::copy_from_slice(body)).concat(), edited);

    // An edit can turn an invalid body into a valid one, so check the result even if the input did not parse.
    let after = parse_members(&edited);
    if let Some(after) = &after {
        assert_eq!(after.get("rid"), None);
        assert_eq!(after.get("cache_salt"), Some(&json!(1)));
    }

    // In a valid body, all other members must be unchanged.
    if let Some(mut expected) = before {
        let original_rid = object.get("rid").map(serde_json::from_slice::<Value>);
        assert_eq!(original_rid.and_then(Result::ok), expected.remove("rid"));
        expected.insert("cache_salt".to_owned(), json!(1));
        assert_eq!(after, Some(expected));
    }
}

/// Applies the gateway's rules for an isolated tenant. A forwarded body must have no reserved members, must not raise
/// its priority with a negative value, and must carry a cache salt.
fn check_rules(body: &[u8]) {
    let Some(forwarded) = apply_rules(body).as_deref().and_then(parse_members) else {
        return;
    };
    let forwarded = Value::Object(forwarded);

    // Check the top level, and the nested objects that carry extra engine arguments.
    for object in [
        &forwarded,
        &forwarded["vllm_xargs"],
        &forwarded["sampling_params"]["extra_args"],
    ] {
        for name in ["rid", "request_id", "kv_transfer_params", "bootstrap_host"] {
            assert_eq!(object.get(name), None, "{name}");
        }
        let priority = object["priority"].as_f64();
        assert!(priority.is_none_or(|priority| priority >= 0.0));
    }

    assert!(forwarded["cache_salt"].is_string());
}
