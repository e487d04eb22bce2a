//! [`GoodputSettings`]: the SLO. Its keys are those of the table `[goodput]` of a scenario.

use std::collections::BTreeMap;
use std::time::Duration;

use covey_router::Slo;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use super::error::ConfigError;
use super::models::key;
use super::quantity::{duration_or_zero, optional_duration};

/// Limits within which a request counts as goodput. A missing key has the value for all models, or else the default.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GoodputSettings {
    /// Longest time to first token of an empty prompt.
    #[serde(deserialize_with = "optional_duration")]
    pub ttft: Option<Duration>,
    /// Additional time for each 1,000 prompt tokens.
    #[serde(deserialize_with = "optional_or_zero")]
    pub ttft_per_1000_tokens: Option<Duration>,
    /// Longest mean time between the tokens of a response.
    #[serde(deserialize_with = "optional_duration")]
    pub time_per_output_token: Option<Duration>,
    /// Share of the requests that must be within these limits.
    #[serde(deserialize_with = "percent")]
    pub share: Option<f64>,
    /// Other values for some base models.
    pub by_model: BTreeMap<String, Self>,
}

impl GoodputSettings {
    pub(super) fn apply(&self, config: &mut covey::Config) -> Result<(), ConfigError> {
        config.slo = self.over(Slo::default());
        for (model, own) in &self.by_model {
            if !own.by_model.is_empty() {
                return Err(ConfigError::new(
                    "goodput.by_model",
                    format!("{model} has its own by_model; remove it"),
                ));
            }
            config
                .slo_by_model
                .insert(key("goodput.by_model", model)?, own.over(config.slo));
        }
        Ok(())
    }

    fn over(&self, base: Slo) -> Slo {
        let ms = |time: Duration| time.as_secs_f64() * 1e3;
        Slo {
            ttft_ms: self.ttft.map_or(base.ttft_ms, ms),
            ttft_per_1000_tokens_ms: self
                .ttft_per_1000_tokens
                .map_or(base.ttft_per_1000_tokens_ms, ms),
            time_per_output_token_ms: self
                .time_per_output_token
                .map_or(base.time_per_output_token_ms, ms),
            share: self.share.unwrap_or(base.share),
        }
    }
}

fn optional_or_zero<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Duration>, D::Error> {
    duration_or_zero(deserializer).map(Some)
}

fn percent<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<f64>, D::Error> {
    let text = String::deserialize(deserializer).unwrap_or_default();
    match text
        .strip_suffix('%')
        .and_then(|it| it.trim().parse::<f64>().ok())
    {
        Some(percent @ 0.0..=100.0) => Ok(Some(percent / 100.0)),
        _ => Err(D::Error::custom(
            "expected a share in quotes, from \"0%\" to \"100%\"",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_model_inherits_the_keys_that_it_does_not_set() {
        let settings: GoodputSettings =
            toml::from_str("ttft = '2s'\nby_model.big.share = '99%'").expect("valid");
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
                share: 0.99,
                ..of("small")
            }
        );
        for bad in [
            "share = 0.9",
            "share = '101%'",
            "share = 'NaN%'",
            "ttft = 0",
        ] {
            assert!(toml::from_str::<GoodputSettings>(bad).is_err(), "{bad}");
        }
    }
}
