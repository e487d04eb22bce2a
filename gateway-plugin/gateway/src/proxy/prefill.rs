//! Prefill/decode (P/D) disaggregation: a prefill worker processes the prompt and transfers its KV blocks to a decode
//! worker, which generates the response. The handshake depends on the engine:
//!
//! - **vLLM** is sequential. The prefill worker is asked for one token, and its response describes the KV blocks in
//!   `kv_transfer_params`. The decode worker then receives the client's request with these parameters added.
//! - **SGLang** is concurrent. Both workers receive the client's request with the same nonce, `bootstrap_room`.
//!
//! The prompt is only recorded as cached on the prefill worker. If that worker fails before the client has received any
//! output, the request is retried. A vLLM decode worker can then prefill the prompt itself, whereas SGLang needs
//! another prefill worker.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use covey::{Api, Dispatch, Failure, Lease, Rejection, Role, Transfer, WorkerSpec};
use covey_prompt::{Object, Output};
use covey_router::Decision;
use http_body_util::{BodyExt as _, Limited};
use ring::rand::{SecureRandom as _, SystemRandom};
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tracing::warn;

use super::context::RequestContext;
use super::observer::Observer;
use super::outgoing::Outgoing;
use super::upstream::{Upstream, connection_fault};
use super::watchdog::Watchdog;
use super::watched::Watched;
use super::worker_body::WorkerBody;
use crate::http::upload::Upload;
use crate::telemetry::log_limit::LogLimit;

/// After an SGLang decode worker fails, how long to wait and see whether the prefill worker failed, too.
const CAUSE_TIMEOUT: Duration = Duration::from_millis(100);
/// After an SGLang prefill worker rejects a request, how long to wait for the decode worker to do the same.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of `sampling_params`, which is copied for the prefill worker.
const PARAMETERS_BYTES_MAX: usize = 256 << 10;
/// Maximum size of a prefill worker's response.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// A remote prefill that has finished (vLLM) or is under way (SGLang).
pub(super) struct Prefilled {
    pub(super) decision: Arc<Decision>,
    /// The prefill attempt, if it runs beside the decode attempt.
    pub(super) watched: Option<Watched>,
    /// The request body for the decode worker, in chunks.
    body: Vec<Bytes>,
    api: Api,
    state: PrefillState,
}

/// The client's request, from which the prefill and decode requests are derived.
struct ClientRequest<'a> {
    outgoing: &'a Outgoing,
    api: Api,
    /// The JSON body without its closing brace, so that fields can be appended.
    unclosed_body: Bytes,
}

/// Cause of an error that a decode worker reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The KV transfer failed.
    Transfer,
    /// The prefill succeeded, so the decode worker itself failed.
    Decode,
    /// The prefill worker has not responded yet, so either worker could be at fault.
    Unknown,
}

enum PrefillState {
    /// vLLM: the prefill finished before the decode request was sent.
    FinishedBeforeDecode,
    /// SGLang: the prefill is running. The channel delivers a failure, or closes on success.
    Running(oneshot::Receiver<Failure>),
    Failed(Failure),
    Succeeded,
}

impl Prefilled {
    /// Returns the body for the decode worker.
    pub(crate) fn body(&self) -> Vec<Bytes> {
        self.body.clone()
    }

    /// Completes if the prefill worker fails, and never completes otherwise.
    pub(crate) async fn wait_for_failure(&mut self) {
        if let PrefillState::Running(receiver) = &mut self.state {
            self.state = match receiver.await {
                Ok(failure) => PrefillState::Failed(failure),
                Err(_closed) => PrefillState::Succeeded,
            };
        }

        if !matches!(self.state, PrefillState::Failed(_)) {
            pending().await
        }
    }

    /// Returns the probable cause of an error that the decode worker reports.
    pub(crate) async fn cause(&mut self) -> Cause {
        let _ = timeout(CAUSE_TIMEOUT, self.wait_for_failure()).await;

        match self.state {
            // With vLLM, assume a transfer failure. An unrelated error will show up again in a retry without a
            // transfer.
            PrefillState::FinishedBeforeDecode | PrefillState::Failed(_) => Cause::Transfer,
            PrefillState::Succeeded => Cause::Decode,
            PrefillState::Running(_) => Cause::Unknown,
        }
    }

    /// Describes a failed KV transfer for the router's retry decision.
    pub(super) const fn failure(&self) -> Failure {
        if let PrefillState::Failed(failure) = self.state {
            return Failure::Transfer {
                is_prefill_at_fault: true,
                may_have_started: failure.may_have_started(),
            };
        }

        // Do not blame the prefill worker: a vLLM decode worker that is shutting down fails in the same way.
        Failure::Transfer {
            is_prefill_at_fault: false,
            may_have_started: true,
        }
    }

    /// Returns the status of an error event in the first response chunk, if there is one.
    pub(crate) fn error_status(&self, first: &[u8]) -> Option<u16> {
        let mut output = Output::for_api(self.api);
        output.read(first, false);
        output.error_status()
    }
}

/// Why a request cannot proceed to its decode worker.
pub(super) enum Stopped {
    /// The decode worker cannot compute the prompt itself, and no prefill worker can.
    Rejected(Rejection),
    /// A prefill worker failed after it may have started the request, and the router does not allow a retry.
    Broken,
    /// A prefill worker in another zone failed, so the whole attempt fails in this way and can be retried at home.
    FailedAbroad(Failure),
}

impl From<Rejection> for Stopped {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

/// Starts a remote prefill, if the router plans one for the worker leased in `decode`. Returns `None` if that worker
/// should simply receive the client's request.
pub(super) async fn start(
    context: &RequestContext,
    dispatch: &mut Dispatch,
    outgoing: &Outgoing,
    decode: &mut Lease,
    watchdog: &Watchdog,
) -> Result<Option<Prefilled>, Stopped> {
    if decode.decision().role != Role::Decode {
        return Ok(None);
    }
    let Some(api) = dispatch.request().api else {
        return Ok(None);
    };
    let Upload::Whole(bytes) = &outgoing.body else {
        // A streamed body cannot be sent to two workers.
        return if dispatch.requires_prefill(decode) {
            Err(Rejection::NoWorker(Default::default()).into())
        } else {
            Ok(None)
        };
    };

    // Leave it to the decode worker to reject an invalid body, because engines accept more than strict JSON.
    let Some(unclosed_body) = strip_closing_brace(bytes) else {
        return Ok(None);
    };
    let original = ClientRequest {
        outgoing,
        api,
        unclosed_body,
    };

    match context.frontend.router.config().transfer {
        Transfer::Vllm => {
            let body = bytes.clone();
            let edit = context.read_body(None, bytes.len(), move || vllm_prefill_body(&body, api));
            let Some(prefill_body) = edit.await else {
                return Ok(None);
            };
            run_vllm_prefill(context, dispatch, original, prefill_body, decode, watchdog).await
        }
        Transfer::Sglang => {
            let Some(lease) = dispatch.prefill(decode)? else {
                return Ok(None);
            };

            // The worker can take minutes to notice a client disconnect. Until then, the prefill counts as a separate
            // in-flight request, though not against the tenant's `max_requests`.
            let in_flight = context.frontend.enter(context.in_flight.tenant, None);
            let context = RequestContext {
                in_flight: in_flight.ok_or(Rejection::QueueFull)?,
                ..context.clone()
            };
            Ok(spawn_sglang_prefill(&context, original, lease))
        }
    }
}

/// Rewrites a body for a vLLM prefill worker: one output token, no streaming, and KV blocks kept for a remote decode.
/// Returns `None` if the body cannot be edited.
fn vllm_prefill_body(body: &Bytes, api: Api) -> Option<Vec<Bytes>> {
    let object = Object::parse(body)?;

    // vLLM's native API nests the output limits in `sampling_params`.
    let mut changes = if api == Api::VllmGenerate
        && let Some(json) = object.get("sampling_params")
    {
        if json.len() > PARAMETERS_BYTES_MAX {
            return None;
        }
        let parameters = Object::parse(json)?;
        let mut edited = json.to_vec();
        parameters
            .edit(&single_token_limits(&parameters, api))
            .apply(&mut edited);
        vec![("sampling_params", Some(String::from_utf8(edited).ok()?))]
    } else {
        single_token_limits(&object, api)
    };

    let transfer_params = json!({
        "do_remote_decode": true,
        "do_remote_prefill": false,
        "remote_engine_id": Value::Null,
        "remote_block_ids": Value::Null,
        "remote_host": Value::Null,
        "remote_port": Value::Null,
    });
    // A value of `None` removes the field.
    changes.extend([
        ("stream", Some("false".to_owned())),
        ("stream_options", None),
        ("kv_transfer_params", Some(transfer_params.to_string())),
    ]);
    Some(object.edit(&changes).pieces(body))
}

/// Returns the edits that set the API's output limit to 1, along with any related fields that `object` contains.
fn single_token_limits(object: &Object<'_>, api: Api) -> Vec<(&'static str, Option<String>)> {
    let output_limit = if api == Api::Responses {
        "max_output_tokens"
    } else {
        "max_tokens"
    };

    ["max_completion_tokens", "min_tokens", "n"]
        .into_iter()
        .filter(|name| object.get(name).is_some())
        .chain([output_limit])
        .map(|name| (name, Some("1".to_owned())))
        .collect()
}

/// Returns a JSON object without its closing brace.
fn strip_closing_brace(body: &Bytes) -> Option<Bytes> {
    Some(body.slice_ref(body.trim_ascii_end().strip_suffix(b"}")?))
}

/// Appends fields and the closing brace to a JSON object, without copying it. [`super::rules`] normally removes client
/// fields with the same names. If the operator allows them, ours still win, because engines use the last value.
fn with_fields(unclosed_body: Bytes, fields: &str) -> Vec<Bytes> {
    let comma = if unclosed_body.trim_ascii_end().ends_with(b"{") {
        ""
    } else {
        ","
    };
    vec![unclosed_body, format!("{comma}{fields}}}").into()]
}

/// The part of a vLLM prefill response that tells the decode worker where to fetch the KV blocks.
#[derive(Deserialize)]
struct PrefillResponse<'a> {
    #[serde(borrow)]
    kv_transfer_params: Option<&'a RawValue>,
}

/// Runs a vLLM prefill to completion, retrying on other prefill workers while the router allows it. Returns `None` to
/// fall back to the decode worker, which then prefills the prompt itself or rejects the request.
async fn run_vllm_prefill(
    context: &RequestContext,
    dispatch: &mut Dispatch,
    original: ClientRequest<'_>,
    body: Vec<Bytes>,
    decode: &mut Lease,
    watchdog: &Watchdog,
) -> Result<Option<Prefilled>, Stopped> {
    loop {
        let Some(lease) = dispatch.prefill(decode).ok().flatten() else {
            return Ok(None);
        };
        let decision = Arc::clone(lease.decision());
        let spec = lease.worker().spec();
        let engine = lease.worker().description().engine;
        let Some(request) = original
            .outgoing
            .request(&spec, engine, Some(body.clone()))
            .ok()
        else {
            return Ok(None);
        };

        let time_left = dispatch.first_token_timeout().unwrap_or(Duration::MAX);
        let observer = Observer::new(context, lease);
        let watched = [Some(observer.watched())];
        let sending = send(
            &context.frontend.upstream,
            request,
            original.outgoing.key_rejections(&spec),
            observer,
            || true,
        );
        let result = tokio::select! {
            biased;
            result = timeout(time_left, sending) => result,
            never = watchdog.watch(context, dispatch, &watched, true) => match never {},
        };
        let Ok(result) = result else {
            // The caller finds that no time is left for the decode worker either, and responds with 504.
            return Ok(None);
        };
        let response = match result {
            Ok(response) => response,
            Err(failure) if is_invalid_request(failure) => return Ok(None),
            Err(failure) => match dispatch.prefill_failure_abroad(failure) {
                Some(failure) => return Err(Stopped::FailedAbroad(failure)),
                None if dispatch.prefill_failed(failure) => continue,
                None => return Err(Stopped::Broken),
            },
        };

        let Some(params) = transfer_params(&response, &spec) else {
            return Ok(None);
        };
        let fields = format!("\"kv_transfer_params\":{params}");
        return Ok(Some(Prefilled {
            decision,
            watched: None,
            body: with_fields(original.unclosed_body, &fields),
            api: original.api,
            state: PrefillState::FinishedBeforeDecode,
        }));
    }
}

/// Returns the raw JSON of `kv_transfer_params` in a prefill response. Logs a warning if the worker provided none.
fn transfer_params<'a>(response: &'a [u8], spec: &WorkerSpec) -> Option<&'a str> {
    let response: PrefillResponse<'_> = serde_json::from_slice(response).ok()?;
    if let Some(params) = response.kv_transfer_params
        && params.get() != "null"
    {
        return Some(params.get());
    }

    static LINES: LogLimit = LogLimit::new();
    if LINES.allows() {
        warn!(worker = %spec.id, "the prefill worker returned no KV blocks: start it with --kv-transfer-config");
    }
    None
}

/// Returns whether the failure is a client error, which the decode worker is expected to report as well.
const fn is_invalid_request(failure: Failure) -> bool {
    matches!(failure, Failure::Status(status @ 400..500) if status != 429)
}

/// Sends a request to a prefill worker and returns the response body.
///
/// `key_rejections` are the statuses that mean the gateway's API key was rejected. A failure only counts against the
/// worker if the result `is_needed` at that point.
async fn send(
    upstream: &Upstream,
    request: axum::http::Request<WorkerBody>,
    key_rejections: &[axum::http::StatusCode],
    mut observer: Observer,
    is_needed: impl Fn() -> bool,
) -> Result<Bytes, Failure> {
    let exchange = async {
        let response = upstream.send(request).await;
        let (head, body) = response
            .map_err(|failure| (failure.fault, failure.detail))?
            .into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
        let body = body.map_err(|error| (connection_fault(&*error), error.to_string()))?;
        Ok((head, body.to_bytes()))
    };

    match exchange.await {
        Ok((head, _)) if !head.status.is_success() && !is_needed() => {}
        Err(_) if !is_needed() => {}
        Ok((head, _)) if key_rejections.contains(&head.status) => {
            observer.unauthorized(head.status)
        }
        Ok((head, body)) => {
            observer.on_headers(observer.effective_status(head.status, &body), &head.headers);
            observer.on_data(&body, true);
            return observer.failure().map_or(Ok(body), Err);
        }
        Err((fault, detail)) => observer.failed(fault, &detail),
    }

    // If no worker failure was recorded, the gateway could not send the request or no longer needs the result.
    Err(observer.failure().unwrap_or(Failure::Unreachable))
}

/// Starts an SGLang prefill in a background task, which runs to completion even if the decode response ends first,
/// unless its worker seems stuck as well. Returns `None` if no request can be built for the worker.
fn spawn_sglang_prefill(
    context: &RequestContext,
    original: ClientRequest<'_>,
    lease: Lease,
) -> Option<Prefilled> {
    let decision = Arc::clone(lease.decision());
    let spec = lease.worker().spec();
    let body = with_fields(original.unclosed_body, &bootstrap_fields(&spec)?);
    let engine = lease.worker().description().engine;
    let request = original
        .outgoing
        .request(&spec, engine, Some(body.clone()))
        .ok()?;

    let frontend = Arc::clone(&context.frontend);
    let observer = Observer::new(context, lease);
    let key_rejections = original.outgoing.key_rejections(&spec);
    let (mut sender, receiver) = oneshot::channel();
    let watched = observer.watched();
    let prefill = watched.clone();
    tokio::spawn(async move {
        let is_needed = || !sender.is_closed();
        let result = tokio::select! {
            result = send(&frontend.upstream, request, key_rejections, observer, is_needed) => result,
            () = prefill.stuck_and_unneeded(&frontend, is_needed) => return,
        };
        let Err(failure) = result else { return };

        if is_invalid_request(failure) {
            // Give the decode worker time to reject the request, too. If it does not, it is stuck waiting for KV
            // blocks.
            let _ = timeout(REJECTION_TIMEOUT, sender.closed()).await;
        }
        // Sending only fails if the decode attempt is no longer listening.
        let _ = sender.send(failure);
    });

    Some(Prefilled {
        decision,
        watched: Some(watched),
        body,
        api: original.api,
        state: PrefillState::Running(receiver),
    })
}

/// Returns the JSON fields, without braces, that pair an SGLang decode worker with the prefill worker `spec`.
fn bootstrap_fields(spec: &WorkerSpec) -> Option<String> {
    let uri = spec.uri("/").ok()?;
    let host = uri.host()?.trim_matches(['[', ']']);

    // SGLang derives the prefill worker's data-parallel rank from `room % ranks`.
    let ranks = u64::from(spec.ranks.max(1));
    let room = random_room() / ranks * ranks + u64::from(spec.rank().unwrap_or_default());

    let fields = json!({"bootstrap_host": host, "bootstrap_port": spec.bootstrap_port, "bootstrap_room": room});
    Some(fields.to_string().trim_matches(['{', '}']).to_owned())
}

/// Returns a random 62-bit `bootstrap_room`. Engines fail if two requests use the same one.
fn random_room() -> u64 {
    let mut bytes = [0; 8];
    SystemRandom::new()
        .fill(&mut bytes)
        .expect("the operating system should provide random numbers");
    u64::from_be_bytes(bytes) >> 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bodies_of_both_workers_differ_from_the_clients_in_the_needed_fields_only() {
        let body = Bytes::from_static(
            b" { \"n\": 2, \"stream\": true, \"stream_options\": {}, \"prompt\": \"1.50\" } \n",
        );
        let with = |body: &Bytes| {
            strip_closing_brace(body)
                .map(|unclosed_body| with_fields(unclosed_body, "\"a\":1").concat())
        };
        assert_eq!(with(&body).expect("an object"), b" { \"n\": 2, \"stream\": true, \"stream_options\": {}, \"prompt\": \"1.50\" ,\"a\":1}");
        assert_eq!(
            with(&Bytes::from_static(b"{ }")).expect("an object"),
            b"{ \"a\":1}"
        );
        assert_eq!(with(&Bytes::from_static(b"[]")), None);
        let prefill = vllm_prefill_body(&body, Api::Completions)
            .expect("an object")
            .concat();
        let mut prefill: serde_json::Map<_, _> = serde_json::from_slice(&prefill).expect("JSON");
        assert_eq!(
            prefill
                .remove("kv_transfer_params")
                .expect("a request for a transfer")["do_remote_decode"],
            true
        );
        assert_eq!(
            Value::Object(prefill),
            json!({"n": 1, "stream": false, "prompt": "1.50", "max_tokens": 1})
        );
    }
}
