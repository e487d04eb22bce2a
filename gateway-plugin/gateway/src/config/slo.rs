//! [`SloSettings`]: the service level objective (SLO). Simulator scenarios use the same keys in their `[slo]` table.

use std::collections::BTreeMap;
use std::time::Duration;

use covey_router::Slo;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use super::error::ConfigError;
use super::models::key;
use super::quantity::{duration_or_zero, optional_duration};

/// The `[slo]` table, or one model's overrides in `slo.by_model`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SloSettings {
    /// Maximum time to first token (TTFT) for an empty prompt.
    #[serde(deserialize_with = "optional_duration")]
    pub ttft: Option<Duration>,
    /// Additional TTFT allowed per 1,000 prompt tokens.
    #[serde(deserialize_with = "optional_duration_or_zero")]
    pub ttft_per_1000_tokens: Option<Duration>,
    /// Maximum time per output token (TPOT), averaged over a response.
    #[serde(deserialize_with = "optional_duration")]
    pub tpot: Option<Duration>,
    /// Fraction of requests that must meet the latency limits, from 0 to 1.
    #[serde(deserialize_with = "percentage")]
    pub target: Option<f64>,
    /// Overrides by base model. Keys that an override omits are inherited from this table.
    pub by_model: BTreeMap<String, Self>,
}

impl SloSettings {
    /// Stores the default SLO and the per-model SLOs in `config`.
    pub(super) fn apply(&self, config: &mut covey::Config) -> Result<(), ConfigError> {
        config.slo = self.with_defaults(Slo::default());

        for (model, overrides) in &self.by_model {
            if !overrides.by_model.is_empty() {
                let problem = format!("{model} has a nested by_model table; remove it");
                return Err(ConfigError::new("slo.by_model", problem));
            }
            let model = key("slo.by_model", model)?;
            let slo = overrides.with_defaults(config.slo);
            config.slo_by_model.insert(model, slo);
        }
        Ok(())
    }

    /// Builds an SLO from these settings, taking unset values from `defaults`.
    fn with_defaults(&self, defaults: Slo) -> Slo {
        Slo {
            ttft_ms: self.ttft.map_or(defaults.ttft_ms, as_millis),
            ttft_per_1000_tokens_ms: self
                .ttft_per_1000_tokens
                .map_or(defaults.ttft_per_1000_tokens_ms, as_millis),
            tpot_ms: self.tpot.map_or(defaults.tpot_ms, as_millis),
            target: self.target.unwrap_or(defaults.target),
        }
    }
}

fn as_millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

fn optional_duration_or_zero<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Duration>, D::Error> {
    duration_or_zero(deserializer).map(Some)
}

/// Deserializes a string such as `"95%"` into a fraction from 0 to 1.
fn percentage<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<f64>, D::Error> {
    // A value that is not a string also gets the error below, which shows the expected syntax.
    let text = String::deserialize(deserializer).unwrap_or_default();
    let percent = text
        .strip_suffix('%')
        .and_then(|number| number.trim().parse::<f64>().ok());

    match percent {
        Some(percent @ 0.0..=100.0) => Ok(Some(percent / 100.0)),
        _ => Err(D::Error::custom(
            "expected a percentage in quotes, from \"0%\" to \"100%\"",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_model_inherits_the_keys_that_it_does_not_set() {
        let settings: SloSettings =
            toml::from_str("ttft = '2s'\nby_model.big.target = '99%'").expect("valid");
        let mut config = covey::Config::new(Vec::new());
        settings.apply(&mut config).expect("valid");
        let of = |name| config.slo_of(&key("", name).expect("a name"));
        assert_eq!(
            of("small"),
            Slo {
                ttft_ms: 2e3,
                ..Slo::default()
            }
        );
        assert_eq!(
            of("big"),
            Slo {
                target: 0.99,
                ..of("small")
            }
        );
        for bad in [
            "target = 0.9",
            "target = '101%'",
            "target = 'NaN%'",
            "ttft = 0",
        ] {
            assert!(toml::from_str::<SloSettings>(bad).is_err(), "{bad}");
        }
    }
}
