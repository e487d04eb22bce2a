//! [`Received`]: the parts of a request that Envoy has sent.
//!
//! Upholds I9: the memory of bodies has one budget.

use axum::http::header::CONTENT_LENGTH;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use bytes::Bytes;

use super::messages::{HttpHeaders, Metadata};
use crate::http::budget::Budget;
use crate::http::upload::Buffer;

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
    /// The part of the body that has arrived; `None` before its first piece.
    pub(super) buffer: Option<Buffer>,
    /// The piece for which there was no memory. The prompt is not read then.
    pub(super) overflow: Option<Bytes>,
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
            buffer: None,
            overflow: None,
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
                    // A map has room for 24,576 names, and `insert` panics then. Envoy's default limit is 100 headers.
                    let _full =
                        header.map(|(name, value)| received.headers.try_insert(name, value));
                }
            }
        }
        received
    }

    /// Returns the status of a response.
    pub(super) const fn status(&self) -> StatusCode {
        self.status
    }

    /// Returns the length of the body that the head announces.
    pub(super) fn announced_bytes(&self) -> Option<u64> {
        self.headers
            .get(CONTENT_LENGTH)?
            .to_str()
            .ok()?
            .parse()
            .ok()
    }

    /// Adds a piece of the body. Returns `false` if there is no memory for more.
    pub(super) fn add(&mut self, memory: &Budget, piece: Bytes) -> bool {
        let announced = self.announced_bytes();
        let new = || Buffer::new(memory.share(covey::Client::ANONYMOUS.id));
        if !self.buffer.get_or_insert_with(new).push(&piece, announced) {
            self.overflow = Some(piece);
        }
        self.overflow.is_none()
    }

    /// Returns the start of the body, which often names the model.
    pub(super) fn start(&self) -> &[u8] {
        /// It is read on the thread that forwards other requests.
        const BYTES_MAX: usize = 64 << 10;
        let buffered = self
            .buffer
            .as_ref()
            .map(Buffer::as_ref)
            .filter(|bytes| !bytes.is_empty());
        let start = buffered.or(self.overflow.as_deref()).unwrap_or_default();
        &start[..start.len().min(BYTES_MAX)]
    }
}

#[cfg(test)]
mod tests {
    use super::super::messages;
    use super::*;

    #[test]
    fn more_headers_than_a_map_can_hold_cause_no_panic() {
        let header = |number| messages::HeaderValue {
            key: format!("h{number}"),
            ..Default::default()
        };
        let headers = (0..40_000).map(header).collect();
        let head = HttpHeaders {
            headers: Some(messages::HeaderMap { headers }),
            end_of_stream: true,
        };
        assert!(Received::new(&head, None).headers.contains_key("h0"));
    }
}
