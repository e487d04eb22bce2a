//! Background tasks recover from panics. The tests inject them through code that the tasks call: a waker and the
//! logger.

use std::cell::Cell;
use std::fmt::Debug;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};

use covey_prompt::Api;
use tracing::field::Field;
use tracing::{Event, Level, Metadata, Subscriber, span};

use super::subscribers::Publisher;
use super::*;

thread_local! {
    /// Each test runs all its tasks on its own thread, so a trigger does not affect other tests.
    static TRIGGER: Cell<Option<&'static str>> = const { Cell::new(None) };
    static LOGGED_ERRORS: Cell<usize> = const { Cell::new(0) };
}

struct PanickingLogger;

impl PanickingLogger {
    /// Makes the next task that logs `message` panic.
    fn arm(message: &'static str) {
        // Another test may have installed the logger already.
        let _ = tracing::subscriber::set_global_default(Self);
        TRIGGER.set(Some(message));
    }
}

impl Subscriber for PanickingLogger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::INFO
    }

    fn event(&self, event: &Event<'_>) {
        if *event.metadata().level() == Level::ERROR {
            LOGGED_ERRORS.set(LOGGED_ERRORS.get() + 1);
        }

        let Some(trigger) = TRIGGER.get() else { return };
        event.record(&mut |_: &Field, value: &dyn Debug| {
            if format!("{value:?}").contains(trigger) {
                TRIGGER.set(None);
                panic!("injected");
            }
        });
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

#[derive(Default)]
struct PanickingWaker {
    has_panicked: AtomicBool,
}

impl Wake for PanickingWaker {
    fn wake(self: Arc<Self>) {
        assert!(self.has_panicked.swap(true, Ordering::Relaxed), "injected");
    }
}

#[tokio::test]
async fn queued_requests_are_served_after_the_ticker_panics() {
    let engine = FakeEngine::start().await;
    let mut config = config(&engine);
    config.cold_start_timeout = Duration::from_secs(3_600);
    let (covey, worker) = start(config).await;
    let dispatch = || {
        let body = br#"{"model":"a","messages":[]}"#;
        covey.dispatch(covey.router().read(Some(Api::Chat), body))
    };

    // The ticker wakes a queued request when its worker returns. Only a restarted ticker can do so a second time.
    for _ in 0..2 {
        engine.set("/health", 503, "");
        until("the worker is down", || worker.health().is_down()).await;

        let trap = Arc::new(PanickingWaker::default());
        let waker = Waker::from(Arc::clone(&trap));
        let mut request = dispatch();
        let mut lease = pin!(request.lease());
        assert!(
            lease
                .as_mut()
                .poll(&mut Context::from_waker(&waker))
                .is_pending()
        );

        engine.set("/health", 200, "");
        until("the request is woken", || {
            trap.has_panicked.load(Ordering::Relaxed)
        })
        .await;
        assert!(matches!(
            timeout(Duration::from_secs(30), lease).await,
            Ok(Ok(_))
        ));
    }
}

#[tokio::test]
async fn a_worker_comes_back_after_its_probe_task_panics() {
    let engine = FakeEngine::start().await;
    let (_covey, worker) = start(config(&engine)).await;

    PanickingLogger::arm("worker is down");
    engine.set("/health", 503, "");
    until("the worker is down", || worker.health().is_down()).await;

    engine.set("/health", 200, "");
    until("the worker is up", || !worker.health().is_down()).await;
    assert_eq!(LOGGED_ERRORS.get(), 1);
}

#[tokio::test]
async fn kv_events_are_read_after_their_subscription_panics() {
    let engine = FakeEngine::start().await;
    let mut publisher = Publisher::of(&engine).await;

    PanickingLogger::arm("reading this worker's events");
    let (covey, worker) = start(config(&engine)).await;

    publisher.publish_until(&covey, &worker, "a").await;
    assert_eq!(LOGGED_ERRORS.get(), 1);
}
