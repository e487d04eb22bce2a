//! Bounded queue of finished spans, and a thread that sends them in batches.
//!
//! The batch processor of the SDK does not count the spans that it drops.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use covey::internal::supervise_blocking;
use opentelemetry::Context;
use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::trace::{Span, SpanData, SpanExporter, SpanProcessor};
use parking_lot::Mutex;
use tracing::{info, warn};

use super::SpanCounts;

/// Largest number of queued spans. A request has eight.
const QUEUE_MAX: usize = 4_096;
/// Largest number of spans in a batch.
const BATCH_MAX: usize = 512;
/// Time for which the first span of a batch waits for others.
const GATHER: Duration = Duration::from_millis(200);
/// Time limit for sending queued spans at shutdown.
const SHUTDOWN_MAX: Duration = Duration::from_secs(2);

// Spans since the process started, by result.
static EXPORTED: AtomicU64 = AtomicU64::new(0);
static DROPPED: AtomicU64 = AtomicU64::new(0);
static FAILED: AtomicU64 = AtomicU64::new(0);

pub(crate) fn span_counts() -> SpanCounts {
    let [exported, dropped, failed] =
        [&EXPORTED, &DROPPED, &FAILED].map(|count| count.load(Ordering::Relaxed));
    SpanCounts {
        exported,
        dropped,
        failed,
    }
}

/// Sending end of the queue.
#[derive(Debug)]
pub(super) struct Queue {
    spans: SyncSender<SpanData>,
    stopping: Arc<AtomicBool>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Queue {
    pub(super) fn start(exporter: impl SpanExporter + 'static) -> io::Result<Self> {
        let (spans, queued) = sync_channel(QUEUE_MAX);
        let stopping = Arc::new(AtomicBool::new(false));
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let mut sender = Sender {
            exporter,
            queued,
            runtime,
            stopping: Arc::clone(&stopping),
            is_failing: false,
        };
        let thread = std::thread::Builder::new()
            .name("covey-otlp".to_owned())
            .spawn(move || supervise_blocking("trace export", || sender.run()))?;
        Ok(Self {
            spans,
            stopping,
            thread: Mutex::new(Some(thread)),
        })
    }
}

impl SpanProcessor for Queue {
    fn on_start(&self, _: &mut Span, _: &Context) {}

    fn on_end(&self, span: SpanData) {
        if span.span_context.is_sampled() && self.spans.try_send(span).is_err() {
            DROPPED.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn force_flush(&self) -> OTelSdkResult {
        Ok(())
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.stopping.store(true, Ordering::Release);
        let thread = self.thread.lock().take();
        let Some(thread) = thread else {
            return Err(OTelSdkError::AlreadyShutdown);
        };
        let (start, limit) = (Instant::now(), timeout.min(SHUTDOWN_MAX));
        while !thread.is_finished() {
            if start.elapsed() > limit {
                return Err(OTelSdkError::Timeout(limit));
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }
}

struct Sender<E> {
    exporter: E,
    queued: Receiver<SpanData>,
    runtime: tokio::runtime::Runtime,
    stopping: Arc<AtomicBool>,
    is_failing: bool,
}

impl<E: SpanExporter> Sender<E> {
    fn run(&mut self) {
        loop {
            let is_last = self.stopping.load(Ordering::Acquire);
            let batch = self.gather();
            if batch.is_empty() && is_last {
                return;
            }
            if !batch.is_empty() {
                self.send(batch);
            }
        }
    }

    /// Returns the next batch; empty if there were no spans.
    fn gather(&self) -> Vec<SpanData> {
        let (mut batch, until) = (Vec::new(), Instant::now() + GATHER);
        while batch.len() < BATCH_MAX {
            match self
                .queued
                .recv_timeout(until.saturating_duration_since(Instant::now()))
            {
                Ok(span) => batch.push(span),
                Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => break,
            }
        }
        batch
    }

    fn send(&mut self, batch: Vec<SpanData>) {
        let spans = batch.len() as u64;
        match self.runtime.block_on(self.exporter.export(batch)) {
            Ok(()) => {
                EXPORTED.fetch_add(spans, Ordering::Relaxed);
                if std::mem::take(&mut self.is_failing) {
                    info!("the collector accepts traces again");
                }
            }
            Err(error) => {
                FAILED.fetch_add(spans, Ordering::Relaxed);
                if !std::mem::replace(&mut self.is_failing, true) {
                    warn!(
                        "traces do not reach the collector (setting traces.endpoint) and are dropped: {error}"
                    );
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use opentelemetry::trace::{Tracer as _, TracerProvider as _};
    use opentelemetry_sdk::trace::SdkTracerProvider;

    use super::*;

    /// A collector that never answers. A real one would be given up after a timeout, which a slow machine reaches first.
    #[derive(Debug)]
    struct Silent;

    impl SpanExporter for Silent {
        async fn export(&self, _: Vec<SpanData>) -> OTelSdkResult {
            std::future::pending().await
        }
    }

    #[test]
    fn spans_beyond_the_queue_and_a_batch_are_dropped_without_waiting() {
        let queue = Queue::start(Silent).expect("a thread");
        let provider = SdkTracerProvider::builder().with_span_processor(queue);
        let tracer = provider.build().tracer("test");
        (0..QUEUE_MAX + BATCH_MAX + 100).for_each(|_| drop(tracer.start("span")));
        let dropped = span_counts().dropped as usize;
        assert!((100..=100 + BATCH_MAX).contains(&dropped), "{dropped}");
    }
}
