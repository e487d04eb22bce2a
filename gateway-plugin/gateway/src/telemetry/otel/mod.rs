//! Exports request traces to an OpenTelemetry collector, using OTLP over HTTP (Cargo feature `otel`).
//!
//! Only spans with the target `covey::decision` are exported. The SDK's batch processor buffers them in a bounded queue
//! and drops them when it is full, so a slow or dead collector never delays a request (I11).

mod client;
mod exporter;

use std::env::var;
use std::ops::RangeInclusive;
use std::time::Duration;

use axum::http::HeaderMap;
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::{TraceContextExt, TracerProvider};
use opentelemetry::{Context, KeyValue};
use opentelemetry_http::HeaderExtractor;
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::resource::EnvResourceDetector;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, Sampler, SdkTracerProvider,
};
use tracing::{Span, Subscriber};
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::registry::LookupSpan;

use self::client::Client;
use self::exporter::BlockingExporter;
use crate::config::{Config, Traces};
use crate::telemetry::DECISION_TARGET;

/// The maximum number of spans waiting for export. A typical request produces eight.
const QUEUED_SPANS_MAX: usize = 4_096;
/// How often a partial batch is exported.
const EXPORT_INTERVAL: Duration = Duration::from_millis(200);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long shutdown waits for the remaining spans to be exported.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// The exporter could not start, usually because of an invalid endpoint or the system's TLS configuration.
#[derive(Debug, thiserror::Error)]
#[error("traces.endpoint: traces cannot be sent: {0}")]
pub struct StartError(String);

/// A guard that stops the exporter when dropped, after flushing queued spans for up to two seconds.
#[derive(Debug)]
pub struct Exporting(SdkTracerProvider);

impl Drop for Exporting {
    fn drop(&mut self) {
        // If the collector does not respond in time, the remaining spans are lost.
        let _ = self.0.shutdown_with_timeout(SHUTDOWN_TIMEOUT);
    }
}

/// Returns a layer that converts spans to traces, and a guard that ends the export.
///
/// # Errors
/// [`StartError`] if the endpoint is invalid. A collector that cannot be reached is not an error.
pub fn start<S>(
    config: &Config,
    traces: &Traces,
) -> Result<(impl Layer<S> + Send + Sync, Exporting), StartError>
where
    S: Subscriber + for<'span> LookupSpan<'span> + Send + Sync,
{
    let processor = batch_processor(traces).map_err(|error| StartError(error.to_string()))?;

    let mut builder = SdkTracerProvider::builder()
        .with_resource(resource(config))
        .with_span_processor(processor);

    // The default sampler traces every request, unless `OTEL_TRACES_SAMPLER` is set. If the client sends a trace context,
    // its sampling decision takes precedence.
    if traces.sample < 1.0 {
        let sampler = Sampler::TraceIdRatioBased(traces.sample);
        builder = builder.with_sampler(Sampler::ParentBased(Box::new(sampler)));
    }
    let provider = builder.build();

    let layer = tracing_opentelemetry::layer()
        .with_tracer(provider.tracer("covey"))
        .with_location(false)
        .with_threads(false)
        .with_tracked_inactivity(false)
        .with_context_activation(false)
        .with_target(false)
        .with_level(false)
        .with_filter(Targets::new().with_target(DECISION_TARGET, LevelFilter::DEBUG));
    Ok((layer, Exporting(provider)))
}

/// Starts the background thread that sends batches of spans to the collector.
fn batch_processor(traces: &Traces) -> Result<BatchSpanProcessor, Box<dyn std::error::Error>> {
    let timeout = export_timeout();
    let exporter = SpanExporter::builder()
        .with_http()
        .with_http_client(Client::new(timeout)?)
        .with_protocol(Protocol::HttpBinary)
        .with_endpoint(traces.endpoint.as_str())
        .with_timeout(timeout)
        .build()?;
    let exporter = BlockingExporter::new(exporter)?;

    let queued_spans_max = number_in("OTEL_BSP_MAX_QUEUE_SIZE", 1..=1 << 20);
    let interval_ms = number_in("OTEL_BSP_SCHEDULE_DELAY", 1..=3_600_000);
    let config = BatchConfigBuilder::default()
        .with_max_queue_size(queued_spans_max.map_or(QUEUED_SPANS_MAX, |spans| spans as usize))
        .with_scheduled_delay(interval_ms.map_or(EXPORT_INTERVAL, Duration::from_millis));
    Ok(BatchSpanProcessor::new(exporter, config.build()))
}

/// Reads a number from an environment variable. A value outside `range` counts as unset.
fn number_in(name: &str, range: RangeInclusive<u64>) -> Option<u64> {
    let number = var(name).ok()?.parse().ok()?;
    range.contains(&number).then_some(number)
}

/// Returns the timeout for exporting one batch, including retries.
fn export_timeout() -> Duration {
    let variables = [
        "OTEL_EXPORTER_OTLP_TRACES_TIMEOUT",
        "OTEL_EXPORTER_OTLP_TIMEOUT",
    ];
    let ms = variables
        .into_iter()
        .find_map(|name| number_in(name, 1..=3_600_000));
    ms.map_or(EXPORT_TIMEOUT, Duration::from_millis)
}

/// Returns the attributes that identify this gateway in every trace. The environment can add and replace some.
fn resource(config: &Config) -> Resource {
    let attributes = [
        KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
        KeyValue::new("service.namespace", config.covey.mesh.cluster.clone()),
        KeyValue::new("service.instance.id", config.covey.mesh.name.to_string()),
    ];
    let mut builder = Resource::builder_empty()
        .with_service_name("covey-gateway")
        .with_attributes(attributes)
        .with_detector(Box::new(EnvResourceDetector::new()));

    if let Ok(name) = var("OTEL_SERVICE_NAME")
        && !name.is_empty()
    {
        builder = builder.with_service_name(name);
    }
    builder.build()
}

/// Makes a span the child of the client's `traceparent`. Invalid headers are ignored.
pub(crate) fn set_parent(span: &Span, headers: &HeaderMap) {
    let parent = TraceContextPropagator::new()
        .extract_with_context(&Context::new(), &HeaderExtractor(headers));
    if parent.span().span_context().is_valid() {
        // Setting the parent fails harmlessly when trace export is disabled.
        let _ = span.set_parent(parent);
    }
}
