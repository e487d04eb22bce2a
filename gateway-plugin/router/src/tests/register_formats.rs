//! The names and values of registers, as released gateways exchange them.
//!
//! A gateway treats a value with another layout as absent, so a changed value needs a new topic. Each line of the golden
//! file has a topic, a value's bytes, and the same value as JSON, which shows which field is where. Lines are only ever
//! added. A renamed field keeps its name here with `#[serde(rename)]`.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::registers::{Topic, encode};
use crate::workers::probing::{Probe, ProbeResults, decode_description, encode_description};

const GOLDEN: &str = include_str!("../../tests/golden/registers-6.txt");

/// Returns the bytes and the JSON of a topic's golden values.
fn golden(topic: &str) -> Vec<(Vec<u8>, Value)> {
    let mut values = Vec::new();
    for line in GOLDEN.lines() {
        let [name, hex, json] = Vec::from_iter(line.splitn(3, ' '))[..] else {
            panic!("{line} should have three columns");
        };
        if name != topic {
            continue;
        }

        let bytes = (0..hex.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hex digits"));
        values.push((bytes.collect(), serde_json::from_str(json).expect("JSON")));
    }

    assert!(!values.is_empty(), "{topic} has no golden value");
    values
}

/// Checks that `T` reads and writes a topic's golden values, with every field in its place.
#[track_caller]
pub(crate) fn assert_released_format<T: Serialize + DeserializeOwned>(topic: &str) {
    for (bytes, json) in golden(topic) {
        let value: T = rmp_serde::from_slice(&bytes).expect("a released value should be read");
        assert_eq!(serde_json::to_value(&value).expect("plain data"), json);
        assert_eq!(*encode(&value), *bytes, "{topic} needs a new topic");
    }
}

#[test]
fn the_names_of_topics_do_not_change() {
    for (topic, name) in [
        (Topic::Queue(0xab), "queue/ab"),
        (Topic::Account(0xab), "key/ab"),
        (Topic::RelayedUsage(0xab), "relayed-usage/ab"),
        (Topic::UsageRequest, "usage-request/0"),
        (Topic::Probe(0xab), "probe/ab"),
        (Topic::Description(0xab), "models/ab"),
        (Topic::WebSockets(0xab), "websockets/ab"),
        (Topic::Stalled, "stalled/0"),
        (Topic::Settings, "settings/0"),
    ] {
        assert_eq!(topic.name(), name);
        assert_eq!(Topic::parse(name), Some(topic));
    }
}

#[test]
fn probe_results_have_the_released_format() {
    assert_released_format::<ProbeResults>("probe");

    // These are the positions in `reads`.
    let probes = [
        Probe::Health,
        Probe::Models,
        Probe::Metrics,
        Probe::ServerInfo,
    ];
    assert_eq!(probes.map(|probe| probe as usize), [0, 1, 2, 3]);
}

#[test]
fn a_description_has_the_released_format() {
    let (bytes, _) = golden("models").remove(0);
    let description = decode_description(&bytes, None).expect("a released value should be read");

    let card = &description.models[0];
    assert_eq!((card.name.as_str(), card.base.as_str()), ("sql", "base"));
    assert!(card.is_adapter);
    assert_eq!(description.context_tokens, Some(2_048));
    assert_eq!(description.slots, Some(4));
    let source = description.events.as_ref().expect("an event source");
    assert_eq!(source.events.to_string(), "tcp://10.0.0.1:5557");

    let written = encode_description(&description, ProbeResults::default().reads);
    assert_eq!(written.as_deref(), Some(&*bytes));
}
