//! [`KeepAlive`]: what the gateway writes into a silent event stream, so that load balancers and clients keep it open.
//!
//! A keep-alive must never change the message that a client library assembles. Even an empty chat chunk does:
//! LangChain.js takes the message type from the first chunk, and openai-go drops chunks whose ID differs from the first.
//! The default is therefore an SSE comment. `make check-clients` tests keep-alives against real libraries.

use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::HeaderMap;
use axum::http::header::USER_AGENT;
use bytes::Bytes;
use covey::Api;
use tokio::time::Instant;

use crate::http::timer::Timer;

/// `User-Agent` prefixes of clients whose idle timeout is reset only by chunks, and which accept one without choices.
const CLIENTS_THAT_IGNORE_COMMENTS: [&str; 1] = ["QwenCode/"];

/// The form of a stream's keep-alives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeepAlive {
    Comment,
    /// The [`ping` event](https://docs.anthropic.com/en/docs/build-with-claude/streaming#ping-events) of the messages API.
    Ping,
    /// A chat chunk without an ID or choices. It would break clients that read `choices[0]` unchecked.
    EmptyChunk,
}

impl KeepAlive {
    /// Chooses the form for a request with these headers.
    pub(super) fn for_request(api: Option<Api>, headers: &HeaderMap) -> Self {
        match api {
            Some(Api::Messages) => Self::Ping,
            Some(Api::Chat) if ignores_comments(headers) => Self::EmptyChunk,
            _ => Self::Comment,
        }
    }

    /// Returns the bytes to insert between two events.
    pub(super) const fn bytes(self) -> Bytes {
        Bytes::from_static(match self {
            Self::Comment => b": keep-alive\n\n",
            Self::Ping => b"event: ping\ndata: {\"type\": \"ping\"}\n\n",
            Self::EmptyChunk => {
                b"data: {\"id\":\"\",\"object\":\"chat.completion.chunk\",\"created\":0,\"model\":\"\",\"choices\":[]}\n\n"
            }
        })
    }

    /// Returns the bytes to insert into a stream that uses the SSE field `id`.
    ///
    /// After such a field, openai-python turns every empty line into an event, and fails to parse one without data.
    pub(super) const fn bytes_after_event_id(self) -> Bytes {
        match self {
            Self::Comment => Bytes::from_static(b": keep-alive\n"),
            Self::Ping | Self::EmptyChunk => self.bytes(),
        }
    }
}

fn ignores_comments(headers: &HeaderMap) -> bool {
    let Some(user_agent) = headers.get(USER_AGENT) else {
        return false;
    };

    CLIENTS_THAT_IGNORE_COMMENTS
        .iter()
        .any(|prefix| user_agent.as_bytes().starts_with(prefix.as_bytes()))
}

/// Fires each time that a running stream has been silent for `limits.keep_alive_interval`.
pub(super) struct KeepAliveTimer {
    form: KeepAlive,
    interval: Duration,
    silent_since: Instant,
    timer: Timer,
}

impl KeepAliveTimer {
    /// Starts a timer. Returns `None` if the interval is zero, which turns keep-alives off.
    pub(super) fn start(form: KeepAlive, interval: Duration) -> Option<Self> {
        if interval.is_zero() {
            return None;
        }

        Some(Self {
            form,
            interval,
            silent_since: Instant::now(),
            timer: Timer::default(),
        })
    }

    /// Records that the client has been sent data.
    pub(super) fn restart(&mut self) {
        self.silent_since = Instant::now();
    }

    /// Completes when a keep-alive is due, and starts the next interval.
    pub(super) fn poll_due(&mut self, cx: &mut Context<'_>) -> Poll<KeepAlive> {
        let Some(due) = self.silent_since.checked_add(self.interval) else {
            return Poll::Pending;
        };
        ready!(self.timer.poll_until(due, cx));

        self.restart();
        Poll::Ready(self.form)
    }
}
