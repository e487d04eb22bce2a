//! [`ClientBody`]: the body of a response to a client.
//!
//! Not here: reading request bodies (`upload`), observing responses (`relay`).

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};

use super::relay::Relay;
use super::worker_body::size;

/// Response to a client.
pub(crate) type Response = axum::http::Response<ClientBody>;

/// Body of a response to a client.
pub(crate) enum ClientBody {
    /// A text of the gateway.
    Whole(Option<Bytes>),
    /// The body of a worker's response.
    Relay(Box<Relay>),
}

impl ClientBody {
    /// Returns a body with this text.
    pub(crate) fn whole(text: impl Into<Bytes>) -> Self {
        Self::Whole(Some(text.into()).filter(|text: &Bytes| !text.is_empty()))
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
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Whole(text) => text.is_none(),
            Self::Relay(relay) => relay.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole(text) => size(text.as_ref()),
            Self::Relay(relay) => relay.size_hint(),
        }
    }
}
