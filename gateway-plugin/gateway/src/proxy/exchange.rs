//! Makes one attempt at a request: sends it to one worker and returns the response. Retries are in [`super::forward`].
//!
//! The first generated output is the *commit point*. The response headers and any earlier events are held back until
//! then, so that the request can still fail over to another worker. The [`Observer`] parses the response as it passes,
//! and reports its progress and outcome to the router.
//!
//! With prefill/decode disaggregation, the worker here is the decode worker, and [`Prefilled`] tracks the prefill
//! worker that transfers the prompt's KV blocks to it.

use std::future::pending;
use std::time::Duration;

use axum::http::StatusCode;
use axum::http::response::Parts;
use bytes::Bytes;
use covey::{Api, Dispatch, Failure, Lease};
use covey_prompt::Output;
use http_body::Body as _;
use http_body_util::BodyExt as _;
use hyper::upgrade::{OnUpgrade, Upgraded};
use tokio::time::{sleep, timeout};

use super::body::{ClientBody, Response};
use super::connection::ResponseBody;
use super::context::RequestContext;
use super::keep_alive::KeepAlive;
use super::observer::Observer;
use super::outgoing::Outgoing;
use super::prefill::{Cause, Prefilled};
use super::relay::{Relay, SEGMENT_BYTES};
use super::tunnel::Tunnel;
use super::upstream::{Upstream, connection_fault};
use super::watchdog::Watchdog;
use super::websocket;
use crate::http::fault::Fault;
use crate::http::headers;
use crate::http::upload::Upload;

/// Maximum bytes held back before the first token. Beyond this, the attempt is committed anyway.
const HELD_BYTES_MAX: usize = 1 << 20;

/// How long to wait for the body of an error that may be a refusal.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(1);

/// Time and size limits for reading past a chat chunk that contains only the role.
const ROLE_TIMEOUT: Duration = Duration::from_millis(50);
const ROLE_BYTES_MAX: usize = 4 << 10;

/// The result of an attempt.
pub(super) struct AttemptOutcome {
    pub(super) result: Result<Response, Fault>,
    /// Set if the attempt failed in a way that may be retried on another worker.
    pub(super) failed: Option<FailedAttempt>,
    /// Whether the response is successful so far, and has not ended empty or incomplete.
    pub(super) has_output: bool,
}

/// What the router needs to decide on a retry.
pub(super) struct FailedAttempt {
    pub(super) lease: Box<Lease>,
    pub(super) failure: Failure,
}

impl FailedAttempt {
    fn take(observer: &mut Observer, failure: Option<Failure>) -> Option<Self> {
        let lease = observer.release_response()?;
        Some(Self {
            lease,
            failure: failure?,
        })
    }
}

impl AttemptOutcome {
    /// Creates a failed result that must not be retried.
    pub(super) const fn fatal(fault: Fault) -> Self {
        Self {
            result: Err(fault),
            failed: None,
            has_output: false,
        }
    }

    /// Creates a failed result for a lease whose worker never got the request.
    pub(super) fn retryable(fault: Fault, lease: Lease, failure: Failure) -> Self {
        let lease = Box::new(lease);
        Self {
            failed: Some(FailedAttempt { lease, failure }),
            ..Self::fatal(fault)
        }
    }

    /// Returns whether the client should get this result, even if a hedge is still running.
    pub(super) const fn is_final(&self) -> bool {
        match self.result {
            Ok(_) => self.failed.is_none(),
            Err(fault) => matches!(fault, Fault::FirstTokenTimeout),
        }
    }

    /// Returns whether an engine may have worked on the request.
    pub(super) fn may_have_started(&self) -> bool {
        self.failed
            .as_ref()
            .is_none_or(|failed| failed.failure.may_have_started())
    }
}

/// What follows the response headers.
enum Payload {
    /// The whole body.
    Ended(Bytes),
    /// The part of the body that was read, and the remainder.
    Body(Vec<u8>, ResponseBody),
    /// A WebSocket session.
    Upgraded { client: OnUpgrade, worker: Upgraded },
}

/// The properties of a request that decide how long its response is held back.
#[derive(Clone, Copy)]
struct Holding {
    api: Option<Api>,
    is_repeatable: bool,
    has_first_token_timeout: bool,
}

/// An error before the commit point.
struct AttemptError {
    /// Reported to the observer, which decides from it whether the worker is to blame.
    cause: Fault,
    /// A description for the log.
    detail: String,
    /// Returned to the caller.
    fault: Fault,
}

impl AttemptError {
    fn new(fault: Fault, detail: impl ToString) -> Self {
        Self {
            cause: fault,
            detail: detail.to_string(),
            fault,
        }
    }

    /// Creates the error for a failed KV transfer. The cause [`Fault::Broken`] also blames the decode worker.
    fn transfer(cause: Fault) -> Self {
        Self {
            cause,
            detail: "the decode worker did not receive the KV blocks from the prefill worker"
                .to_owned(),
            fault: Fault::Transfer,
        }
    }
}

/// Sends the request to the observer's worker. Returns at the commit point with a response that relays the rest, or
/// earlier if the worker fails or misses the first-token timeout.
pub(super) async fn exchange(
    context: &RequestContext,
    dispatch: &mut Dispatch,
    outgoing: &Outgoing,
    mut prefilled: Option<&mut Prefilled>,
    mut observer: Observer,
    watchdog: &Watchdog,
) -> AttemptOutcome {
    observer.hold_response();
    let watched = [
        prefilled
            .as_ref()
            .and_then(|prefilled| prefilled.watched.clone()),
        Some(observer.watched()),
    ];
    let timeout = dispatch.first_token_timeout();
    let timed_out = async {
        match timeout {
            Some(timeout) => sleep(timeout).await,
            None => pending().await,
        }
    };
    let holding = Holding {
        api: dispatch.request().api,
        is_repeatable: dispatch.request().is_repeatable,
        has_first_token_timeout: timeout.is_some(),
    };
    let upstream = &context.frontend.upstream;
    // This attempt is about to consume a streamed body.
    let is_replayable = matches!(outgoing.body, Upload::Whole(_));

    let started = tokio::select! {
        biased;
        started = run_until_commit(upstream, holding, outgoing, prefilled.as_deref_mut(), &mut observer) => started,
        () = timed_out => {
            let detail = "the worker sent no token within limits.first_token_timeout";
            Err(AttemptError::new(Fault::FirstTokenTimeout, detail))
        }
        never = watchdog.watch(context, dispatch, &watched, is_replayable) => match never {},
    };

    let (head, payload) = match started {
        Ok(started) => started,
        Err(error) => {
            // A failed upload is not the worker's fault. Dropping the observer reports a client disconnect.
            if let Some(fault) = outgoing.upload_fault() {
                return AttemptOutcome::fatal(fault);
            }

            observer.failed(error.cause, &error.detail);
            let failure = match prefilled {
                Some(prefilled) if error.fault == Fault::Transfer => Some(prefilled.failure()),
                _ => observer.failure(),
            };
            return AttemptOutcome {
                failed: FailedAttempt::take(&mut observer, failure),
                ..AttemptOutcome::fatal(error.fault)
            };
        }
    };

    // An error response may still be retried, so it is returned together with the failure.
    let has_output = observer.is_successful();
    let failure = observer.failure();
    let failed = FailedAttempt::take(&mut observer, failure);
    let mut headers = headers::downstream(&head.headers);
    let redactor = outgoing.protection.redact(&mut headers);
    let usage_filter = outgoing.protection.usage_filter(&mut headers);
    let mut response = Response::new(match payload {
        Payload::Ended(mut held) => {
            if let Some(mut filter) = usage_filter {
                held = [filter.filter(&held), filter.finish()].concat().into();
            }
            match redactor {
                Some(mut redactor) => ClientBody::whole(redactor.redact(&held)),
                None => ClientBody::whole(held),
            }
        }
        Payload::Body(held, body) => {
            // Keep-alives cannot be inserted into a body that has a Content-Length.
            let is_open_stream =
                headers::is_event_stream(&headers) && body.size_hint().exact().is_none();
            let keep_alive = is_open_stream
                .then(|| KeepAlive::for_request(dispatch.request().api, &outgoing.headers));
            let relay = Relay::new(held, body, observer, keep_alive);
            ClientBody::Relay(relay.edited(usage_filter, redactor))
        }
        Payload::Upgraded { client, worker } => {
            websocket::add_headers(&mut headers);
            ClientBody::Tunnel(Box::new(Tunnel {
                client,
                worker,
                observer,
            }))
        }
    });
    *response.status_mut() = head.status;
    *response.headers_mut() = headers;

    AttemptOutcome {
        result: Ok(response),
        failed,
        has_output,
    }
}

/// Sends the request and reads the response up to the commit point.
async fn run_until_commit(
    upstream: &Upstream,
    holding: Holding,
    outgoing: &Outgoing,
    mut prefilled: Option<&mut Prefilled>,
    observer: &mut Observer,
) -> Result<(Parts, Payload), AttemptError> {
    let body = prefilled.as_ref().map(|prefilled| prefilled.body());
    let worker = observer.worker().spec();
    let engine = observer.worker().description().engine;
    let request = outgoing
        .request(&worker, engine, body)
        .map_err(|fault| AttemptError::new(fault, "the URI is too long"))?;
    let response = tokio::select! {
        biased;
        response = upstream.send(request) => response.map_err(|failure| AttemptError::new(failure.fault, failure.detail)),
        () = prefill_failure(prefilled.as_deref_mut()) => Err(AttemptError::transfer(Fault::Transfer)),
    };
    let mut response = response?;
    if holding.is_repeatable
        && let Some(request) = outgoing.request_without_salt(&worker, engine, response.status())
    {
        let resent = Box::pin(upstream.send(request)).await;
        response = resent.map_err(|failure| AttemptError::new(failure.fault, failure.detail))?;
    }

    let (mut head, mut body) = response.into_parts();
    if head.status == StatusCode::SWITCHING_PROTOCOLS {
        return complete_upgrade(head, outgoing, observer).await;
    }

    let is_unauthorized = outgoing.key_rejections(&worker).contains(&head.status);
    if is_unauthorized {
        observer.unauthorized(head.status);
        // A client would mistake a 401 for a rejection of its key. A 403 is forwarded, as it may concern the request.
        if head.status == StatusCode::UNAUTHORIZED {
            return Err(AttemptError::new(Fault::WorkerUnauthorized, ""));
        }
    }

    // Some engines refuse a request with an error that only the message distinguishes from a crash or an invalid request.
    // An empty `first_chunk` means that nothing has been read yet, and `None` that the body has ended.
    let mut first_chunk = Some(Bytes::new());
    if engine.refusals.may_use(head.status.as_u16()) {
        // If the message is late, take the status at face value.
        let message = timeout(MESSAGE_TIMEOUT, next_chunk(&mut body)).await;
        first_chunk = message.unwrap_or(Ok(first_chunk))?;
    }
    let status = observer.effective_status(head.status, first_chunk.as_deref().unwrap_or_default());

    if !is_unauthorized && let Some(prefilled) = prefilled.as_deref_mut() {
        let next = async {
            if status.is_success() {
                next_chunk(&mut body).await
            } else {
                Ok(first_chunk)
            }
        };
        first_chunk = check_transfer(status, next, prefilled).await?;
    }

    // If no other worker takes a refused request, the corrected status tells the client whether to retry.
    head.status = status;
    observer.on_headers(status, &head.headers);
    let payload = tokio::select! {
        biased;
        payload = hold_until_output(holding, &head, first_chunk, body, observer) => payload?,
        () = prefill_failure(prefilled) => return Err(AttemptError::transfer(Fault::Transfer)),
    };
    Ok((head, payload))
}

/// Buffers the response body until its first output or error, or until it may no longer be held back. `next` is a chunk
/// that has already been read, or `None` if the body has ended.
async fn hold_until_output(
    holding: Holding,
    head: &Parts,
    mut next: Option<Bytes>,
    mut body: ResponseBody,
    observer: &mut Observer,
) -> Result<Payload, AttemptError> {
    let is_event_stream = headers::is_event_stream(&head.headers);
    // Requests that cannot be repeated (background responses, server-side tools) need their early events. Unless a
    // first-token timeout is set, they are only held until the first chunk, which would reveal a refusal.
    let holds_events =
        (is_event_stream && holding.is_repeatable) || holding.has_first_token_timeout;
    let mut held = Vec::new();
    let mut memory = observer.memory();
    let refusals = observer.worker().description().engine.refusals;
    let may_reject_after_role_chunk =
        is_event_stream && holding.api == Some(Api::Chat) && refusals.can_be_empty;

    while let Some(data) = &mut next {
        if may_reject_after_role_chunk && !data.is_empty() {
            // Box the future, so that other requests do not pay for its size.
            let read_output =
                Box::pin(timeout(ROLE_TIMEOUT, read_past_role_chunk(data, &mut body)));
            // A timeout is not an error: one of the engine's output parsers is withholding the first tokens.
            read_output.await.unwrap_or(Ok(()))?;
        }

        let is_last = body.is_end_stream();
        observer.on_data(data, is_last);
        held.extend_from_slice(data);

        let awaits_output = (observer.awaits_output() && (holds_events || held.is_empty()))
            || observer.is_unproven_hedge(is_event_stream);
        // Memory is charged in whole segments, rounded down.
        let keep_holding = holding.api.is_some()
            && awaits_output
            && held.len() <= HELD_BYTES_MAX
            && memory.resize(held.len() / SEGMENT_BYTES * SEGMENT_BYTES);
        if !keep_holding {
            return Ok(Payload::Body(held, body));
        }

        next = next_chunk(&mut body).await?;
    }

    if is_event_stream && !observer.finish_stream() {
        return Err(AttemptError::new(
            Fault::Broken,
            "the worker's stream ended without output",
        ));
    }
    observer.end();
    Ok(Payload::Ended(held.into()))
}

/// Appends further chunks to `data` while it contains only the role, which would otherwise count as the first token.
///
/// During shutdown, vLLM can send the role and then end the stream. This happens with gpt-oss, whose prompts do not
/// need the tokenizer threads. See `chat_completion_stream_generator` in
/// <https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/entrypoints/openai/chat_completion/serving.py>.
async fn read_past_role_chunk(
    data: &mut Bytes,
    body: &mut ResponseBody,
) -> Result<(), AttemptError> {
    let mut output = Output::for_api(Api::Chat);
    let mut parsed_len = 0;

    while data.len() <= ROLE_BYTES_MAX {
        output.read(&data[parsed_len..], false);
        parsed_len = data.len();
        let has_more = output.output_events() > 0 || output.is_done() || output.has_error();
        if !output.has_begun() || has_more {
            break;
        }

        let Some(next) = next_chunk(body).await? else {
            break;
        };
        *data = [&data[..], &next[..]].concat().into();
    }
    Ok(())
}

/// Takes over the worker's connection after it accepts a WebSocket upgrade.
async fn complete_upgrade(
    mut head: Parts,
    outgoing: &Outgoing,
    observer: &mut Observer,
) -> Result<(Parts, Payload), AttemptError> {
    let client = outgoing.upgrade.clone();
    let worker = head.extensions.remove::<OnUpgrade>();
    let Some((client, worker)) = client.zip(worker) else {
        let detail = "the worker switched protocols without an upgrade request";
        return Err(AttemptError::new(Fault::Broken, detail));
    };
    let worker = worker
        .await
        .map_err(|error| AttemptError::new(Fault::Broken, error))?;

    observer.tunnel_opened();
    Ok((head, Payload::Upgraded { client, worker }))
}

/// Returns the next body chunk, or `None` at the end. Trailers yield an empty chunk.
async fn next_chunk(body: &mut ResponseBody) -> Result<Option<Bytes>, AttemptError> {
    let frame = body
        .frame()
        .await
        .transpose()
        .map_err(|error| AttemptError::new(connection_fault(&error), error))?;
    Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
}

/// Waits for the decode worker's first chunk and returns it, unless the KV transfer failed. The status alone does not
/// reveal this, because engines send a stream's headers before they receive the KV blocks.
async fn check_transfer(
    status: StatusCode,
    first_chunk: impl Future<Output = Result<Option<Bytes>, AttemptError>>,
    prefilled: &mut Prefilled,
) -> Result<Option<Bytes>, AttemptError> {
    let first_chunk = tokio::select! {
        biased;
        first_chunk = first_chunk => first_chunk,
        () = prefilled.wait_for_failure() => return Err(AttemptError::transfer(Fault::Transfer)),
    };

    let has_failed = match &first_chunk {
        Err(_) => true,
        Ok(chunk) => {
            // An error event in a successful response overrides the HTTP status.
            let event_status = chunk
                .as_ref()
                .and_then(|chunk| prefilled.error_status(chunk));
            let status = match event_status {
                Some(event_status) if status.is_success() => event_status,
                _ => status.as_u16(),
            };
            // Only errors during processing count. Refusals and client errors say nothing about the transfer.
            Failure::Status(status).may_have_started()
        }
    };

    if has_failed {
        match prefilled.cause().await {
            Cause::Transfer => return Err(AttemptError::transfer(Fault::Transfer)),
            Cause::Unknown => return Err(AttemptError::transfer(Fault::Broken)),
            Cause::Decode => {}
        }
    }
    first_chunk
}

/// Completes if the request has a prefill worker and that worker fails.
async fn prefill_failure(prefilled: Option<&mut Prefilled>) {
    match prefilled {
        Some(prefilled) => prefilled.wait_for_failure().await,
        None => pending().await,
    }
}
