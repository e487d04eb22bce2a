//! Sends traces of routing decisions to an OpenTelemetry collector (OTLP over HTTP, feature `otel`). They consist of
//! the spans with the target `covey::decision`.
//!
//! Upholds I11: requests put spans into a bounded queue without waiting. If it is full, spans are dropped and counted.

mod client;
mod queue;

use axum::http::HeaderMap;
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::{TraceContextExt, TracerProvider};
use opentelemetry::{Context, KeyValue};
use opentelemetry_http::HeaderExtractor;
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider, SpanExporter as _};
use tracing::{Span, Subscriber};
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::registry::LookupSpan;

use self::client::Client;
use self::queue::Queue;
pub(crate) use self::queue::span_counts;
use crate::config::{Config, Traces};
use crate::telemetry::DECISION_TARGET;

/// Traces cannot be sent. Fault: the endpoint, or the TLS configuration of the system.
#[derive(Debug, thiserror::Error)]
#[error("traces.endpoint: traces cannot be sent: {0}")]
pub struct StartError(String);

/// Number of spans since the process started, by result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpanCounts {
    /// Accepted by the collector.
    pub exported: u64,
    /// Dropped because the queue was full.
    pub dropped: u64,
    /// Lost in a batch that the collector did not accept in time.
    pub failed: u64,
}

/// Ends the export when it is dropped. Queued spans are sent for at most two seconds.
#[derive(Debug)]
pub struct Exporting(SdkTracerProvider);

impl Drop for Exporting {
    fn drop(&mut self) {
        // An error means that spans were left in the queue. They are counted.
        let _ = self.0.shutdown();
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
    let client = Client::new().map_err(|error| StartError(error.to_string()))?;
    let exporter = SpanExporter::builder()
        .with_http()
        .with_http_client(client)
        .with_protocol(Protocol::HttpBinary)
        .with_endpoint(traces.endpoint.as_str())
        .with_timeout(client::TIMEOUT);
    let mut exporter = exporter
        .build()
        .map_err(|error| StartError(error.to_string()))?;
    let resource = resource(config);
    exporter.set_resource(&resource);
    let queue = Queue::start(exporter).map_err(|error| StartError(error.to_string()))?;
    let provider = SdkTracerProvider::builder()
        .with_resource(resource)
        // If the client sends a trace context, its sampling decision is used.
        .with_sampler(Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(
            traces.sample,
        ))))
        .with_span_processor(queue)
        .build();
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

fn resource(config: &Config) -> Resource {
    let attributes = [
        KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
        KeyValue::new("service.namespace", config.covey.mesh.cluster.clone()),
        KeyValue::new("service.instance.id", config.covey.mesh.name.to_string()),
    ];
    Resource::builder_empty()
        .with_service_name("covey-gateway")
        .with_attributes(attributes)
        .build()
}

/// Makes a span the child of the client's `traceparent`. Invalid headers are ignored.
pub(crate) fn set_parent(span: &Span, headers: &HeaderMap) {
    let parent = TraceContextPropagator::new()
        .extract_with_context(&Context::new(), &HeaderExtractor(headers));
    if parent.span().span_context().is_valid() {
        // Fails if the layer of this module is not installed.
        let _ = span.set_parent(parent);
    }
}
