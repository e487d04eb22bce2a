//! [`Received`] assembles the headers and body chunks that Envoy sends for a request.
//!
//! Bodies are charged to the gateway's memory budget (I9: memory is bounded).

use axum::http::header::CONTENT_LENGTH;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use bytes::Bytes;

use super::messages::{HttpHeaders, Metadata};
use crate::http::budget::Budget;
use crate::http::upload::Buffer;

/// A request's headers and body, or a response's headers.
pub(super) struct Received {
    pub(super) headers: HeaderMap,
    pub(super) method: Method,
    /// Path without the query.
    pub(super) path: String,
    /// Path with the query.
    pub(super) target: String,
    pub(super) metadata: Option<Metadata>,
    status: StatusCode,
    /// The body received so far, or `None` before the first chunk.
    pub(super) buffer: Option<Buffer>,
    /// The chunk that exceeded the memory budget, if any. The prompt is not parsed in that case.
    pub(super) overflow: Option<Bytes>,
}

impl Received {
    /// Converts Envoy's header list, extracting the pseudo-headers and skipping invalid headers.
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
            // Older versions of Envoy use `value` instead of `raw_value`.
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
                    if let Ok(name) = HeaderName::try_from(name)
                        && let Ok(value) = HeaderValue::from_bytes(value)
                    {
                        // `insert` would panic beyond 24,576 names. Envoy's default limit is 100 headers.
                        let _ = received.headers.try_insert(name, value);
                    }
                }
            }
        }
        received
    }

    /// Returns the status of a response.
    pub(super) const fn status(&self) -> StatusCode {
        self.status
    }

    /// Returns the `Content-Length`, if present and valid.
    pub(super) fn content_length(&self) -> Option<u64> {
        self.headers
            .get(CONTENT_LENGTH)?
            .to_str()
            .ok()?
            .parse()
            .ok()
    }

    /// Appends a body chunk. Returns `false` once the memory budget is exhausted.
    pub(super) fn add(&mut self, memory: &Budget, chunk: Bytes) -> bool {
        let content_length = self.content_length();
        let buffer = self.buffer.get_or_insert_with(|| {
            Buffer::new(memory.empty_allocation(covey::Tenant::ANONYMOUS.id))
        });

        if !buffer.push(&chunk, content_length) {
            self.overflow = Some(chunk);
        }
        self.overflow.is_none()
    }

    /// Returns the body's first bytes, which often contain the model name.
    pub(super) fn prefix(&self) -> &[u8] {
        /// Kept small, because the prefix is parsed on a thread that also serves other requests.
        const BYTES_MAX: usize = 64 << 10;

        let buffered = self
            .buffer
            .as_ref()
            .map(Buffer::as_ref)
            .filter(|bytes| !bytes.is_empty());
        let prefix = buffered.or(self.overflow.as_deref()).unwrap_or_default();
        &prefix[..prefix.len().min(BYTES_MAX)]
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
