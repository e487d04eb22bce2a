//! Traces in the configuration: the collector, and the share of requests.

use url::Url;

use super::error::ConfigError;
use super::settings::TraceSettings;

/// Receiver of traces.
#[derive(Clone, Debug, PartialEq)]
pub struct Traces {
    /// URL of the collector.
    pub endpoint: Url,
    /// Share of requests that are traced if the client has not decided, 0 to 1.
    pub sample: f64,
}

impl Traces {
    pub(super) fn parse(settings: &TraceSettings) -> Result<Option<Self>, ConfigError> {
        if !(0.0..=1.0).contains(&settings.sample) {
            return Err(ConfigError::new(
                "traces.sample",
                "must be 0 to 1, the share of requests that are traced",
            ));
        }
        let Some(given) = &settings.endpoint else {
            return Ok(None);
        };
        let wrong = || {
            ConfigError::new(
                "traces.endpoint",
                format!("{given:?} is not a URL; write for example http://collector:4318"),
            )
        };
        let mut endpoint = Url::parse(given).map_err(|_| wrong())?;
        if !["http", "https"].contains(&endpoint.scheme()) || endpoint.host().is_none() {
            return Err(wrong());
        }
        covey::internal::check_ca_bundle(given)
            .map_err(|problem| ConfigError::new("traces.endpoint", problem))?;
        if endpoint.path() == "/" {
            endpoint.set_path("/v1/traces");
        }
        if cfg!(feature = "otel") {
            Ok(Some(Self {
                endpoint,
                sample: settings.sample,
            }))
        } else {
            Err(ConfigError::new(
                "traces.endpoint",
                "this binary was built without traces; build it with --features otel",
            ))
        }
    }
}
