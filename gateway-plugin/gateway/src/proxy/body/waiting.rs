//! [`Waiting`]: the body of a stream whose head was sent before a worker had any output.
//!
//! Load balancers and agents give up on a silent connection after a minute or two. So the gateway sends the head itself,
//! and then keep-alives. They commit the request to no worker. A later error becomes an event.
//!
//! As in a relay, the [`supervisor`] continues the request while the client does not read. Otherwise, such a client
//! could hold its turn in the queue forever (I14).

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
use tokio::time::{Instant, Interval, MissedTickBehavior, Sleep, interval, sleep, timeout};

use super::{ClientBody, Response};
use crate::http::fault::Fault;
use crate::http::supervisor::{self, Supervised};
use crate::proxy::context::RequestContext;
use crate::proxy::events::Events;
use crate::proxy::keep_alive::KeepAlive;
use crate::telemetry::record::RequestRecord;

/// Maximum size of an error that becomes an event, and the time in which it must arrive.
const ERROR_BYTES_MAX: usize = 64 << 10;
const ERROR_TIMEOUT: Duration = Duration::from_secs(5);

/// A request that has no response yet.
type Pending<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The body of a stream that waits.
pub(crate) struct Waiting(Arc<Mutex<State>>);

struct State {
    stage: Stage,
    record: Arc<RequestRecord>,
    keep_alive: KeepAlive,
    ticks: Interval,
    send_timeout: Duration,
    /// Runs while the server waits for the client, and not for this body.
    unread: Option<Pin<Box<Sleep>>>,
}

enum Stage {
    Waiting(Pending<ClientBody>),
    Sending(ClientBody),
}

impl Waiting {
    /// Returns the response for a stream whose own `response` is late. The first keep-alive follows the head at once.
    pub(in crate::proxy) fn response(
        context: &RequestContext,
        events: Events,
        keep_alive: KeepAlive,
        response: Pending<Response>,
    ) -> Response {
        let limits = &context.frontend.config.load().limits;
        // A reload can have turned keep-alives off.
        let mut ticks = interval(limits.keep_alive_interval.max(Duration::from_millis(1)));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let record = Arc::clone(&context.record);
        let rest = async move { as_events(response.await, &events, &record).await };
        let state = State {
            stage: Stage::Waiting(Box::pin(rest)),
            record: Arc::clone(&context.record),
            keep_alive,
            ticks,
            send_timeout: limits.send_timeout,
            // With a closed window of HTTP/2, the server may never poll the body.
            unread: Some(Box::pin(sleep(limits.send_timeout))),
        };
        let mut response = Response::new(ClientBody::Waiting(Self(Arc::new(Mutex::new(state)))));
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        // nginx would keep the keep-alives in its buffer.
        headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
        response
    }

    /// Records that the current task sends this body from now on.
    pub(crate) fn start_sending(&self) {
        supervisor::watch(&self.0);
    }

    pub(crate) fn poll_frame(
        &self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let state = &mut *self.0.lock();
        state.advance(cx);
        let frame = match &mut state.stage {
            Stage::Waiting(_) => {
                let keep_alive = |_: Instant| Some(Ok(Frame::data(state.keep_alive.bytes())));
                state.ticks.poll_tick(cx).map(keep_alive)
            }
            Stage::Sending(ClientBody::Relay(relay)) => return relay.poll_frame(cx),
            Stage::Sending(body) => Pin::new(body).poll_frame(cx),
        };
        state.unread = (frame.is_ready()).then(|| Box::pin(sleep(state.send_timeout)));
        frame
    }
}

impl State {
    fn advance(&mut self, cx: &mut Context<'_>) {
        if let Stage::Waiting(rest) = &mut self.stage
            && let Poll::Ready(body) = rest.as_mut().poll(cx)
        {
            if let ClientBody::Relay(relay) = &body {
                // It takes over from this body.
                relay.start_sending();
            }
            self.stage = Stage::Sending(body);
            // The server or the supervisor has not polled the new body yet.
            cx.waker().wake_by_ref();
        }
    }
}

impl Supervised for State {
    fn poll_unread(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.unread.is_some() {
            self.advance(cx);
        }
        let Some(unread) = &mut self.unread else {
            return Poll::Pending;
        };
        ready!(unread.as_mut().poll(cx));
        self.record.rejected(Fault::SlowClient);
        Poll::Ready(())
    }
}

/// Returns the rest of a stream that has its head already: the worker's events, or an error event.
async fn as_events(response: Response, events: &Events, record: &RequestRecord) -> ClientBody {
    let (head, body) = response.into_parts();
    let is_plain = (head.headers.get(CONTENT_ENCODING)).is_none_or(|it| it == "identity");
    // Some servers send events as `text/plain`, or without a type.
    let is_json = (head.headers.get(CONTENT_TYPE))
        .is_some_and(|it| it.as_bytes().starts_with(b"application/json"));
    let (status, error) = if !head.status.is_success() {
        let reading = timeout(ERROR_TIMEOUT, Limited::new(body, ERROR_BYTES_MAX).collect());
        let error = reading.await.ok().and_then(Result::ok);
        (head.status, error.map(|it| it.to_bytes()))
    } else if is_plain && !is_json {
        record.responded(head.status.as_u16());
        return body;
    } else {
        let message = b"The worker has answered with another format than an event stream.";
        (StatusCode::BAD_GATEWAY, Some(Bytes::from_static(message)))
    };
    // The request counts with the status that it would have had.
    record.responded(status.as_u16());
    ClientBody::whole(events.error(status, &error.unwrap_or_default()))
}
