//! [`Outgoing`]: a sanitized client request, from which each attempt builds the HTTP request for its worker.

use axum::http::header::{ACCEPT_ENCODING, AUTHORIZATION};
use axum::http::{HeaderMap, HeaderValue, Method, Request, StatusCode};
use bytes::Bytes;
use covey::{Role, WorkerSpec};
use covey_prompt::{Edit, Object};
use covey_router::engine::EngineKind;
use hyper::upgrade::OnUpgrade;

use super::isolation::{Isolation, Protection};
use super::websocket;
use super::worker_body::WorkerBody;
use crate::http::fault::Fault;
use crate::http::upload::Upload;
use crate::http::{headers, routes};

/// A request that can be sent to any worker.
pub(super) struct Outgoing {
    pub(super) method: Method,
    /// The path and query.
    pub(super) path: String,
    pub(super) headers: HeaderMap,
    pub(super) body: Upload,
    /// Whether `headers` pass the client's API key through. A key configured for a worker still replaces it.
    pub(super) forwards_client_key: bool,
    /// The key that the client presented while authentication was off. A reload may introduce keys before it is sent.
    pub(super) unchecked_key: Option<Box<[u8]>>,
    /// Whether this is an engine admin request, which may need a different key than inference does.
    pub(super) is_administrative: bool,
    /// For a WebSocket handshake, resolves to the client's connection after the upgrade.
    pub(super) upgrade: Option<OnUpgrade>,
    /// `None` if the tenant shares the cache, or if [`Self::protected`] has applied the isolation.
    pub(super) isolation: Option<Box<Isolation>>,
    /// The edit that asks for a stream's usage, if a token quota needs that. `None` after [`Self::protected`].
    pub(super) usage_edit: Option<Box<Edit>>,
    /// How the current attempt is isolated.
    pub(super) protection: Protection,
}

impl Outgoing {
    /// Returns the request for one attempt whose body or response is edited, at a worker that has `role` in it.
    pub(super) fn protected(&self, mut protection: Protection, role: Role) -> Box<Self> {
        let mut headers = self.headers.clone();
        if protection.redacts {
            headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        }

        let body = match &self.body {
            // The bodies for both workers of a KV transfer are derived from this one, so it must be in one piece.
            Upload::Whole(bytes) if role == Role::Decode => {
                protection.may_be_rejected = false;
                Upload::Whole(match protection.edit.take() {
                    Some(edit) => edit.pieces(bytes).concat().into(),
                    None => bytes.clone(),
                })
            }
            Upload::Whole(bytes) => Upload::Whole(bytes.clone()),
            Upload::Streamed(body) => Upload::Streamed(body.clone()),
        };

        Box::new(Self {
            method: self.method.clone(),
            path: self.path.clone(),
            headers,
            body,
            upgrade: self.upgrade.clone(),
            unchecked_key: None,
            isolation: None,
            usage_edit: None,
            protection,
            ..*self
        })
    }

    /// Returns the request without its cache salt, if a response with `status` may be a rejection of that field.
    pub(super) fn request_without_salt(
        &self,
        worker: &WorkerSpec,
        engine: &EngineKind,
        status: StatusCode,
    ) -> Option<Request<WorkerBody>> {
        let Upload::Whole(bytes) = &self.body else {
            return None;
        };
        if !self.protection.may_be_rejected || status != StatusCode::BAD_REQUEST {
            return None;
        }
        self.request(worker, engine, Some(vec![bytes.clone()])).ok()
    }

    /// Returns whether the whole body is still available for a retry.
    pub(super) fn is_replayable(&self) -> bool {
        match &self.body {
            Upload::Whole(_) => true,
            Upload::Streamed(body) => !body.is_taken(),
        }
    }

    /// Returns the statuses that mean the worker rejected the gateway's API key. Empty if a rejection could concern the
    /// client's key or a separate admin key.
    pub(super) fn key_rejections(&self, worker: &WorkerSpec) -> &'static [StatusCode] {
        if self.is_administrative || (self.forwards_client_key && worker.authorization.is_none()) {
            &[]
        } else if self.upgrade.is_some() {
            // Starlette also responds with 403 to a handshake on a path that has no WebSocket endpoint.
            &[StatusCode::UNAUTHORIZED]
        } else {
            &[StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN]
        }
    }

    /// Returns why the client's upload failed, if it did.
    pub(super) fn upload_fault(&self) -> Option<Fault> {
        match &self.body {
            Upload::Whole(_) => None,
            Upload::Streamed(body) => body.fault(),
        }
    }

    /// Builds the HTTP request for a worker, with its API key and data-parallel rank. `body` overrides the client's
    /// body.
    pub(super) fn request(
        &self,
        worker: &WorkerSpec,
        engine: &EngineKind,
        body: Option<Vec<Bytes>>,
    ) -> Result<Request<WorkerBody>, Fault> {
        let whole = |pieces| WorkerBody::whole(self.with_rank(pieces, worker, engine));
        let mut request = Request::new(match (body, &self.body) {
            (Some(pieces), _) => whole(pieces),
            (None, Upload::Whole(bytes)) => match &self.protection.edit {
                Some(edit) => whole(edit.clone().pieces(bytes)),
                None if worker.rank().is_some() => whole(vec![bytes.clone()]),
                None => WorkerBody::whole([bytes.clone()]),
            },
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
            request.headers_mut().remove(headers::RANK_OVERRIDE);
        }
        Ok(request)
    }

    /// Writes the worker's data-parallel rank into the body, if the engine ignores the header in this API.
    fn with_rank(
        &self,
        pieces: Vec<Bytes>,
        worker: &WorkerSpec,
        engine: &EngineKind,
    ) -> Vec<Bytes> {
        let Some(rank) = worker.rank() else {
            return pieces;
        };
        let path = self.path.split('?').next().unwrap_or_default();
        let Some(field) = engine.ranks.body_field(&routes::decoded(path)) else {
            return pieces;
        };

        let body = match pieces.as_slice() {
            [only] => only.clone(),
            several => several.concat().into(),
        };
        match Object::parse(&body) {
            Some(object) => object
                .edit(&[(field, Some(rank.to_string()))])
                .pieces(&body),
            None => pieces,
        }
    }
}
