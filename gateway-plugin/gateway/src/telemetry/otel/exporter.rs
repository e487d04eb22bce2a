//! Adapts the asynchronous OTLP exporter to the OpenTelemetry SDK's batch processor.
//!
//! The processor exports from a plain thread, but the HTTP client needs a tokio runtime. A private runtime keeps export
//! work off the request threads, and still works after the gateway's runtime has shut down.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SpanData, SpanExporter};
use tokio::runtime::{Builder, Runtime};
use tracing::{info, warn};

/// Blocks the batch processor's thread during each export, and logs when a collector outage starts and ends.
#[derive(Debug)]
pub(super) struct BlockingExporter {
    inner: opentelemetry_otlp::SpanExporter,
    runtime: Runtime,
    is_failing: AtomicBool,
}

impl BlockingExporter {
    pub(super) fn new(inner: opentelemetry_otlp::SpanExporter) -> io::Result<Self> {
        Ok(Self {
            inner,
            runtime: Builder::new_current_thread().enable_all().build()?,
            is_failing: AtomicBool::new(false),
        })
    }
}

impl SpanExporter for BlockingExporter {
    fn export(&self, batch: Vec<SpanData>) -> impl Future<Output = OTelSdkResult> + Send {
        let result = self.runtime.block_on(self.inner.export(batch));

        let was_failing = self.is_failing.swap(result.is_err(), Ordering::Relaxed);
        match &result {
            Ok(()) if was_failing => info!("the collector is accepting traces again"),
            Err(error) if !was_failing => {
                warn!("cannot export traces to traces.endpoint, dropping them: {error}");
            }
            Ok(()) | Err(_) => {}
        }

        std::future::ready(result)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.inner.set_resource(resource);
    }
}
