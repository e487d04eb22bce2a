//! Validates the OpenTelemetry tracing settings.

use url::Url;

use super::error::ConfigError;
use super::settings::TraceSettings;

/// Where traces are exported to, and how they are sampled.
#[derive(Clone, Debug, PartialEq)]
pub struct Traces {
    /// URL of the collector.
    pub endpoint: Url,
    /// Fraction of requests to trace, from 0 to 1, unless the client has made a sampling decision.
    pub sample: f64,
}

impl Traces {
    /// Validates the `[traces]` table. Returns `None` if no endpoint is set, which disables tracing.
    pub(super) fn parse(settings: &TraceSettings) -> Result<Option<Self>, ConfigError> {
        if !(0.0..=1.0).contains(&settings.sample) {
            return Err(ConfigError::new(
                "traces.sample",
                "must be between 0 and 1, the fraction of requests to trace",
            ));
        }
        let Some(endpoint_text) = &settings.endpoint else {
            return Ok(None);
        };

        let error = |problem: &str| ConfigError::new("traces.endpoint", problem);
        let Some(mut endpoint) = Url::parse(endpoint_text).ok().filter(is_http_url) else {
            let problem =
                format!("{endpoint_text:?} is not a URL; for example, use http://collector:4318");
            return Err(error(&problem));
        };
        covey::internal::check_ca_bundle(endpoint_text).map_err(error)?;
        if !cfg!(feature = "otel") {
            return Err(error(
                "this binary was built without traces; build it with --features otel",
            ));
        }

        // Use the standard OTLP path unless the URL has another one.
        if endpoint.path() == "/" {
            endpoint.set_path("/v1/traces");
        }
        Ok(Some(Self {
            endpoint,
            sample: settings.sample,
        }))
    }
}

fn is_http_url(url: &Url) -> bool {
    matches!(url.scheme(), "http" | "https") && url.host().is_some()
}
