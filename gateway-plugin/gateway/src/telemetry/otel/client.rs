//! HTTP client of the exporter. It uses the gateway's HTTP and TLS libraries, so that no others are linked.
//!
//! Time and response size are bounded.

use std::time::Duration;

use async_trait::async_trait;
use axum::http::{Request, Response};
use bytes::{Bytes, BytesMut};
use opentelemetry_http::{HttpClient, HttpError};

/// Time limit for a batch, including retries.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);
/// Largest response of a collector in bytes. Normally it has a few.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

#[derive(Debug)]
pub(super) struct Client(reqwest::Client);

impl Client {
    pub(super) fn new() -> Result<Self, reqwest::Error> {
        let redirect = reqwest::redirect::Policy::none;
        covey::internal::http_client(|builder| {
            builder.no_proxy().redirect(redirect()).timeout(TIMEOUT)
        })
        .map(Self)
    }
}

#[async_trait]
impl HttpClient for Client {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let mut reply = self.0.execute(request.try_into()?).await?;
        let mut body = BytesMut::new();
        while let Some(piece) = reply.chunk().await? {
            if body.len() + piece.len() > RESPONSE_BYTES_MAX {
                return Err(format!("a response of more than {RESPONSE_BYTES_MAX} bytes").into());
            }
            body.extend_from_slice(&piece);
        }
        let mut response = Response::new(body.freeze());
        *response.status_mut() = reply.status();
        *response.headers_mut() = reply.headers().clone();
        Ok(response)
    }
}
