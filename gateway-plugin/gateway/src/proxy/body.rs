//! [`ClientBody`]: the body of a response to a client.

mod waiting;

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};

pub(crate) use self::waiting::Waiting;
use super::relay::Relay;
use super::tunnel::Tunnel;
use super::worker_body::exact_size;

/// Response to a client.
pub(crate) type Response = axum::http::Response<ClientBody>;

/// Body of a response to a client.
pub(crate) enum ClientBody {
    /// A body that is entirely in memory. `None` if it is empty or has been sent.
    Whole(Option<Bytes>),
    /// A worker's response, relayed as it arrives.
    Relay(Relay),
    /// A stream that sends keep-alives until the real response is available.
    Waiting(Waiting),
    /// No body, but a WebSocket session that follows the response.
    Tunnel(Box<Tunnel>),
}

impl ClientBody {
    /// Creates an in-memory body.
    pub(crate) fn whole(text: impl Into<Bytes>) -> Self {
        Self::Whole(Some(text.into()).filter(|text: &Bytes| !text.is_empty()))
    }

    /// Removes and returns the WebSocket session, if there is one.
    pub(crate) fn take_tunnel(&mut self) -> Option<Box<Tunnel>> {
        match std::mem::replace(self, Self::Whole(None)) {
            Self::Tunnel(tunnel) => Some(tunnel),
            body @ (Self::Whole(_) | Self::Relay(_) | Self::Waiting(_)) => {
                *self = body;
                None
            }
        }
    }
}

impl From<String> for ClientBody {
    fn from(text: String) -> Self {
        Self::whole(text)
    }
}

impl Body for ClientBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        match self.get_mut() {
            Self::Whole(text) => Poll::Ready(text.take().map(|text| Ok(Frame::data(text)))),
            Self::Relay(relay) => relay.poll_frame(cx),
            Self::Waiting(waiting) => waiting.poll_frame(cx),
            Self::Tunnel(_) => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Whole(text) => text.is_none(),
            Self::Relay(relay) => relay.is_end_stream(),
            Self::Waiting(_) => false,
            Self::Tunnel(_) => true,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole(text) => exact_size(text.as_ref()),
            Self::Relay(relay) => relay.size_hint(),
            Self::Waiting(_) => SizeHint::default(),
            Self::Tunnel(_) => exact_size(None),
        }
    }
}
