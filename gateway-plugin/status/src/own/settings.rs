//! The settings of a router that all gateways should share, as short texts. They are shown as "gw-2 has VALUE".

use covey_router::fleet::ModelCard;
use covey_router::{ANY_MODEL, Config, RoutingMode};
use xxhash_rust::xxh3::xxh3_64;

/// Returns the names and values of the settings.
#[must_use]
pub fn shared_settings(config: &Config) -> Vec<(&'static str, String)> {
    vec![
        ("block_bytes", config.mesh.block_bytes.to_string()),
        ("policy", config.policy.to_string()),
        ("routing_mode", routing_mode(config)),
        ("tokenizer", tokenizers(config)),
    ]
}

/// Returns a name such as `#a1b2` for a text that is too long to be shown.
#[must_use]
pub fn short_hash(text: &str) -> String {
    format!("#{:04x}", xxh3_64(text.as_bytes()) >> 48)
}

/// Returns a text such as `on, shadow for m`. A default that is spelled out equals one that is not.
fn routing_mode(config: &Config) -> String {
    let modes = || config.routing_mode.iter();
    let default = modes().find(|(model, _)| model.as_str() == ANY_MODEL);
    let default: RoutingMode = default.map(|(_, mode)| *mode).unwrap_or_default();
    let mut parts = vec![default.to_string()];
    for (model, mode) in modes().filter(|(_, mode)| **mode != default) {
        parts.push(format!("{mode} for {}", ModelCard::base(model).id()));
    }
    parts.join(", ")
}

fn tokenizers(config: &Config) -> String {
    let all = config.tokens.tokenizers.iter();
    let all: Vec<String> = all
        .map(|(model, tokenizer)| format!("{model} {}", tokenizer.fingerprint()))
        .collect();
    let hash = short_hash(&all.join("\n"));
    match all.len() {
        0 => "none".to_owned(),
        1 => format!("tokenizer {hash}"),
        count => format!("{count} tokenizers ({hash})"),
    }
}
