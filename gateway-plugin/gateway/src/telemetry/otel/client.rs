//! The OTLP exporter's HTTP client. It reuses the gateway's HTTP and TLS libraries to avoid linking a second stack.

use std::time::Duration;

use async_trait::async_trait;
use axum::http::{Request, Response};
use bytes::{Bytes, BytesMut};
use opentelemetry_http::{HttpClient, HttpError};

/// The size limit for a collector's response, which is normally just a few bytes.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

#[derive(Debug)]
pub(super) struct Client(reqwest::Client);

impl Client {
    pub(super) fn new(timeout: Duration) -> Result<Self, reqwest::Error> {
        let redirect = reqwest::redirect::Policy::none;
        covey::internal::http_client(|builder| {
            builder.no_proxy().redirect(redirect()).timeout(timeout)
        })
        .map(Self)
    }
}

#[async_trait]
impl HttpClient for Client {
    /// Sends a request and buffers the response, up to [`RESPONSE_BYTES_MAX`].
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let mut reply = self.0.execute(request.try_into()?).await?;

        let mut body = BytesMut::new();
        while let Some(chunk) = reply.chunk().await? {
            if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
                return Err(format!("the response exceeds {RESPONSE_BYTES_MAX} bytes").into());
            }
            body.extend_from_slice(&chunk);
        }

        let mut response = Response::new(body.freeze());
        *response.status_mut() = reply.status();
        *response.headers_mut() = reply.headers().clone();
        Ok(response)
    }
}
