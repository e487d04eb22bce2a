//! Shows Covey the response on its way to the client, without delaying or changing it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{ready, Context, Poll};

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;

use crate::routing::Routing;

/// Ties a request to its response. If the client disconnects, both are dropped.
pub(crate) fn observe(routing: Arc<Mutex<Routing>>, response: Response) -> Response {
    routing
        .lock()
        .request
        .responded(response.status(), response.headers());
    response.map(|inner| Body::new(ObservedBody { inner, routing }))
}

struct ObservedBody {
    inner: Body,
    routing: Arc<Mutex<Routing>>,
}

impl http_body::Body for ObservedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Self { inner, routing } = self.get_mut();
        let polled = ready!(Pin::new(&mut *inner).poll_frame(cx));

        let request = &mut routing.lock().request;
        match &polled {
            Some(Ok(frame)) => {
                if let Some(data) = frame.data_ref() {
                    request.read(data, inner.is_end_stream());
                }
            }
            Some(Err(error)) => request.fail(error),
            None => request.finish(),
        }
        Poll::Ready(polled)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
