//! Sends a request to one worker, and passes the response on. Further attempts are made in [`super::forward`].

use std::future::pending;

use axum::http::StatusCode;
use axum::http::response::Parts;
use bytes::Bytes;
use covey::Dispatch;
use http_body_util::BodyExt as _;
use hyper::upgrade::{OnUpgrade, Upgraded};
use tokio::time::sleep;

use super::body::{ClientBody, Response};
use super::connection::ResponseBody;
use super::observer::Observer;
use super::outgoing::Outgoing;
use super::prefill::{Cause, Prefilled};
use super::relay::Relay;
use super::silence::SilenceTimeout;
use super::tunnel::Tunnel;
use super::upstream::Upstream;
use super::websocket;
use crate::http::fault::Fault;
use crate::http::headers;

/// Size of the events before the first token up to which the head of a stream is held back.
const HELD_BYTES_MAX: usize = 1 << 20;

/// What follows the head of a response.
enum Rest {
    /// The whole body.
    Ended(Bytes),
    /// The part of the body that was read, and the remainder.
    Body(Vec<u8>, ResponseBody),
    /// A WebSocket session.
    Upgraded { client: OnUpgrade, worker: Upgraded },
}

/// The fault with which the observer ends an attempt, its description, and the fault for the caller.
struct Failed(Fault, String, Fault);

impl Failed {
    fn new(fault: Fault, detail: impl ToString) -> Self {
        Self(fault, detail.to_string(), fault)
    }

    /// With the cause [`Fault::Broken`], the decode worker can be at fault.
    fn transfer(cause: Fault) -> Self {
        Self(
            cause,
            "it did not receive the KV blocks of the prefill worker".to_owned(),
            Fault::Transfer,
        )
    }
}

/// Sends the request to the worker of `observer`. If it is a decode worker, `prefilled` is its prompt.
pub(super) async fn exchange(
    upstream: &Upstream,
    dispatch: &Dispatch,
    outgoing: &Outgoing,
    prefilled: Option<&mut Prefilled>,
    mut observer: Observer,
) -> Result<Response, Fault> {
    let mut silence = SilenceTimeout::new(observer.router(), observer.worker());
    let timeout = dispatch.first_token_timeout();
    let timed_out = async {
        match timeout {
            Some(timeout) => sleep(timeout).await,
            None => pending().await,
        }
    };
    let started = tokio::select! {
        biased;
        started = start(upstream, dispatch, outgoing, prefilled, &mut observer) => started,
        () = silence.expired() => Err(Failed::new(Fault::Silent, "it sent nothing and answered no probe")),
        () = timed_out => Err(Failed::new(Fault::FirstTokenTimeout, "it sent no token within limits.first_token_timeout")),
    };
    let (head, rest) = started.map_err(|Failed(cause, detail, fault)| {
        if let Some(fault) = outgoing.upload_fault() {
            // Dropping the observer reports a disconnect. The worker is not at fault.
            return fault;
        }
        observer.failed(cause, &detail);
        fault
    })?;
    let mut headers = headers::downstream(&head.headers);
    let mut response = Response::new(match rest {
        Rest::Ended(held) => ClientBody::whole(held),
        Rest::Body(held, body) => ClientBody::Relay(Relay::new(held, body, observer, silence)),
        Rest::Upgraded { client, worker } => {
            websocket::add_headers(&mut headers);
            ClientBody::Tunnel(Box::new(Tunnel {
                client,
                worker,
                observer,
                silence,
            }))
        }
    });
    *response.status_mut() = head.status;
    *response.headers_mut() = headers;
    Ok(response)
}

/// Sends the request, and waits until its response can no longer be replaced by another one.
async fn start(
    upstream: &Upstream,
    dispatch: &Dispatch,
    outgoing: &Outgoing,
    mut prefilled: Option<&mut Prefilled>,
    observer: &mut Observer,
) -> Result<(Parts, Rest), Failed> {
    let body = prefilled.as_ref().map(|prefilled| prefilled.body());
    let request = outgoing
        .request(&observer.worker().spec(), body)
        .map_err(|fault| Failed::new(fault, "the URI is too long"))?;
    let response = tokio::select! {
        biased;
        response = upstream.send(request) => response.map_err(|failure| Failed::new(failure.fault, failure.detail)),
        () = lost(prefilled.as_deref_mut()) => Err(Failed::transfer(Fault::Transfer)),
    };
    let (head, mut body) = response?.into_parts();
    if head.status == StatusCode::SWITCHING_PROTOCOLS {
        return upgraded(head, outgoing, observer).await;
    }
    let mut next = match prefilled {
        Some(prefilled) => first_after_transfer(head.status, &mut body, prefilled).await?,
        None => Some(Bytes::new()),
    };
    observer.head(head.status, &head.headers);
    // The status of a stream cannot change after its head, so a timeout needs the head to wait for the first token.
    let is_held = dispatch.first_token_timeout().is_some();
    let mut held = Vec::new();
    while let Some(data) = &next {
        observer.data(data, false);
        held.extend_from_slice(data);
        if !is_held || !observer.awaits_first_token() || held.len() > HELD_BYTES_MAX {
            return Ok((head, Rest::Body(held, body)));
        }
        next = read(&mut body).await?;
    }
    observer.end();
    Ok((head, Rest::Ended(held.into())))
}

/// Takes the connection of a worker that has switched protocols.
async fn upgraded(
    mut head: Parts,
    outgoing: &Outgoing,
    observer: &mut Observer,
) -> Result<(Parts, Rest), Failed> {
    let (client, worker) = (outgoing.upgrade.clone())
        .zip(head.extensions.remove::<OnUpgrade>())
        .ok_or_else(|| Failed::new(Fault::Broken, "it switched protocols without a request"))?;
    let worker = worker
        .await
        .map_err(|error| Failed::new(Fault::Broken, error))?;
    observer.tunnel_opened();
    Ok((head, Rest::Upgraded { client, worker }))
}

/// Returns the next part of a body; `None` at its end.
async fn read(body: &mut ResponseBody) -> Result<Option<Bytes>, Failed> {
    let frame = body
        .frame()
        .await
        .transpose()
        .map_err(|error| Failed::new(Fault::Broken, error))?;
    Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
}

/// Returns the first part of a decode worker's response, unless it shows that the transfer has failed. Engines send the
/// head of a stream before they receive the KV blocks.
async fn first_after_transfer(
    status: StatusCode,
    body: &mut ResponseBody,
    prefilled: &mut Prefilled,
) -> Result<Option<Bytes>, Failed> {
    let first = tokio::select! {
        biased;
        first = read(body) => first,
        () = prefilled.lost() => return Err(Failed::transfer(Fault::Transfer)),
    };
    let has_error = first.as_ref().map_or(true, |data| {
        data.as_ref().is_some_and(|data| prefilled.is_error(data))
    });
    if status.is_server_error() || has_error {
        match prefilled.cause().await {
            Cause::Transfer => return Err(Failed::transfer(Fault::Transfer)),
            Cause::Unknown => return Err(Failed::transfer(Fault::Broken)),
            Cause::Decode => {}
        }
    }
    first
}

/// Completes if the prefill worker of the request fails.
async fn lost(prefilled: Option<&mut Prefilled>) {
    match prefilled {
        Some(prefilled) => prefilled.lost().await,
        None => pending().await,
    }
}
