//! Edits of request bodies. serde_json takes the place of the engine: it must never find a member that the gateway has
//! removed.

#![no_main]

use bytes::Bytes;
use covey_fuzz::{MEMORY_BYTES_MAX, seed, within};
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

fuzz_target!(init: seed(SEEDS), |body: &[u8]| {
    within(MEMORY_BYTES_MAX, || {
        check_edit(body);
        check_rules(body);
    });
});

fn members(body: &[u8]) -> Option<Map<String, Value>> {
    serde_json::from_slice(body).ok()
}

fn check_edit(body: &[u8]) {
    let before = members(body);
    let Some(object) = Object::parse(body) else {
        // Repeated keys count, too, so the members are counted by their colons.
        let has_many = memchr::memchr_iter(b':', body).count() > MEMBERS_MAX;
        assert!(before.is_none() || has_many, "valid JSON is not read");
        return;
    };
    let edit = object.edit(&[("rid", None), ("cache_salt", Some("1".to_owned()))]);
    let mut edited = body.to_vec();
    edit.clone().apply(&mut edited);
    assert_eq!(edit.pieces(&Bytes::copy_from_slice(body)).concat(), edited);
    let after = members(&edited);
    // An edit can also make an invalid body valid.
    if let Some(after) = &after {
        assert_eq!(after.get("rid"), None);
        assert_eq!(after.get("cache_salt"), Some(&json!(1)));
    }
    if let Some(mut expected) = before {
        let read = object.get("rid").map(serde_json::from_slice::<Value>);
        assert_eq!(read.and_then(Result::ok), expected.remove("rid"));
        expected.insert("cache_salt".to_owned(), json!(1));
        assert_eq!(after, Some(expected));
    }
}

fn check_rules(body: &[u8]) {
    let Some(forwarded) = apply_rules(body).as_deref().and_then(members) else {
        return;
    };
    let forwarded = Value::Object(forwarded);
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
