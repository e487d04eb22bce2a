//! Summarizes the router settings that gateways of every release compare. New settings do not belong here, because a
//! [`SettingsReport`](crate::SettingsReport) has all others. Each value completes the sentence "gw-2 has …".

use std::fmt::Display;

use covey_crdt::id::ModelName;
use covey_router::workers::ModelCard;
use covey_router::{ANY_MODEL, Config, RoutingMode};
use xxhash_rust::xxh3::xxh3_64;

/// Returns the name and summarized value of each setting. The names are part of the wire format: `admission` and
/// `goodput` stand for the settings `admission_control` and `[slo]`.
#[must_use]
pub fn shared_settings(config: &Config) -> Vec<(&'static str, String)> {
    let slos = format!("{:?} {:?}", config.slo, config.slo_by_model);
    vec![
        ("admission_control", admission_control(config)),
        ("block_bytes", config.mesh.block_bytes.to_string()),
        ("slo", short_hash(&slos)),
        ("policy", config.policy.to_string()),
        ("routing_mode", routing_mode(config)),
        ("tokenizer", tokenizers(config)),
    ]
}

/// Returns a 16-bit fingerprint such as `#a1b2`, which stands in for a value that is too long to display.
#[must_use]
pub fn short_hash(text: &str) -> String {
    format!("#{:04x}", xxh3_64(text.as_bytes()) >> 48)
}

/// Formats a per-model setting as its default followed by the exceptions, for example `on, shadow for m`. Equivalent
/// configurations give the same text, whether or not they spell out the default.
fn format_per_model<'a, T: Copy + PartialEq + Display>(
    values: impl Iterator<Item = (&'a ModelName, T)> + Clone,
    built_in_default: T,
) -> String {
    let wildcard = values
        .clone()
        .find(|(model, _)| model.as_str() == ANY_MODEL);
    let default = wildcard.map_or(built_in_default, |(_, value)| value);

    let mut parts = vec![default.to_string()];
    for (model, value) in values.filter(|(_, value)| *value != default) {
        parts.push(format!("{value} for {}", ModelCard::base(model).id()));
    }
    parts.join(", ")
}

fn admission_control(config: &Config) -> String {
    let values = config
        .admission_control
        .iter()
        .map(|(model, is_on)| (model, if *is_on { "on" } else { "off" }));
    format_per_model(values, "off")
}

fn routing_mode(config: &Config) -> String {
    format_per_model(config.routing_mode.iter(), &RoutingMode::On)
}

/// Summarizes the configured tokenizers as their number and a combined fingerprint.
fn tokenizers(config: &Config) -> String {
    let fingerprints: Vec<String> = config
        .tokens
        .tokenizers
        .iter()
        .map(|(model, tokenizer)| format!("{model} {}", tokenizer.fingerprint()))
        .collect();
    let hash = short_hash(&fingerprints.join("\n"));

    match fingerprints.len() {
        0 => "none".to_owned(),
        1 => format!("tokenizer {hash}"),
        count => format!("{count} tokenizers ({hash})"),
    }
}
