//! [`Outgoing`]: a client's request in the form in which it can be sent to any worker.

use axum::http::{HeaderMap, Method, Request, StatusCode};
use bytes::Bytes;
use covey::WorkerSpec;
use hyper::upgrade::OnUpgrade;

use super::websocket;
use super::worker_body::WorkerBody;
use crate::http::fault::Fault;
use crate::http::headers;
use crate::http::upload::Upload;

/// A request that can be sent to any worker.
pub(super) struct Outgoing {
    pub(super) method: Method,
    /// With the query.
    pub(super) path: String,
    pub(super) headers: HeaderMap,
    pub(super) body: Upload,
    /// Whether a worker that rejects the request's key rejects the gateway, and not its client.
    pub(super) has_own_key: bool,
    /// The future connection of a client that opens a WebSocket.
    pub(super) upgrade: Option<OnUpgrade>,
}

impl Outgoing {
    /// Returns whether the whole body is still here.
    pub(super) fn can_repeat(&self) -> bool {
        match &self.body {
            Upload::Whole(_) => true,
            Upload::Streamed(body) => !body.is_taken(),
        }
    }

    /// Returns whether a worker has rejected the gateway's own key with this status.
    pub(super) fn is_unauthorized(&self, status: StatusCode) -> bool {
        self.has_own_key && is_about_key(status)
    }

    /// Returns why the client's body has ended early, if it has.
    pub(super) fn upload_fault(&self) -> Option<Fault> {
        match &self.body {
            Upload::Whole(_) => None,
            Upload::Streamed(body) => body.fault(),
        }
    }

    /// Returns the request for a worker, with `body` instead of the client's if it is given.
    pub(super) fn request(
        &self,
        worker: &WorkerSpec,
        body: Option<Vec<Bytes>>,
    ) -> Result<Request<WorkerBody>, Fault> {
        let mut request = Request::new(match (body, &self.body) {
            (Some(pieces), _) => WorkerBody::whole(pieces),
            (None, Upload::Whole(bytes)) => WorkerBody::whole([bytes.clone()]),
            (None, Upload::Streamed(body)) => WorkerBody::Streamed(body.clone()),
        });
        request.method_mut().clone_from(&self.method);
        *request.uri_mut() = worker.uri(&self.path).map_err(|_| Fault::UriTooLong)?;
        request.headers_mut().clone_from(&self.headers);
        if self.upgrade.is_some() {
            websocket::add_headers(request.headers_mut());
        }
        if let Some(rank) = worker.rank() {
            request
                .headers_mut()
                .insert(headers::DATA_PARALLEL_RANK, rank.into());
        }
        Ok(request)
    }
}

/// Returns whether workers reject a key with this status.
pub(super) const fn is_about_key(status: StatusCode) -> bool {
    matches!(status.as_u16(), 401 | 403)
}
