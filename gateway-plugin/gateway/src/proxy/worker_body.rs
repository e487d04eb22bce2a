//! [`WorkerBody`]: the body of a request to a worker.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};

use crate::http::upload::Streamed;

/// Body of a request to a worker.
pub(crate) enum WorkerBody {
    /// The unwritten chunks of a buffered body.
    Whole(VecDeque<Bytes>),
    /// A body that is forwarded as it arrives from the client.
    Streamed(Streamed),
}

impl WorkerBody {
    pub(super) fn whole(chunks: impl IntoIterator<Item = Bytes>) -> Self {
        Self::Whole(
            chunks
                .into_iter()
                .filter(|chunk| !chunk.is_empty())
                .collect(),
        )
    }
}

impl Body for WorkerBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        match self.get_mut() {
            Self::Whole(chunks) => {
                Poll::Ready(chunks.pop_front().map(|bytes| Ok(Frame::data(bytes))))
            }
            Self::Streamed(body) => body.poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Whole(chunks) => chunks.is_empty(),
            Self::Streamed(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole(chunks) => exact_size(chunks),
            Self::Streamed(body) => body.size_hint(),
        }
    }
}

pub(super) fn exact_size<'a>(chunks: impl IntoIterator<Item = &'a Bytes>) -> SizeHint {
    SizeHint::with_exact(chunks.into_iter().map(Bytes::len).sum::<usize>() as u64)
}
