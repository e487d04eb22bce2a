//! [`Waiting`]: the body of a streaming response whose headers were sent before any worker produced output.
//!
//! Load balancers and agents give up on a silent connection after a minute or two, so the gateway sends the headers
//! itself, followed by keep-alives. The request can still fail over, and a later error is delivered as an event.
//!
//! While the client is not reading, hyper does not poll the body, so the [`supervisor`] keeps the request moving.
//! Otherwise, such a client could block the queue forever (I14: no tenant can monopolize a gateway).

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::header::{CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE};
use axum::http::{HeaderValue, StatusCode};
use bytes::Bytes;
use http_body::{Body, Frame};
use http_body_util::{BodyExt as _, Limited};
use parking_lot::Mutex;
use tokio::time::{Interval, MissedTickBehavior, Sleep, interval, sleep, timeout};

use super::{ClientBody, Response};
use crate::http::fault::Fault;
use crate::http::supervisor::{self, Supervised};
use crate::proxy::context::RequestContext;
use crate::proxy::events::StreamErrorEncoder;
use crate::proxy::in_flight::InFlight;
use crate::proxy::keep_alive::KeepAlive;
use crate::telemetry::record::RequestRecord;

/// Size limit and timeout for reading an error body that is converted into an event.
const ERROR_BYTES_MAX: usize = 64 << 10;
const ERROR_TIMEOUT: Duration = Duration::from_secs(5);

/// A request that has no response yet.
type Pending<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A response body that sends keep-alives until the real response is available.
pub(crate) struct Waiting(Arc<Mutex<State>>);

struct State {
    stage: Stage,
    record: Arc<RequestRecord>,
    keep_alive: KeepAlive,
    ticks: Interval,
    send_timeout: Duration,
    /// The send timeout, which only runs while hyper is waiting for the client rather than for this body.
    send_timer: Option<Pin<Box<Sleep>>>,
}

enum Stage {
    Waiting(Pending<ClientBody>, Arc<InFlight>),
    Sending(ClientBody),
}

impl Waiting {
    /// Starts an event stream while the real `response` is still pending. The first keep-alive is sent immediately.
    pub(in crate::proxy) fn response(
        context: &RequestContext,
        errors: StreamErrorEncoder,
        keep_alive: KeepAlive,
        response: Pending<Response>,
    ) -> Response {
        let limits = &context.frontend.config.load().limits;
        // A reload may have just set the interval to zero, on which `interval` would panic.
        let mut ticks = interval(limits.keep_alive_interval.max(Duration::from_millis(1)));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let record = Arc::clone(&context.record);
        let pending_body = async move { as_events(response.await, &errors, &record).await };
        let state = State {
            stage: Stage::Waiting(Box::pin(pending_body), Arc::clone(&context.in_flight)),
            record: Arc::clone(&context.record),
            keep_alive,
            ticks,
            send_timeout: limits.send_timeout,
            // Start the timer now, because hyper may never poll the body if the HTTP/2 window is closed.
            send_timer: Some(Box::pin(sleep(limits.send_timeout))),
        };

        let mut response = Response::new(ClientBody::Waiting(Self(Arc::new(Mutex::new(state)))));
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        // Stop nginx from buffering the keep-alives.
        headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
        response
    }

    /// Registers this body with the current task's supervisor, which enforces the send timeout.
    pub(crate) fn start_sending(&self) {
        supervisor::watch(&self.0);
    }

    /// Yields keep-alives until the real body is available, and then that body's frames.
    pub(crate) fn poll_frame(
        &self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let state = &mut *self.0.lock();
        state.advance(cx);

        let frame = match &mut state.stage {
            // The client's own timeout should be allowed to end the request. The pending request wakes this task.
            Stage::Waiting(_, in_flight) if in_flight.is_stuck() => Poll::Pending,
            Stage::Waiting(..) => {
                let keep_alive = |_| Some(Ok(Frame::data(state.keep_alive.bytes())));
                state.ticks.poll_tick(cx).map(keep_alive)
            }
            Stage::Sending(ClientBody::Relay(relay)) => return relay.poll_frame(cx),
            Stage::Sending(body) => Pin::new(body).poll_frame(cx),
        };

        // After each frame, the client has `send_timeout` to accept it.
        state.send_timer = frame
            .is_ready()
            .then(|| Box::pin(sleep(state.send_timeout)));
        frame
    }
}

impl State {
    /// Polls the pending request, and switches to its body once that is available.
    fn advance(&mut self, cx: &mut Context<'_>) {
        if let Stage::Waiting(pending_body, _) = &mut self.stage
            && let Poll::Ready(body) = pending_body.as_mut().poll(cx)
        {
            if let ClientBody::Relay(relay) = &body {
                // From here on, the relay enforces the send timeout.
                relay.start_sending();
            }
            self.stage = Stage::Sending(body);
            // Schedule another poll, because the new body has not registered a waker yet.
            cx.waker().wake_by_ref();
        }
    }
}

impl Supervised for State {
    fn poll_slow_client(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.send_timer.is_some() {
            self.advance(cx);
        }
        let Some(send_timer) = &mut self.send_timer else {
            return Poll::Pending;
        };
        ready!(send_timer.as_mut().poll(cx));
        self.record.rejected(Fault::SlowClient);
        Poll::Ready(())
    }
}

/// Converts the real response into the rest of the stream: either the worker's events or an error event.
async fn as_events(
    response: Response,
    errors: &StreamErrorEncoder,
    record: &RequestRecord,
) -> ClientBody {
    let (head, body) = response.into_parts();
    let is_uncompressed = head
        .headers
        .get(CONTENT_ENCODING)
        .is_none_or(|encoding| encoding == "identity");
    // Only rule out JSON, because some servers send events as `text/plain` or without a content type.
    let is_json = head
        .headers
        .get(CONTENT_TYPE)
        .is_some_and(|value| value.as_bytes().starts_with(b"application/json"));
    if head.status.is_success() && is_uncompressed && !is_json {
        record.responded(head.status.as_u16());
        return body;
    }

    let (status, error) = if head.status.is_success() {
        let message = b"The worker's response is not an event stream.";
        (StatusCode::BAD_GATEWAY, Bytes::from_static(message))
    } else {
        let read_error_body = timeout(ERROR_TIMEOUT, Limited::new(body, ERROR_BYTES_MAX).collect());
        match read_error_body.await {
            Ok(Ok(collected)) => (head.status, collected.to_bytes()),
            Ok(Err(_)) | Err(_) => (head.status, Bytes::new()),
        }
    };

    // Record the error's status, even though the client has already received a 200.
    record.responded(status.as_u16());
    ClientBody::whole(errors.encode(status, &error))
}
