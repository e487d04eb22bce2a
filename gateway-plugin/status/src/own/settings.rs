//! The settings of a router that all gateways should share, as short texts. They are shown as "gw-2 has VALUE".

use std::fmt::Display;

use covey_crdt::id::ModelName;
use covey_router::fleet::ModelCard;
use covey_router::{ANY_MODEL, Config, RoutingMode};
use xxhash_rust::xxh3::xxh3_64;

/// Returns the names and values of the settings.
#[must_use]
pub fn shared_settings(config: &Config) -> Vec<(&'static str, String)> {
    vec![
        ("admission", admission(config)),
        ("block_bytes", config.mesh.block_bytes.to_string()),
        (
            "goodput",
            short_hash(&format!("{:?} {:?}", config.slo, config.slo_by_model)),
        ),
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
fn by_model<'a, T: Copy + PartialEq + Display>(
    values: impl Iterator<Item = (&'a ModelName, T)> + Clone,
    default: T,
) -> String {
    let of_all = values
        .clone()
        .find(|(model, _)| model.as_str() == ANY_MODEL);
    let default = of_all.map_or(default, |(_, mode)| mode);
    let mut parts = vec![default.to_string()];
    for (model, mode) in values.filter(|(_, mode)| *mode != default) {
        parts.push(format!("{mode} for {}", ModelCard::base(model).id()));
    }
    parts.join(", ")
}

fn admission(config: &Config) -> String {
    let word = |is_on| if is_on { "on" } else { "off" };
    by_model(
        config
            .admission
            .iter()
            .map(|(model, is_on)| (model, word(*is_on))),
        "on",
    )
}

fn routing_mode(config: &Config) -> String {
    by_model(config.routing_mode.iter(), &RoutingMode::On)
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
