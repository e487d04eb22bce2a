//! [`SloSettings`]: the service level objective (SLO). Simulator scenarios use the same keys in their `[slo]` table.

use std::collections::BTreeMap;
use std::time::Duration;

use covey_router::PartialSlo;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use super::error::ConfigError;
use super::models::key;
use super::quantity::{duration_or_zero, optional_duration};

/// The `[slo]` table, or one model's overrides in `slo.by_model`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SloSettings {
    /// Maximum time to first token (TTFT).
    #[serde(deserialize_with = "optional_duration")]
    pub ttft: Option<Duration>,
    /// Additional TTFT allowed per 1,000 prompt tokens. Defaults to zero if `ttft` is set.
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
        let top_level = self.inheriting(PartialSlo::default());
        config.slo = top_level.resolve();

        for (model, overrides) in &self.by_model {
            if !overrides.by_model.is_empty() {
                let problem = format!("{model} has a nested by_model table; remove it");
                return Err(ConfigError::new("slo.by_model", problem));
            }
            let model = key("slo.by_model", model)?;
            let slo = overrides.inheriting(top_level).resolve();
            config.slo_by_model.insert(model, slo);
        }
        Ok(())
    }

    /// Returns this table's values, taking unset ones from `parent`.
    fn inheriting(&self, parent: PartialSlo) -> PartialSlo {
        PartialSlo {
            ttft: self.ttft.or(parent.ttft),
            ttft_per_1000_tokens: self.ttft_per_1000_tokens.or(parent.ttft_per_1000_tokens),
            tpot: self.tpot.or(parent.tpot),
            target: self.target.or(parent.target),
        }
    }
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
    use covey_router::Slo;

    use super::*;

    #[test]
    fn an_explicit_ttft_gets_only_an_explicit_allowance_for_long_prompts() {
        for (table, limit_ms) in [
            ("", 25_000.0),
            ("ttft = '1s'", 1_000.0),
            ("by_model.m.ttft = '1s'", 1_000.0),
            (
                "ttft_per_1000_tokens = '100ms'\nby_model.m.ttft = '1s'",
                4_000.0,
            ),
        ] {
            let settings: SloSettings = toml::from_str(table).expect("valid");
            let mut config = covey::Config::new(Vec::new());
            settings.apply(&mut config).expect("valid");

            let slo = config.slo_of(&key("", "m").expect("a name"));
            assert_eq!(slo.ttft_limit_ms(30_000), limit_ms, "{table}");
        }
    }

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
                ttft_per_1000_tokens_ms: 0.0,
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
