//! Validates the OpenTelemetry tracing settings, and completes them from the
//! [standard environment variables](https://opentelemetry.io/docs/specs/otel/configuration/sdk-environment-variables/).
//!
//! Platforms set those variables for every process, so an unusable value never keeps a gateway from starting.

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
    /// Validates the `[traces]` table. Returns `None` if tracing is off.
    pub(super) fn parse(settings: &TraceSettings) -> Result<Option<Self>, ConfigError> {
        if !(0.0..=1.0).contains(&settings.sample) {
            return Err(ConfigError::new(
                "traces.sample",
                "must be between 0 and 1, the fraction of requests to trace",
            ));
        }
        let Some(endpoint_text) = &settings.endpoint else {
            let endpoint = endpoint_from_environment().ok().flatten();
            return Ok(endpoint.map(|endpoint| Self {
                endpoint,
                sample: settings.sample,
            }));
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
        Ok((!is_sdk_disabled()).then_some(Self {
            endpoint,
            sample: settings.sample,
        }))
    }
}

/// Returns a warning if the environment asks for traces that cannot be sent.
pub(super) fn environment_warning() -> Option<String> {
    let problem = endpoint_from_environment().err()?;
    Some(format!("no traces are sent: {problem}"))
}

/// Returns the collector that the environment names, or why it cannot be used.
fn endpoint_from_environment() -> Result<Option<Url>, String> {
    let exports_otlp = variable("OTEL_TRACES_EXPORTER")
        .is_none_or(|exporters| exporters.to_ascii_lowercase().contains("otlp"));
    if !cfg!(feature = "otel") || is_sdk_disabled() || !exports_otlp {
        return Ok(None);
    }

    // The first variable is a complete URL, and the second one a base URL for all kinds of telemetry.
    let Some(text) = variable("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT").or_else(|| {
        let base = variable("OTEL_EXPORTER_OTLP_ENDPOINT")?;
        Some(format!("{}/v1/traces", base.trim_end_matches('/')))
    }) else {
        return Ok(None);
    };

    let protocol = variable("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL")
        .or_else(|| variable("OTEL_EXPORTER_OTLP_PROTOCOL"));
    if protocol.is_some_and(|protocol| protocol.eq_ignore_ascii_case("grpc")) {
        return Err("the OTEL_EXPORTER_OTLP variables ask for gRPC; set traces.endpoint to the collector's \
                    OTLP/HTTP address, usually on port 4318"
            .to_owned());
    }

    let endpoint = Url::parse(&text).ok().filter(is_http_url);
    let endpoint =
        endpoint.ok_or("the endpoint in the OTEL_EXPORTER_OTLP variables is not an HTTP URL")?;
    covey::internal::check_ca_bundle(&text)?;
    Ok(Some(endpoint))
}

fn is_sdk_disabled() -> bool {
    variable("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

/// Reads an environment variable. An empty one counts as unset.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn is_http_url(url: &Url) -> bool {
    matches!(url.scheme(), "http" | "https") && url.host().is_some()
}
