//! [`Outgoing`]: a client's request in the form in which it can be sent to any worker.

use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, Method, Request, StatusCode};
use bytes::Bytes;
use covey::WorkerSpec;
use hyper::upgrade::OnUpgrade;

use super::rules::Rules;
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
    /// Whether `headers` have the client's key. A worker with its own key in the settings gets that one instead.
    pub(super) has_clients_key: bool,
    /// Whether it administers the engine, which can need another key than inference.
    pub(super) is_administrative: bool,
    /// The future connection of a client that opens a WebSocket.
    pub(super) upgrade: Option<OnUpgrade>,
    /// The rules of the request, if its worker must read its cache salt.
    pub(super) isolation: Option<Rules>,
}

impl Outgoing {
    /// Returns whether the whole body is still here.
    pub(super) fn can_repeat(&self) -> bool {
        match &self.body {
            Upload::Whole(_) => true,
            Upload::Streamed(body) => !body.is_taken(),
        }
    }

    /// Returns the statuses with which the worker rejects the gateway's own key; none if it does not get that key.
    pub(super) fn key_rejections(&self, worker: &WorkerSpec) -> &'static [StatusCode] {
        if self.is_administrative || (self.has_clients_key && worker.authorization.is_none()) {
            &[]
        } else if self.upgrade.is_some() {
            // Starlette answers 403 to a handshake for any path that has no WebSocket.
            &[StatusCode::UNAUTHORIZED]
        } else {
            &[StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN]
        }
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
        if let Some(key) = &worker.authorization {
            request.headers_mut().remove(headers::API_KEY);
            request.headers_mut().insert(AUTHORIZATION, key.clone());
        }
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
