//! Sends a request to one worker, and passes the response on. Further attempts are made in [`super::forward`].
//!
//! The commit point is the first generated output. The head and the events before it are held back, so that another
//! worker can still take the request.

use std::future::pending;
use std::time::Duration;

use axum::http::StatusCode;
use axum::http::response::Parts;
use bytes::Bytes;
use covey::{Api, Dispatch, Failure};
use covey_prompt::Output;
use http_body::Body as _;
use http_body_util::BodyExt as _;
use hyper::upgrade::{OnUpgrade, Upgraded};
use tokio::time::{sleep, timeout};

use super::body::{ClientBody, Response};
use super::connection::ResponseBody;
use super::keep_alive::KeepAlive;
use super::observer::Observer;
use super::outgoing::Outgoing;
use super::prefill::{Cause, Prefilled};
use super::relay::{Relay, SEGMENT_BYTES};
use super::tunnel::Tunnel;
use super::upstream::Upstream;
use super::websocket;
use crate::http::fault::Fault;
use crate::http::headers;

/// Size of the events before the first token up to which the head of a stream is held back.
const HELD_BYTES_MAX: usize = 1 << 20;

/// Time in which the message of a server error must follow its head.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(1);

/// Time for which a chunk with only the role waits for the next one, and the size up to which it does.
const ROLE_TIMEOUT: Duration = Duration::from_millis(50);
const ROLE_BYTES_MAX: usize = 4 << 10;

/// The result of an attempt.
pub(super) struct Exchanged {
    pub(super) result: Result<Response, Fault>,
    /// Present if another worker could serve the request.
    pub(super) failure: Option<Failure>,
}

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
    mut prefilled: Option<&mut Prefilled>,
    mut observer: Observer,
) -> Exchanged {
    let mut silence = observer.silence_timeout();
    let timeout = dispatch.first_token_timeout();
    let timed_out = async {
        match timeout {
            Some(timeout) => sleep(timeout).await,
            None => pending().await,
        }
    };
    let started = tokio::select! {
        biased;
        started = start(upstream, dispatch, outgoing, prefilled.as_deref_mut(), &mut observer) => started,
        () = silence.expired() => Err(Failed::new(Fault::Silent, "it sent nothing and answered no probe")),
        () = timed_out => Err(Failed::new(Fault::FirstTokenTimeout, "it sent no token within limits.first_token_timeout")),
    };
    let (head, rest) = match (started, outgoing.upload_fault()) {
        (Ok(started), _) => started,
        // Dropping the observer reports a disconnect. The worker is not at fault.
        (Err(_), Some(fault)) => {
            return Exchanged {
                result: Err(fault),
                failure: None,
            };
        }
        (Err(Failed(cause, detail, fault)), None) => {
            observer.failed(cause, &detail);
            let transfer = prefilled.filter(|_| fault == Fault::Transfer);
            return Exchanged {
                result: Err(fault),
                failure: transfer.map(|it| it.failure()).or(observer.failure()),
            };
        }
    };
    let failure = observer.failure();
    let mut headers = headers::downstream(&head.headers);
    let mut response = Response::new(match rest {
        Rest::Ended(held) => ClientBody::whole(held),
        Rest::Body(held, body) => {
            // Nothing can be added to a body whose length the client has been told.
            let is_open_stream =
                headers::is_event_stream(&headers) && body.size_hint().exact().is_none();
            let keep_alive = is_open_stream
                .then(|| KeepAlive::for_request(dispatch.request().api, &outgoing.headers));
            ClientBody::Relay(Relay::new(held, body, observer, silence, keep_alive))
        }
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
    Exchanged {
        result: Ok(response),
        failure,
    }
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
    let worker = observer.worker().spec();
    let request = outgoing
        .request(&worker, body)
        .map_err(|fault| Failed::new(fault, "the URI is too long"))?;
    let response = tokio::select! {
        biased;
        response = upstream.send(request) => response.map_err(|failure| Failed::new(failure.fault, failure.detail)),
        () = lost(prefilled.as_deref_mut()) => Err(Failed::transfer(Fault::Transfer)),
    };
    let (mut head, mut body) = response?.into_parts();
    if head.status == StatusCode::SWITCHING_PROTOCOLS {
        return upgraded(head, outgoing, observer).await;
    }
    let is_unauthorized = outgoing.key_rejections(&worker).contains(&head.status);
    if is_unauthorized {
        observer.unauthorized(head.status);
        // The client would take 401 for a rejection of its own key. 403 can also be about the request.
        if head.status == StatusCode::UNAUTHORIZED {
            return Err(Failed::new(Fault::WorkerUnauthorized, ""));
        }
    }
    let mut first = Some(Bytes::new());
    if head.status == StatusCode::INTERNAL_SERVER_ERROR {
        // Without the message, the status counts.
        let message = timeout(MESSAGE_TIMEOUT, read(&mut body)).await;
        first = message.unwrap_or(Ok(first))?;
    }
    let status = observer.meaning(head.status, first.as_deref().unwrap_or_default());
    if let Some(prefilled) = prefilled.as_deref_mut().filter(|_| !is_unauthorized) {
        let next = async {
            if status.is_success() {
                read(&mut body).await
            } else {
                Ok(first)
            }
        };
        first = first_after_transfer(status, next, prefilled).await?;
    }
    // If no other worker is left, the client should retry later.
    head.status = status;
    observer.head(status, &head.headers);
    let rest = tokio::select! {
        biased;
        rest = hold(dispatch, &head, first, body, observer) => rest?,
        () = lost(prefilled) => return Err(Failed::transfer(Fault::Transfer)),
    };
    Ok((head, rest))
}

/// Reads a body up to its first output or error. `next` is a part that was read already; `None` at the end.
async fn hold(
    dispatch: &Dispatch,
    head: &Parts,
    mut next: Option<Bytes>,
    mut body: ResponseBody,
    observer: &mut Observer,
) -> Result<Rest, Failed> {
    let request = dispatch.request();
    let is_events = headers::is_event_stream(&head.headers);
    // The events of background responses and of tools matter before any output. Only a refusal precedes them.
    let holds_events =
        (is_events && request.is_repeatable) || dispatch.first_token_timeout().is_some();
    let (mut held, mut memory) = (Vec::new(), observer.memory());
    let refusals = observer.worker().description().engine.refusals;
    let may_refuse = is_events && request.api == Some(Api::Chat) && refusals.can_be_empty;
    while let Some(data) = &mut next {
        if may_refuse && !data.is_empty() {
            // Boxed, so that other requests do not have its size.
            let reading = Box::pin(timeout(ROLE_TIMEOUT, read_past_role(data, &mut body)));
            // If time runs out, a parser of the engine withholds the first tokens.
            reading.await.unwrap_or(Ok(()))?;
        }
        let is_last = body.is_end_stream();
        observer.data(data, is_last);
        held.extend_from_slice(data);
        let is_held = request.api.is_some()
            && observer.awaits_output()
            && (holds_events || held.is_empty())
            && held.len() <= HELD_BYTES_MAX
            && memory.resize(held.len() / SEGMENT_BYTES * SEGMENT_BYTES);
        if !is_held {
            return Ok(Rest::Body(held, body));
        }
        next = read(&mut body).await?;
    }
    if is_events && !observer.is_whole_stream() {
        return Err(Failed::new(
            Fault::Broken,
            "its stream ended without output",
        ));
    }
    observer.end();
    Ok(Rest::Ended(held.into()))
}

/// Appends the following parts of a stream while `data` has only the role, which counts as the first token.
///
/// A vLLM that shuts down also sends the role, and then ends the stream. That happens with gpt-oss, whose prompts do not
/// need the threads of the tokenizer. See `chat_completion_stream_generator` in
/// <https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/entrypoints/openai/chat_completion/serving.py>.
async fn read_past_role(data: &mut Bytes, body: &mut ResponseBody) -> Result<(), Failed> {
    let (mut output, mut seen) = (Output::of(Api::Chat), 0);
    while data.len() <= ROLE_BYTES_MAX {
        output.read(&data[seen..], false);
        seen = data.len();
        let has_more = output.output_events() > 0 || output.is_done() || output.has_error();
        if !output.has_begun() || has_more {
            break;
        }
        let Some(next) = read(body).await? else { break };
        *data = [&data[..], &next[..]].concat().into();
    }
    Ok(())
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
    first: impl Future<Output = Result<Option<Bytes>, Failed>>,
    prefilled: &mut Prefilled,
) -> Result<Option<Bytes>, Failed> {
    let first = tokio::select! {
        biased;
        first = first => first,
        () = prefilled.lost() => return Err(Failed::transfer(Fault::Transfer)),
    };
    // An error event stands for its status. A refusal or an error of the client says nothing about the transfer.
    let has_failed = first.as_ref().map_or(true, |data| {
        let in_body = data.as_ref().and_then(|data| prefilled.error_status(data));
        let status = in_body
            .filter(|_| status.is_success())
            .unwrap_or(status.as_u16());
        Failure::Status(status).may_have_started()
    });
    if has_failed {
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
