//! Prefill and decode at different workers: one computes the prompt, and the other one receives its KV blocks and
//! generates the response.
//!
//! | engine | handshake |
//! |---|---|
//! | vLLM | The prefill worker gets the request for one token. Its response describes the KV blocks. The decode worker gets the client's request with this description. |
//! | SGLang | Both get the client's request at the same time, with a number that is used once (`bootstrap_room`). |
//!
//! Only the prefill worker becomes a holder of the prompt. If it fails before a part of the response was sent to the
//! client, the request is sent again (`proxy`): a decode worker of vLLM then computes the prompt itself. One of SGLang
//! cannot, and needs another prefill worker.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use covey::{Api, Dispatch, Failure, Lease, Rejection, Role, Transfer};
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
use super::upstream::Upstream;
use super::worker_body::WorkerBody;
use crate::http::fault::Fault;
use crate::http::upload::Upload;
use crate::telemetry::log_limit::LogLimit;

/// Time in which the failure of a prefill worker of SGLang is detected after that of the decode worker.
const CAUSE_MAX: Duration = Duration::from_millis(100);
/// Time in which a decode worker of SGLang rejects a request that its prefill worker has rejected.
const REJECTION_MAX: Duration = Duration::from_secs(2);
/// Maximum size of `sampling_params`, which is copied for the prefill worker.
const PARAMETERS_BYTES_MAX: usize = 256 << 10;
/// Maximum size of the response of a prefill worker.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// The prompt at its prefill worker.
pub(super) struct Prefilled {
    pub(super) decision: Arc<Decision>,
    /// The pieces of the body for the decode worker.
    body: Vec<Bytes>,
    api: Api,
    /// Whether the prefill worker has failed while the decode worker has the request; `None` with vLLM, where it has
    /// ended before.
    failed: Option<Failed>,
}

/// The client's request, from which those for both workers are made.
struct Original<'a> {
    outgoing: &'a Outgoing,
    api: Api,
    /// The body without its closing brace.
    open: Bytes,
}

/// Cause of an error that a decode worker reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// It did not receive the KV blocks.
    Transfer,
    /// The prefill worker has ended with success.
    Decode,
    /// The prefill worker does not respond.
    Unknown,
}

enum Failed {
    /// Receives a message if it fails.
    Possible(oneshot::Receiver<Failure>),
    Yes(Failure),
    No,
}

impl Prefilled {
    /// Returns the body for the decode worker.
    pub(crate) fn body(&self) -> Vec<Bytes> {
        self.body.clone()
    }

    /// Completes if the prefill worker fails.
    pub(crate) async fn lost(&mut self) {
        match &mut self.failed {
            Some(Failed::Possible(failed)) => {
                let failure = failed.await.ok();
                self.failed = Some(failure.map_or(Failed::No, Failed::Yes));
                if failure.is_none() {
                    pending().await
                }
            }
            Some(Failed::Yes(_)) => {}
            Some(Failed::No) | None => pending().await,
        }
    }

    /// Returns the probable cause of an error that the decode worker reports.
    pub(crate) async fn cause(&mut self) -> Cause {
        let _ = timeout(CAUSE_MAX, self.lost()).await;
        match &self.failed {
            // Without a transfer, a decode worker of vLLM reports its own errors.
            None | Some(Failed::Yes(_)) => Cause::Transfer,
            Some(Failed::No) => Cause::Decode,
            Some(Failed::Possible(_)) => Cause::Unknown,
        }
    }

    /// Returns the failure of an attempt whose decode worker did not receive the KV blocks.
    pub(super) const fn failure(&self) -> Failure {
        Failure::Transfer {
            // A decode worker of vLLM also fails like this if it shuts down.
            is_prefill_at_fault: matches!(self.failed, Some(Failed::Yes(_))),
            may_have_started: !matches!(self.failed, Some(Failed::Yes(failure)) if !failure.may_have_started()),
        }
    }

    /// Returns the status of an error in the first part of a response.
    pub(crate) fn error_status(&self, first: &[u8]) -> Option<u16> {
        let mut output = Output::of(self.api);
        output.read(first, false);
        output.error_status()
    }
}

/// Reason why a request does not continue to its decode worker.
pub(super) enum Stopped {
    /// The decode worker cannot compute the prompt itself, and no prefill worker can.
    Rejected(Rejection),
    /// A prefill worker has failed after it may have started, and the request is not repeated.
    Broken,
}

impl From<Rejection> for Stopped {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

/// Sends the request to a prefill worker, if the router plans one for the worker of `decode`.
pub(super) async fn start(
    context: &RequestContext,
    dispatch: &mut Dispatch,
    outgoing: &Outgoing,
    decode: &mut Lease,
) -> Result<Option<Prefilled>, Stopped> {
    let (Role::Decode, Some(api)) = (decode.decision().role, dispatch.request().api) else {
        return Ok(None);
    };
    let Upload::Whole(bytes) = &outgoing.body else {
        // A prompt that is not in memory cannot be sent to two workers.
        return if dispatch.requires_prefill(decode) {
            Err(Rejection::NoWorker(Default::default()).into())
        } else {
            Ok(None)
        };
    };
    // The decode worker reports an invalid body. Bodies are not validated, because engines accept more than strict
    // JSON.
    let Some(open) = without_end(bytes) else {
        return Ok(None);
    };
    let original = Original {
        outgoing,
        api,
        open,
    };
    match context.frontend.router.config().transfer {
        Transfer::Vllm => {
            let whole = bytes.clone();
            let edit = context.read_body(None, bytes.len(), move || one_token(&whole, api));
            let Some(for_prefill) = edit.await else {
                return Ok(None);
            };
            ask_vllm(context, dispatch, original, for_prefill, decode)
                .await
                .transpose()
        }
        Transfer::Sglang => match dispatch.prefill(decode)? {
            Some(lease) => {
                // The worker can need minutes to detect that the client has disconnected. The request counts until
                // then, but not against the key's `max_requests`.
                let in_flight = context.frontend.enter(context.in_flight.client, None);
                let context = RequestContext {
                    in_flight: in_flight.ok_or(Rejection::QueueFull)?,
                    ..context.clone()
                };
                Ok(ask_sglang(&context, original, lease))
            }
            None => Ok(None),
        },
    }
}

/// Returns the pieces of the request for a prefill worker of vLLM: for one token, without streaming.
fn one_token(body: &Bytes, api: Api) -> Option<Vec<Bytes>> {
    let object = Object::parse(body)?;
    let limits = |object: &Object<'_>| {
        let limit = if api == Api::Responses {
            "max_output_tokens"
        } else {
            "max_tokens"
        };
        let others = ["max_completion_tokens", "min_tokens", "n"].into_iter();
        let names = others
            .filter(|name| object.get(name).is_some())
            .chain([limit]);
        names
            .map(|name| (name, Some("1".to_owned())))
            .collect::<Vec<_>>()
    };
    let native = object
        .get("sampling_params")
        .filter(|_| api == Api::VllmGenerate);
    let mut changes = match native
        .filter(|json| json.len() <= PARAMETERS_BYTES_MAX)
        .map(Object::parse)
    {
        Some(Some(parameters)) => {
            let mut json = native?.to_vec();
            parameters.edit(&limits(&parameters)).apply(&mut json);
            vec![("sampling_params", Some(String::from_utf8(json).ok()?))]
        }
        _ if native.is_some() => return None,
        Some(None) | None => limits(&object),
    };
    let none = Value::Null;
    let params = json!({"do_remote_decode": true, "do_remote_prefill": false, "remote_engine_id": none, "remote_block_ids": none,
        "remote_host": none, "remote_port": none});
    changes.extend([
        ("stream", Some("false".to_owned())),
        ("stream_options", None),
        ("kv_transfer_params", Some(params.to_string())),
    ]);
    Some(object.edit(&changes).pieces(body))
}

/// Returns a JSON object without its closing brace.
fn without_end(body: &Bytes) -> Option<Bytes> {
    Some(body.slice_ref(body.trim_ascii_end().strip_suffix(b"}")?))
}

/// Appends fields and the closing brace to a JSON object, without copying it. [`super::rules`] has removed the client's
/// fields with these names. If the operator allows those, engines use the last value.
fn with_fields(open: Bytes, fields: &str) -> Vec<Bytes> {
    let comma = if open.trim_ascii_end().ends_with(b"{") {
        ""
    } else {
        ","
    };
    vec![open, format!("{comma}{fields}}}").into()]
}

/// The description of KV blocks in the response of a prefill worker.
#[derive(Deserialize)]
struct Description<'a> {
    #[serde(borrow)]
    kv_transfer_params: Option<&'a RawValue>,
}

async fn ask_vllm(
    context: &RequestContext,
    dispatch: &mut Dispatch,
    Original {
        outgoing,
        api,
        open,
    }: Original<'_>,
    body: Vec<Bytes>,
    decode: &mut Lease,
) -> Option<Result<Prefilled, Stopped>> {
    loop {
        let lease = dispatch.prefill(decode).ok()??;
        let (decision, spec) = (Arc::clone(lease.decision()), lease.worker().spec());
        let request = outgoing.request(&spec, Some(body.clone())).ok()?;
        let sending = send(
            &context.frontend.upstream,
            request,
            outgoing.key_rejections(&spec),
            Observer::new(context, lease),
            || true,
        );
        // Afterwards, no time is left for the decode worker either, and the client gets status 504.
        let result = timeout(
            dispatch.first_token_timeout().unwrap_or(Duration::MAX),
            sending,
        )
        .await
        .ok()?;
        match result {
            Ok(response) => {
                let description = serde_json::from_slice::<Description<'_>>(&response)
                    .ok()?
                    .kv_transfer_params;
                let Some(params) = description.filter(|params| params.get() != "null") else {
                    static LINES: LogLimit = LogLimit::new();
                    if LINES.allows() {
                        warn!(worker = %spec.id, "the prefill worker offers no KV blocks: start it with --kv-transfer-config");
                    }
                    return None;
                };
                let fields = format!("\"kv_transfer_params\":{}", params.get());
                return Some(Ok(Prefilled {
                    decision,
                    body: with_fields(open, &fields),
                    api,
                    failed: None,
                }));
            }
            Err(failure) if is_invalid_request(failure) => return None,
            Err(failure) if dispatch.prefill_failed(failure) => {}
            Err(_) => return Some(Err(Stopped::Broken)),
        }
    }
}

/// Returns whether the decode worker rejects the request for the same reason.
const fn is_invalid_request(failure: Failure) -> bool {
    matches!(failure, Failure::Status(status @ 400..500) if status != 429)
}

/// Sends a request to a prefill worker and returns its response. Failures are recorded if `matters` returns `true`.
async fn send(
    upstream: &Upstream,
    request: axum::http::Request<WorkerBody>,
    key_rejections: &[axum::http::StatusCode],
    mut observer: Observer,
    matters: impl Fn() -> bool,
) -> Result<Bytes, Failure> {
    let mut silence = observer.silence_timeout();
    let exchange = async {
        let response = upstream.send(request).await;
        let (head, body) = response
            .map_err(|failure| (failure.fault, failure.detail))?
            .into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
        Ok((
            head,
            body.map_err(|error| (Fault::Broken, error.to_string()))?
                .to_bytes(),
        ))
    };
    let result = tokio::select! {
        result = exchange => result,
        () = silence.expired() => Err((Fault::Silent, "it sent nothing and answered no probe".to_owned())),
    };
    match result {
        Ok((head, _)) if !head.status.is_success() && !matters() => {}
        Err(_) if !matters() => {}
        Ok((head, _)) if key_rejections.contains(&head.status) => {
            observer.unauthorized(head.status)
        }
        Ok((head, body)) => {
            observer.head(observer.meaning(head.status, &body), &head.headers);
            observer.data(&body, true);
            return observer.failure().map_or(Ok(body), Err);
        }
        Err((fault, detail)) => observer.failed(fault, &detail),
    }
    // Without a failure of the worker, the gateway could not send the request, or no longer needs its result.
    Err(observer.failure().unwrap_or(Failure::Unreachable))
}

/// Sends the client's request to a prefill worker of SGLang. It runs until its end, also if the response of the decode
/// worker ends before.
fn ask_sglang(
    context: &RequestContext,
    Original {
        outgoing,
        api,
        open,
    }: Original<'_>,
    lease: Lease,
) -> Option<Prefilled> {
    let (decision, spec) = (Arc::clone(lease.decision()), lease.worker().spec());
    let host = spec
        .uri("/")
        .ok()?
        .host()?
        .trim_matches(['[', ']'])
        .to_owned();
    // The room determines the rank of the prefill worker.
    let ranks = u64::from(spec.ranks.max(1));
    let room = room() / ranks * ranks + u64::from(spec.rank().unwrap_or_default());
    let fields = json!({"bootstrap_host": host, "bootstrap_port": spec.bootstrap_port, "bootstrap_room": room});
    let fields = fields.to_string().trim_matches(['{', '}']).to_owned();
    let (body, frontend) = (with_fields(open, &fields), Arc::clone(&context.frontend));
    let request = outgoing.request(&spec, Some(body.clone())).ok()?;
    let (observer, key_rejections) = (
        Observer::new(context, lease),
        outgoing.key_rejections(&spec),
    );
    let (sender, failed) = oneshot::channel();
    tokio::spawn(async move {
        let result = send(
            &frontend.upstream,
            request,
            key_rejections,
            observer,
            || !sender.is_closed(),
        )
        .await;
        let Err(failure) = result else { return };
        let mut sender = sender;
        if is_invalid_request(failure) {
            // Usually, the decode worker rejects the request, too. If not, it waits for blocks in vain.
            let _ = timeout(REJECTION_MAX, sender.closed()).await;
        }
        // Fails if the request has ended.
        let _ = sender.send(failure);
    });
    Some(Prefilled {
        decision,
        body,
        api,
        failed: Some(Failed::Possible(failed)),
    })
}

/// Returns a random number of 62 bits. If two requests have the same number, engines fail.
fn room() -> u64 {
    let mut bytes = [0; 8];
    SystemRandom::new()
        .fill(&mut bytes)
        .expect("the operating system has random numbers");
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
        let with =
            |body: &Bytes| without_end(body).map(|open| with_fields(open, "\"a\":1").concat());
        assert_eq!(with(&body).expect("an object"), b" { \"n\": 2, \"stream\": true, \"stream_options\": {}, \"prompt\": \"1.50\" ,\"a\":1}");
        assert_eq!(
            with(&Bytes::from_static(b"{ }")).expect("an object"),
            b"{ \"a\":1}"
        );
        assert_eq!(with(&Bytes::from_static(b"[]")), None);
        let prefill = one_token(&body, Api::Completions)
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
