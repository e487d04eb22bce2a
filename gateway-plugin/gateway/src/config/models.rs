//! Names of models in the settings.
//!
//! Workers report their models later, so a setting can name any model. `covey doctor` shows the
//! names that no worker serves.

use std::collections::BTreeMap;

use covey::{ANY_MODEL, ModelName, RoutingMode};
use covey_router::fleet::ModelCard;

use super::error::ConfigError;

/// Reads the key of a table by model. It can be `*`.
pub(super) fn key(setting: &str, name: &str) -> Result<ModelName, ConfigError> {
    ModelCard::name_of(name).ok_or_else(|| {
        let problem = "is empty, too long or not printable; write the name that clients send";
        ConfigError::new(setting, format!("{name:?} {problem}"))
    })
}

fn name(setting: &str, name: &str) -> Result<ModelName, ConfigError> {
    if name == ANY_MODEL {
        let problem = "`*` is not a model; without this setting, the workers report their models";
        return Err(ConfigError::new(setting, problem));
    }
    key(setting, name)
}

/// Reads a list of names, and drops repetitions.
pub(super) fn names(setting: &str, given: &[String]) -> Result<Vec<ModelName>, ConfigError> {
    let mut names = Vec::new();
    for given in given {
        let name = name(setting, given)?;
        if !names.contains(&name) {
            names.push(name);
        }
    }
    Ok(names)
}

/// Reads the names of the adapters of `models`.
pub(super) fn adapters(
    setting: &str,
    given: &[String],
    models: &[ModelName],
) -> Result<Vec<ModelName>, ConfigError> {
    let adapters = names(setting, given)?;
    match adapters.iter().find(|adapter| models.contains(adapter)) {
        Some(name) => Err(ConfigError::new(
            setting,
            format!(
                "{:?} is in `models` and in `adapters`; remove one of them",
                name.as_str()
            ),
        )),
        None => Ok(adapters),
    }
}

/// Reads the aliases. An alias must not hide a model of the settings.
pub(super) fn aliases(
    given: &BTreeMap<String, String>,
    config: &covey::Config,
) -> Result<BTreeMap<String, ModelName>, ConfigError> {
    let served = configured(config);
    let check = |(alias, model): (&String, &String)| {
        let problem = if served.contains(&&name("aliases", alias)?) {
            format!("{alias:?} is the name of a model that the workers serve; choose another alias")
        } else if given.contains_key(model) {
            format!("{alias:?} stands for the alias {model:?}; name a model")
        } else {
            return Ok((alias.clone(), name("aliases", model)?));
        };
        Err(ConfigError::new("aliases", problem))
    };
    given.iter().map(check).collect()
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
    given: &BTreeMap<String, String>,
) -> Result<BTreeMap<ModelName, RoutingMode>, ConfigError> {
    let parse = |(model, mode): (&String, &String)| {
        let error = |cause| ConfigError::new("routing_mode", format!("{model}: {cause}"));
        Ok((key("routing_mode", model)?, mode.parse().map_err(error)?))
    };
    given.iter().map(parse).collect()
}

pub(super) fn admission_control(
    given: &BTreeMap<String, bool>,
) -> Result<BTreeMap<ModelName, bool>, ConfigError> {
    given
        .iter()
        .map(|(model, is_on)| Ok((key("admission_control", model)?, *is_on)))
        .collect()
}
