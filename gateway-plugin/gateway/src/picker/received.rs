//! [`Received`]: the parts of a request that Envoy has sent.
//!
//! Not here: the selection of the worker (`process`). Upholds I9: the memory of bodies has one budget.

use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use bytes::{Bytes, BytesMut};
use tokio::sync::OwnedSemaphorePermit;

use super::messages::{HttpBody, HttpHeaders, Metadata};
use crate::http::upload::Budget;

/// Head and body of a request, or the head of a response.
pub(super) struct Received {
    pub(super) headers: HeaderMap,
    pub(super) method: Method,
    /// Path without the query.
    pub(super) path: String,
    /// Path with the query.
    pub(super) target: String,
    pub(super) metadata: Option<Metadata>,
    status: StatusCode,
    pieces: Vec<Bytes>,
    memory: Vec<OwnedSemaphorePermit>,
    /// Whether the whole body is here, so that its prompt can be read.
    is_whole: bool,
}

impl Received {
    pub(super) fn new(head: &HttpHeaders, metadata: Option<Metadata>) -> Self {
        let mut received = Self {
            headers: HeaderMap::new(),
            method: Method::GET,
            path: String::new(),
            target: String::new(),
            metadata,
            status: StatusCode::OK,
            pieces: Vec::new(),
            memory: Vec::new(),
            is_whole: true,
        };
        for header in head.headers.iter().flat_map(|map| &map.headers) {
            let value = if header.raw_value.is_empty() {
                header.value.as_bytes()
            } else {
                &header.raw_value
            };
            match header.key.as_str() {
                ":method" => received.method = Method::from_bytes(value).unwrap_or_default(),
                ":status" => received.status = StatusCode::from_bytes(value).unwrap_or_default(),
                ":path" => {
                    let text = String::from_utf8_lossy(value);
                    received.path = text.split('?').next().unwrap_or_default().to_owned();
                    received.target = text.into_owned();
                }
                name => {
                    let header = HeaderName::try_from(name)
                        .ok()
                        .zip(HeaderValue::from_bytes(value).ok());
                    received
                        .headers
                        .extend(header.map(|(name, value)| (Some(name), value)));
                }
            }
        }
        received
    }

    /// Returns the status of a response.
    pub(super) const fn status(&self) -> StatusCode {
        self.status
    }

    /// Adds a piece of the body. Returns `false` if there is no memory for more: the prompt is not read then.
    pub(super) fn add(&mut self, budget: &Budget, piece: Bytes) -> bool {
        let memory = budget.take(piece.len());
        self.is_whole &= memory.is_some();
        self.memory.extend(memory);
        self.pieces.push(piece);
        self.is_whole
    }

    /// Frees the memory of the body.
    pub(super) fn forget_body(&mut self) {
        self.pieces.clear();
        self.memory.clear();
    }

    /// Returns the body. If it is not complete, this is its first piece, which often names the model.
    pub(super) fn body(&self) -> Bytes {
        match &self.pieces[..] {
            [first, ..] if !self.is_whole => first.clone(),
            [] => Bytes::new(),
            [whole] => whole.clone(),
            pieces => {
                let mut whole = BytesMut::with_capacity(pieces.iter().map(Bytes::len).sum());
                pieces
                    .iter()
                    .for_each(|piece| whole.extend_from_slice(piece));
                whole.freeze()
            }
        }
    }

    /// Returns the pieces of the body, to send them back.
    pub(super) fn pieces(&self, is_last: bool) -> Vec<HttpBody> {
        let last = self.pieces.len().saturating_sub(1);
        let piece = |(at, body): (usize, &Bytes)| HttpBody {
            body: body.clone(),
            end_of_stream: is_last && at == last,
        };
        self.pieces.iter().enumerate().map(piece).collect()
    }
}
