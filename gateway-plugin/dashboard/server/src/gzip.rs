//! Compresses responses for the clients that accept gzip. Consecutive snapshots are very similar, so a history shrinks most.

use std::io::{self, Write as _};

use axum::body::Body;
use axum::http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE, VARY};
use axum::http::{HeaderMap, HeaderValue};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::stream;
use tokio::task::spawn_blocking;

/// Higher levels take several times as long, and save only a few percent.
const LEVEL: u32 = 4;
/// The least compressed data that is sent at once, except at the end.
const CHUNK_BYTES_MIN: usize = 16_384;

/// Responds with the concatenated `parts`, which are produced only as fast as the client reads them. `request` are the
/// headers of the request.
pub(super) fn respond(
    request: &HeaderMap,
    content_type: &'static str,
    parts: impl Iterator<Item = Bytes> + Send + 'static,
) -> Response {
    let headers = [(CONTENT_TYPE, content_type), (VARY, "accept-encoding")];
    let accepted = request.get(ACCEPT_ENCODING);
    if !accepted.is_some_and(accepts_gzip) {
        return (headers, body_from(parts.map(Ok))).into_response();
    }

    let chunks = Compressed {
        parts,
        encoder: Some(GzEncoder::new(Vec::new(), Compression::new(LEVEL))),
    };
    (headers, [(CONTENT_ENCODING, "gzip")], body_from(chunks)).into_response()
}

/// Produces each chunk on a blocking thread, because a large one would delay the requests that the gateway serves.
fn body_from(chunks: impl Iterator<Item = io::Result<Bytes>> + Send + 'static) -> Body {
    Body::from_stream(stream::unfold(chunks, |mut chunks| async move {
        let next = spawn_blocking(move || Some((chunks.next()?, chunks)));
        next.await.ok()?
    }))
}

/// Returns whether an `Accept-Encoding` header allows gzip.
fn accepts_gzip(accepted: &HeaderValue) -> bool {
    let is_refused = |coding: &str| coding.replace(' ', "").ends_with(";q=0");
    let codings = accepted.to_str().unwrap_or_default().split(',');
    codings
        .map(str::trim)
        .any(|coding| coding.starts_with("gzip") && !is_refused(coding))
}

/// The chunks of one gzip stream that holds all `parts`.
struct Compressed<I> {
    parts: I,
    /// `None` once the stream has ended.
    encoder: Option<GzEncoder<Vec<u8>>>,
}

impl<I: Iterator<Item = Bytes>> Iterator for Compressed<I> {
    type Item = io::Result<Bytes>;

    fn next(&mut self) -> Option<Self::Item> {
        let encoder = self.encoder.as_mut()?;
        for part in &mut self.parts {
            if let Err(error) = encoder.write_all(&part) {
                return Some(Err(error));
            }
            if encoder.get_ref().len() >= CHUNK_BYTES_MIN {
                return Some(Ok(std::mem::take(encoder.get_mut()).into()));
            }
        }
        Some(self.encoder.take()?.finish().map(Bytes::from))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[tokio::test]
    async fn gzip_is_sent_only_to_clients_that_accept_it() {
        let parts = || (0..100_000_u32).map(|number| Bytes::from(format!("{number}\n")));
        let expected = parts().collect::<Vec<_>>().concat();

        for (accepted, is_compressed) in [
            ("gzip, deflate, br", true),
            ("br;q=1.0, gzip;q=0.8", true),
            ("gzip; q=0", false),
            ("br", false),
        ] {
            let request =
                HeaderMap::from_iter([(ACCEPT_ENCODING, HeaderValue::from_static(accepted))]);
            let large_parts: Vec<_> = expected.chunks(5_000).map(Bytes::copy_from_slice).collect();
            let response = respond(&request, "text/plain", large_parts.into_iter());
            let has_encoding = response.headers().contains_key(CONTENT_ENCODING);
            assert_eq!(has_encoding, is_compressed, "{accepted}");

            let body = axum::body::to_bytes(response.into_body(), usize::MAX).await;
            let mut body = body.expect("a body").to_vec();
            if is_compressed {
                let compressed = std::mem::take(&mut body);
                let mut decoder = flate2::read::GzDecoder::new(&compressed[..]);
                decoder.read_to_end(&mut body).expect("valid gzip");
            }
            assert!(body == expected, "{accepted}");
        }
    }
}
