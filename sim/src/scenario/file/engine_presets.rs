//! The built-in engine presets, their fitted speeds, and the errors that `make check-accuracy` measured.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use covey_roofline::Speeds;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::engine_profile::StepTimeRange;
use super::error::{KeyError, KeyResult, suggest};

/// A built-in file with one table per preset.
type ByName<T> = LazyLock<BTreeMap<String, T>>;

static PRESETS: ByName<Preset> =
    LazyLock::new(|| parse(include_str!("../../../scenarios/engines.toml")));
static SPEEDS: ByName<Speeds> =
    LazyLock::new(|| parse(include_str!("../../../scenarios/engine-speeds.toml")));
static ERRORS: ByName<MeasuredErrors> =
    LazyLock::new(|| parse(include_str!("../../../scenarios/engine-errors.toml")));

/// A short name for a model on certain GPUs.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Preset {
    /// The `[engine]` keys that the preset stands for.
    pub(super) deployment: Map<String, Value>,
    /// The engine, such as vLLM, to whose published measurements the preset is fitted.
    pub(super) fitted_to: Option<String>,
}

impl Preset {
    pub(super) fn find(name: &str) -> KeyResult<&'static Self> {
        PRESETS.get(name).ok_or_else(|| {
            let names: Vec<_> = PRESETS.keys().map(String::as_str).collect();
            let problem = format!("unknown preset `{name}`; {}", suggest(name, &names));
            KeyError::new("preset", problem)
        })
    }

    /// Returns a preset's fitted speeds and their errors, or `None` if the preset has no measurements.
    pub(super) fn fit(name: &str) -> Option<(Speeds, MeasuredErrors)> {
        Some((*SPEEDS.get(name)?, *ERRORS.get(name)?))
    }
}

/// How far simulated throughput is from published measurements.
#[derive(Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct MeasuredErrors {
    /// Number of measurements.
    pub(super) points: u32,
    pub(super) median_percent: u32,
    pub(super) p90_percent: u32,
    pub(super) step_time_range: StepTimeRange,
}

impl MeasuredErrors {
    /// Returns the roofline model's errors on the models that it was not fitted to.
    pub(super) fn of_roofline() -> Self {
        ERRORS["roofline"]
    }
}

fn parse<T: DeserializeOwned>(text: &str) -> T {
    toml::from_str(text).expect("the built-in engine data should be valid")
}
