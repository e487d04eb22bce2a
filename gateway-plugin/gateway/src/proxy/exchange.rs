//! Sends a request to one worker, and passes the response on.
//!
//! Not here: selecting the worker, and sending the request to another one (`proxy`).

use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use axum::http::header::HeaderMap;
use axum::http::{Method, Request};
use bytes::Bytes;
use covey::runtime::workers::Worker;
use http_body_util::BodyExt as _;
use tokio::time::sleep;

use super::body::{ClientBody, Response};
use super::observer::Observer;
use super::prefill::{Cause, Prefilled};
use super::relay::{Relay, SilenceTimeout};
use super::worker_body::WorkerBody;
use crate::app::gateway::Gateway;
use crate::http::fault::Fault;
use crate::http::headers;
use crate::http::upload::Upload;

/// Time after which a request counts as accepted by an engine that responds without streaming. Engines reject invalid requests
/// sooner.
const ACCEPTED: Duration = Duration::from_millis(20);

/// A request that can be sent to any worker.
pub(crate) struct Outgoing {
    pub(crate) method: Method,
    pub(crate) path: String,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Upload,
    /// Whether the response is non-streaming, so that its head does not show when the engine accepted the request.
    pub(crate) is_whole: bool,
    /// Hash of the session that the client named.
    pub(crate) session: Option<u64>,
    /// Requests with lower numbers leave the queue first.
    pub(crate) priority: Option<i32>,
    /// ID of a stored response. Only the worker that has it can answer.
    pub(crate) response: Option<String>,
}

impl Outgoing {
    /// Returns whether the whole body is still here.
    pub(crate) fn can_repeat(&self) -> bool {
        match &self.body {
            Upload::Whole { .. } => true,
            Upload::Streamed(body) => !body.is_taken(),
        }
    }

    /// Returns the same request without its body.
    pub(crate) fn without_body(&self) -> Self {
        Self {
            method: self.method.clone(),
            path: self.path.clone(),
            headers: self.headers.clone(),
            body: Upload::Whole {
                bytes: Bytes::new(),
                _memory: None,
            },
            response: self.response.clone(),
            ..*self
        }
    }

    /// Returns the request with another body.
    pub(crate) fn request_with(&self, worker: &Worker, body: Bytes) -> Request<WorkerBody> {
        self.to(worker, WorkerBody::Whole(Some(body)))
    }

    fn request(&self, worker: &Worker, prefilled: Option<&Prefilled>) -> Request<WorkerBody> {
        let body = match (&self.body, prefilled) {
            (Upload::Whole { bytes, .. }, Some(prefilled)) => {
                WorkerBody::Whole(Some(prefilled.body(bytes)))
            }
            (Upload::Whole { bytes, .. }, None) => {
                WorkerBody::Whole(Some(bytes.clone()).filter(|bytes| !bytes.is_empty()))
            }
            (Upload::Streamed(body), _) => WorkerBody::Streamed(body.clone()),
        };
        self.to(worker, body)
    }

    fn to(&self, worker: &Worker, body: WorkerBody) -> Request<WorkerBody> {
        let mut request = Request::new(body);
        request.method_mut().clone_from(&self.method);
        *request.uri_mut() = worker.uri(&self.path);
        request.headers_mut().clone_from(&self.headers);
        if let Some(rank) = worker.rank {
            request
                .headers_mut()
                .insert(headers::DATA_PARALLEL_RANK, rank.into());
        }
        request
    }
}

/// Sends the request to one worker. If it is a decode worker, `prefilled` is its prompt.
pub(crate) async fn exchange(
    gateway: &Arc<Gateway>,
    worker: &Arc<Worker>,
    outgoing: &Outgoing,
    mut prefilled: Option<&mut Prefilled>,
    mut observer: Observer,
) -> Result<Response, Fault> {
    let is_written = AtomicBool::new(false);
    let request = outgoing.request(worker, prefilled.as_deref());
    let mut response = pin!(gateway.upstream().send(request, &is_written));
    let mut silence = SilenceTimeout::new(worker);
    let accepted = async {
        // This is polled after each progress of the request.
        let is_sent = || outgoing.is_whole && is_written.load(Ordering::Relaxed);
        poll_fn(|_| {
            if is_sent() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
        sleep(ACCEPTED).await;
    };
    let early = tokio::select! {
        biased;
        response = &mut response => Some(response),
        () = accepted => None,
        () = lost(prefilled.as_deref_mut()) => return Err(not_received(observer, Fault::Transfer)),
        () = silence.expired() => return Err(silent(observer)),
    };
    let response = match early {
        Some(response) => response,
        None => {
            observer.sent();
            tokio::select! {
                biased;
                response = &mut response => response,
                () = lost(prefilled.as_deref_mut()) => return Err(not_received(observer, Fault::Transfer)),
                () = silence.expired() => return Err(silent(observer)),
            }
        }
    };
    let response = match response {
        Ok(response) => response,
        Err(failure) => {
            observer.failed(failure.fault, &failure.detail);
            return Err(failure.fault);
        }
    };
    let (parts, mut body) = response.into_parts();
    let mut first = None;
    if let Some(prefilled) = prefilled {
        // Engines send the head of a stream before they receive the KV blocks.
        let frame = tokio::select! {
            biased;
            frame = body.frame() => frame.transpose(),
            () = prefilled.lost() => return Err(not_received(observer, Fault::Transfer)),
            () = silence.expired() => return Err(silent(observer)),
        };
        let data = frame
            .as_ref()
            .map(|frame| frame.as_ref().and_then(|frame| frame.data_ref()));
        let is_error = parts.status.is_server_error()
            || data.map_or(true, |data| {
                data.is_some_and(|data| prefilled.is_error(data))
            });
        if is_error {
            match prefilled.cause().await {
                Cause::Transfer => return Err(not_received(observer, Fault::Transfer)),
                Cause::Unknown => return Err(not_received(observer, Fault::Broken)),
                Cause::Decode => {}
            }
        }
        first = match frame {
            Ok(frame) => frame.and_then(|frame| frame.into_data().ok()),
            Err(error) => {
                observer.failed(Fault::Broken, &error);
                return Err(Fault::Broken);
            }
        };
    }
    gateway.counters().upstream_status(parts.status.as_u16());
    observer.head(parts.status, &parts.headers);
    let mut response = Response::new(ClientBody::Relay(Box::new(Relay::new(
        first, body, observer, silence,
    ))));
    *response.status_mut() = parts.status;
    *response.headers_mut() = headers::downstream(&parts.headers);
    Ok(response)
}

/// Completes if the prefill worker of the request fails.
async fn lost(prefilled: Option<&mut Prefilled>) {
    match prefilled {
        Some(prefilled) => prefilled.lost().await,
        None => pending().await,
    }
}

/// Ends an attempt whose transfer failed. With [`Fault::Broken`], the decode worker can be the cause.
fn not_received(mut observer: Observer, cause: Fault) -> Fault {
    observer.failed(
        cause,
        &"it did not receive the KV blocks of the prefill worker",
    );
    Fault::Transfer
}

fn silent(mut observer: Observer) -> Fault {
    observer.failed(Fault::Silent, &"it sent nothing and answered no probe");
    Fault::Silent
}
