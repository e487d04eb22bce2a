//! Popular models, which a scenario can select by name instead of supplying a `config.json`.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde::Deserialize;
use serde_json::Value;

use crate::{Model, WeightPrecision};

static CATALOG: LazyLock<BTreeMap<String, Entry>> = LazyLock::new(|| {
    toml::from_str(include_str!("../data/models.toml"))
        .expect("the built-in models should be valid TOML")
});

/// Words in repository names that identify a variant with the same shape as its base model.
const VARIANT_WORDS: [&str; 11] = [
    "meta", "instruct", "it", "chat", "base", "thinking", "dynamic", "2507", "0905", "0528", "0324",
];

#[derive(Deserialize)]
struct Entry {
    /// Short names, and other models that have the same shape.
    #[serde(default)]
    aliases: Vec<String>,
    #[serde(flatten)]
    config: Value,
}

/// Returns the names of all built-in models, including aliases.
#[must_use]
pub fn names() -> Vec<&'static str> {
    entries().map(|(name, _)| name).collect()
}

/// Looks up a built-in model, ignoring case.
///
/// Hugging Face repository names such as `nvidia/Llama-3.1-70B-Instruct-FP8` work too. A quantization format in the
/// name becomes the model's weight format.
#[must_use]
pub fn find(name: &str) -> Option<Model> {
    let repository = name
        .split_once('/')
        .map_or(name, |(_, repository)| repository)
        .to_lowercase();

    let mut words = Vec::new();
    let mut weights = None;
    for word in repository.split('-') {
        if let Some(precision) = quantization_format(word) {
            weights = Some(precision);
        } else if !VARIANT_WORDS.contains(&word) {
            words.push(word);
        }
    }

    let base_name = words.join("-");
    let (name, entry) = entries().find(|(name, _)| name.eq_ignore_ascii_case(&base_name))?;
    let mut model =
        Model::from_config(name, &entry.config).expect("every built-in model should be valid");
    model.weights = weights.or(model.weights);
    Some(model)
}

/// Returns each name and alias, with its entry.
fn entries() -> impl Iterator<Item = (&'static str, &'static Entry)> {
    CATALOG.iter().flat_map(|(name, entry)| {
        let names = std::iter::once(name).chain(&entry.aliases);
        names.map(move |name| (name.as_str(), entry))
    })
}

fn quantization_format(word: &str) -> Option<WeightPrecision> {
    match word {
        "awq" | "gptq" => Some(WeightPrecision::Int4),
        _ => serde_json::from_value(word.into()).ok(),
    }
}
