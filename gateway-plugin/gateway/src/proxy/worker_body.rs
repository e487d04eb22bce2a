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
    /// The pieces of a body that is in memory, until they are written.
    Whole(VecDeque<Bytes>),
    /// A body that is sent while it arrives.
    Streamed(Streamed),
}

impl WorkerBody {
    pub(super) fn whole(pieces: impl IntoIterator<Item = Bytes>) -> Self {
        Self::Whole(
            pieces
                .into_iter()
                .filter(|piece| !piece.is_empty())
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
            Self::Whole(pieces) => {
                Poll::Ready(pieces.pop_front().map(|bytes| Ok(Frame::data(bytes))))
            }
            Self::Streamed(body) => body.poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Whole(pieces) => pieces.is_empty(),
            Self::Streamed(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole(pieces) => size(pieces),
            Self::Streamed(body) => body.size_hint(),
        }
    }
}

pub(super) fn size<'a>(pieces: impl IntoIterator<Item = &'a Bytes>) -> SizeHint {
    SizeHint::with_exact(pieces.into_iter().map(Bytes::len).sum::<usize>() as u64)
}
