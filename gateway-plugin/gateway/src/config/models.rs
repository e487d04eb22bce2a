//! Validates the model names in the settings.
//!
//! Workers only report their models after startup, so any well-formed name is accepted here. `covey doctor` lists the
//! configured names that no worker serves.

use std::collections::BTreeMap;

use covey::{ANY_MODEL, ModelName, RoutingMode};
use covey_router::workers::ModelCard;

use super::error::ConfigError;

/// Parses a key of a per-model table: a model name, or `*` for all models.
pub(super) fn key(setting: &str, name: &str) -> Result<ModelName, ConfigError> {
    ModelCard::name_of(name).ok_or_else(|| {
        let problem = "is empty, too long or not printable; use the name that clients send";
        ConfigError::new(setting, format!("{name:?} {problem}"))
    })
}

/// Parses a model name, rejecting the wildcard `*`.
fn name(setting: &str, name: &str) -> Result<ModelName, ConfigError> {
    if name == ANY_MODEL {
        let problem = "`*` is not a model; without this setting, the workers report their models";
        return Err(ConfigError::new(setting, problem));
    }
    key(setting, name)
}

/// Parses a list of model names and removes duplicates.
pub(super) fn names(setting: &str, entries: &[String]) -> Result<Vec<ModelName>, ConfigError> {
    let mut names = Vec::new();
    for entry in entries {
        let name = name(setting, entry)?;
        if !names.contains(&name) {
            names.push(name);
        }
    }
    Ok(names)
}

/// Parses a list of LoRA adapter names, none of which may also be in `models`.
pub(super) fn adapters(
    setting: &str,
    entries: &[String],
    models: &[ModelName],
) -> Result<Vec<ModelName>, ConfigError> {
    let adapters = names(setting, entries)?;

    if let Some(name) = adapters.iter().find(|adapter| models.contains(adapter)) {
        let problem = format!(
            "{:?} is in `models` and in `adapters`; remove one of them",
            name.as_str()
        );
        return Err(ConfigError::new(setting, problem));
    }
    Ok(adapters)
}

/// Parses the model aliases. An alias must not shadow a configured model or point to another alias.
pub(super) fn aliases(
    entries: &BTreeMap<String, String>,
    config: &covey::Config,
) -> Result<BTreeMap<String, ModelName>, ConfigError> {
    let served = configured(config);
    let mut aliases = BTreeMap::new();

    for (alias, model) in entries {
        if served.contains(&&name("aliases", alias)?) {
            let problem = format!(
                "{alias:?} is the name of a model that the workers serve; choose another alias"
            );
            return Err(ConfigError::new("aliases", problem));
        }
        if entries.contains_key(model) {
            let problem =
                format!("{alias:?} points to the alias {model:?}; point it to a model instead");
            return Err(ConfigError::new("aliases", problem));
        }
        aliases.insert(alias.clone(), name("aliases", model)?);
    }
    Ok(aliases)
}

/// Returns the models and adapters that workers serve according to the settings.
fn configured(config: &covey::Config) -> Vec<&ModelName> {
    let overrides = config
        .workers
        .iter()
        .flat_map(|worker| [&worker.models, &worker.adapters]);
    let lists = [&config.models, &config.adapters, &config.expected_models];
    lists.into_iter().chain(overrides).flatten().collect()
}

pub(super) fn routing_modes(
    entries: &BTreeMap<String, String>,
) -> Result<BTreeMap<ModelName, RoutingMode>, ConfigError> {
    let mut modes = BTreeMap::new();
    for (model, mode) in entries {
        let key = key("routing_mode", model)?;
        let mode = mode
            .parse()
            .map_err(|cause| ConfigError::new("routing_mode", format!("{model}: {cause}")))?;
        modes.insert(key, mode);
    }
    Ok(modes)
}

pub(super) fn admission_control(
    entries: &BTreeMap<String, bool>,
) -> Result<BTreeMap<ModelName, bool>, ConfigError> {
    entries
        .iter()
        .map(|(model, is_on)| Ok((key("admission_control", model)?, *is_on)))
        .collect()
}
