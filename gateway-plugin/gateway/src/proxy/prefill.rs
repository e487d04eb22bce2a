//! Prefill and decode at different workers: one computes the prompt, and the other one receives its KV blocks and generates the response.
//!
//! | engine | handshake |
//! |---|---|
//! | vLLM | The prefill worker gets the request for one token. Its response describes the KV blocks. The decode worker gets the client's request with this description. |
//! | SGLang | Both get the client's request at the same time, with a number that is used once (`bootstrap_room`). |
//!
//! Only the prefill worker becomes a holder of the prompt. If it fails before a part of the response was sent to the client, the request
//! is sent again (`proxy`): a decode worker of vLLM then computes the prompt itself. One of SGLang cannot, and needs another prefill worker.
//!
//! Not here: the selection of both workers (`covey`), reading the response of the decode worker (`exchange`).

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use axum::http::StatusCode;
use bytes::Bytes;
use covey::fleet::Role;
use covey::request::Api;
use covey::response::Output;
use covey::router::Outcome;
use covey::runtime::workers::Worker;
use covey::{Choice, Hints, Prompt};
use covey_crdt::id::WorkerId;
use http_body_util::{BodyExt as _, Limited};
use ring::rand::{SecureRandom as _, SystemRandom};
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tracing::warn;

use super::exchange::Outgoing;
use super::observer::Observer;
use super::relay::SilenceTimeout;
use super::select::{Decision, record};
use crate::app::gateway::Gateway;
use crate::config::Transfer;
use crate::http::fault::Fault;
use crate::http::request_id::RequestId;
use crate::http::upload::Upload;
use crate::telemetry::counters::InFlight;
use crate::telemetry::trace::Trace;

/// Prefill workers that are tried for one request of vLLM. After that, the decode worker computes the prompt.
const ATTEMPTS_MAX: usize = 2;
/// Time in which the failure of a prefill worker of SGLang is detected after that of the decode worker.
const CAUSE_MAX: Duration = Duration::from_millis(100);
/// Maximum size of the response of a prefill worker.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// A request that needs a prefill worker.
pub(crate) struct Request<'a> {
    pub(crate) id: &'a RequestId,
    pub(crate) prompt: &'a Arc<Prompt>,
    pub(crate) outgoing: &'a Outgoing,
    pub(crate) attempt: usize,
    pub(crate) trace: &'a Trace,
    pub(crate) in_flight: &'a Arc<InFlight>,
}

/// The prompt at its prefill worker.
pub(crate) struct Prefilled {
    pub(crate) worker: WorkerId,
    pub(crate) outcome: Outcome,
    pub(crate) predicted_tokens: u64,
    /// JSON fields that the decode worker needs in the body.
    fields: String,
    api: Api,
    /// Whether the prefill worker has failed while the decode worker has the request; `None` with vLLM, where it has ended before.
    failed: Option<Failed>,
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
    Possible(oneshot::Receiver<()>),
    Yes,
    No,
}

impl Prefilled {
    /// Returns the body for the decode worker.
    pub(crate) fn body(&self, body: &Bytes) -> Bytes {
        with_fields(body, &self.fields).expect("the body was checked")
    }

    /// Completes if the prefill worker fails.
    pub(crate) async fn lost(&mut self) {
        match &mut self.failed {
            Some(Failed::Possible(failed)) => {
                let is_lost = failed.await.is_ok();
                self.failed = Some(if is_lost { Failed::Yes } else { Failed::No });
                if !is_lost {
                    pending().await
                }
            }
            Some(Failed::Yes) => {}
            Some(Failed::No) | None => pending().await,
        }
    }

    /// Returns the probable cause of an error that the decode worker reports.
    pub(crate) async fn cause(&mut self) -> Cause {
        let _ = timeout(CAUSE_MAX, self.lost()).await;
        match &self.failed {
            // Without a transfer, a decode worker of vLLM reports its own errors.
            None | Some(Failed::Yes) => Cause::Transfer,
            Some(Failed::No) => Cause::Decode,
            Some(Failed::Possible(_)) => Cause::Unknown,
        }
    }

    /// Excludes the workers that can be the cause of a failed transfer from the next attempt. `lost` are prefill workers, and `tried`
    /// decode workers. If the cause is unknown, each of the two is excluded if another worker can replace it.
    pub(crate) fn exclude(
        self,
        gateway: &Gateway,
        decode: WorkerId,
        lost: &mut Vec<WorkerId>,
        tried: &mut Vec<WorkerId>,
    ) {
        if !matches!(self.failed, Some(Failed::Possible(_))) {
            lost.push(self.worker);
            return;
        }
        let workers = gateway.workers();
        let others = || {
            let is_usable = |other: &&Arc<Worker>| {
                other.is_up() != Some(false) && !gateway.plugin().is_drained(&other.id)
            };
            workers
                .all()
                .iter()
                .filter(|other| other.id != self.worker && other.id != decode)
                .filter(is_usable)
        };
        let has_prefill =
            others().any(|other| other.role == Role::Prefill && !lost.contains(&other.id));
        let has_decode = others().any(|other| other.role.answers() && !tried.contains(&other.id));
        if has_prefill {
            lost.push(self.worker);
        }
        // The same pair is not tried again.
        if has_decode || !has_prefill {
            tried.push(decode);
        }
    }

    /// Returns whether the first part of a response reports an error.
    pub(crate) fn is_error(&self, first: &[u8]) -> bool {
        let mut output = Output::of(self.api);
        output.read(first, false);
        output.has_error()
    }
}

/// Selects a prefill worker and sends it the request, if the selected worker is a decode worker and the prompt is long enough. `lost` are
/// prefill workers that failed this request.
///
/// # Errors
/// [`Fault::NoWorker`] if the decode worker cannot compute the prompt itself.
pub(crate) async fn start(
    gateway: &Arc<Gateway>,
    request: &Request<'_>,
    decode: &mut Choice,
    lost: &mut Vec<WorkerId>,
) -> Result<Option<Prefilled>, Fault> {
    if decode.worker().role != Role::Decode {
        return Ok(None);
    }
    let transfer = gateway.config().workers.transfer();
    let (Upload::Whole { bytes, .. }, Some(api)) = (&request.outgoing.body, request.prompt.api)
    else {
        // A prompt that is not in memory cannot be sent to two workers.
        let fails = request.prompt.api.is_some() && transfer == Transfer::Sglang;
        return if fails {
            Err(Fault::NoWorker)
        } else {
            Ok(None)
        };
    };
    match transfer {
        Transfer::Vllm => {
            // The decode worker computes the prompt, or reports the invalid body.
            let Ok(body) = serde_json::from_slice(bytes) else {
                return Ok(None);
            };
            let body = Bytes::from(Value::Object(one_token(body, api)).to_string());
            Ok(ask_vllm(gateway, request, api, &body, decode, lost).await)
        }
        // The decode worker reports the invalid body. Other bodies are not parsed, because engines accept more than strict JSON.
        Transfer::Sglang if !bytes.trim_ascii_end().ends_with(b"}") => Ok(None),
        Transfer::Sglang => {
            let (choice, decision) =
                select(gateway, request, decode, lost).ok_or(Fault::NoWorker)?;
            Ok(Some(ask_sglang(
                gateway, request, api, bytes, choice, decision,
            )))
        }
    }
}

fn select(
    gateway: &Arc<Gateway>,
    request: &Request<'_>,
    decode: &mut Choice,
    lost: &[WorkerId],
) -> Option<(Choice, Decision)> {
    let hints = Hints {
        session: request.outgoing.session,
        exclude: lost,
        ..Hints::default()
    };
    let choice = gateway
        .covey()
        .route_prefill(request.prompt, &hints, decode)?;
    let decision = record(
        gateway,
        request.id,
        request.prompt,
        &choice,
        request.attempt,
        Duration::ZERO,
    );
    Some((choice, decision))
}

/// Returns the request for a prefill worker of vLLM: for one token, without streaming.
fn one_token(mut body: Map<String, Value>, api: Api) -> Map<String, Value> {
    let limit = if api == Api::Responses {
        "max_output_tokens"
    } else {
        "max_tokens"
    };
    body.insert(limit.to_owned(), json!(1));
    for field in ["max_completion_tokens", "min_tokens", "n"] {
        body.entry(field)
            .and_modify(|value| *value = json!(1))
            .or_insert(Value::Null);
        if body[field].is_null() {
            body.remove(field);
        }
    }
    body.insert("stream".to_owned(), json!(false));
    body.remove("stream_options");
    let none = Value::Null;
    let params = json!({"do_remote_decode": true, "do_remote_prefill": false, "remote_engine_id": none, "remote_block_ids": none,
        "remote_host": none, "remote_port": none});
    body.insert("kv_transfer_params".to_owned(), params);
    body
}

/// Inserts fields at the end of a JSON object. All other bytes stay. Engines use the last value of a repeated key, so the fields
/// replace those of the client.
fn with_fields(body: &Bytes, fields: &str) -> Option<Bytes> {
    let object = body.trim_ascii_end().strip_suffix(b"}")?;
    let comma = if object.trim_ascii_end().ends_with(b"{") {
        ""
    } else {
        ","
    };
    Some(
        [object, comma.as_bytes(), fields.as_bytes(), b"}"]
            .concat()
            .into(),
    )
}

/// The description of KV blocks in the response of a prefill worker.
#[derive(Deserialize)]
struct Description<'a> {
    #[serde(borrow)]
    kv_transfer_params: Option<&'a RawValue>,
}

async fn ask_vllm(
    gateway: &Arc<Gateway>,
    request: &Request<'_>,
    api: Api,
    body: &Bytes,
    decode: &mut Choice,
    lost: &mut Vec<WorkerId>,
) -> Option<Prefilled> {
    for _ in 0..ATTEMPTS_MAX {
        let (choice, decision) = select(gateway, request, decode, lost)?;
        let worker = Arc::clone(choice.worker());
        let observer = Observer::new(
            gateway,
            choice,
            decision.entry,
            request.in_flight,
            request.trace,
        );
        match send(
            gateway,
            request.outgoing,
            &worker,
            body.clone(),
            observer,
            || true,
        )
        .await
        {
            Ok(response) => {
                let description = serde_json::from_slice::<Description<'_>>(&response)
                    .ok()?
                    .kv_transfer_params;
                let Some(params) = description.filter(|params| params.get() != "null") else {
                    warn!(worker = %worker.id, "the prefill worker offers no KV blocks: start it with --kv-transfer-config");
                    return None;
                };
                return Some(Prefilled {
                    worker: decision.worker,
                    outcome: decision.outcome,
                    predicted_tokens: decision.predicted_tokens,
                    fields: format!("\"kv_transfer_params\":{}", params.get()),
                    api,
                    failed: None,
                });
            }
            // The decode worker rejects the request with the same reason.
            Err(Some(status))
                if status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS =>
            {
                return None;
            }
            Err(_) => lost.push(decision.worker),
        }
    }
    None
}

/// Sends a request to a prefill worker and returns its response. If it has no success, the error contains its status. Failures are recorded
/// if `matters` returns `true`.
async fn send(
    gateway: &Arc<Gateway>,
    outgoing: &Outgoing,
    worker: &Arc<Worker>,
    body: Bytes,
    mut observer: Observer,
    matters: impl Fn() -> bool,
) -> Result<Bytes, Option<StatusCode>> {
    let mut silence = SilenceTimeout::new(worker);
    let is_written = AtomicBool::new(false);
    let exchange = async {
        let response = gateway
            .upstream()
            .send(outgoing.request_with(worker, body), &is_written)
            .await;
        let response = response.map_err(|failure| (failure.fault, failure.detail))?;
        worker.record_activity();
        let (head, body) = response.into_parts();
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
        Ok((head, _)) if !head.status.is_success() && !matters() => Err(Some(head.status)),
        Err(_) if !matters() => Err(None),
        Ok((head, body)) => {
            gateway.counters().upstream_status(head.status.as_u16());
            observer.head(head.status, &head.headers);
            observer.data(&body, true);
            if head.status.is_success() {
                Ok(body)
            } else {
                Err(Some(head.status))
            }
        }
        Err((fault, detail)) => {
            observer.failed(fault, &detail);
            Err(None)
        }
    }
}

/// Sends the client's request to a prefill worker of SGLang. It runs until its end, also if the response of the decode worker ends before.
fn ask_sglang(
    gateway: &Arc<Gateway>,
    request: &Request<'_>,
    api: Api,
    body: &Bytes,
    choice: Choice,
    decision: Decision,
) -> Prefilled {
    let worker = Arc::clone(choice.worker());
    let host = worker
        .uri("/")
        .host()
        .unwrap_or_default()
        .trim_matches(['[', ']'])
        .to_owned();
    // The room determines the rank of the prefill worker.
    let ranks = gateway.workers().behind(&worker.url).count().max(1) as u64;
    let room = room() / ranks * ranks + u64::from(worker.rank.unwrap_or_default());
    let fields =
        json!({"bootstrap_host": host, "bootstrap_port": worker.bootstrap_port, "bootstrap_room": room}).to_string();
    let fields = fields.trim_matches(['{', '}']).to_owned();
    // The worker can need minutes to detect that the client has disconnected. The API key does not wait for that.
    let in_flight = gateway
        .counters()
        .enter(None, u64::MAX)
        .expect("there is no limit");
    let observer = Observer::new(
        gateway,
        choice,
        decision.entry,
        &Arc::new(in_flight),
        request.trace,
    );
    let (sender, failed) = oneshot::channel();
    let body = with_fields(body, &fields).expect("the body is an object");
    let memory = gateway.body_memory.load().take(body.len());
    let (gateway, outgoing) = (Arc::clone(gateway), request.outgoing.without_body());
    tokio::spawn(async move {
        let _memory = memory;
        let result = send(&gateway, &outgoing, &worker, body, observer, || {
            !sender.is_closed()
        })
        .await;
        // The decode worker rejects an invalid request, too.
        let is_rejected = |status: StatusCode| {
            status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS
        };
        if let Err(status) = result
            && !status.is_some_and(is_rejected)
        {
            // Fails if the request has ended.
            let _ = sender.send(());
        }
    });
    Prefilled {
        worker: decision.worker,
        outcome: decision.outcome,
        predicted_tokens: decision.predicted_tokens,
        fields,
        api,
        failed: Some(Failed::Possible(failed)),
    }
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
        let with = with_fields(&body, "\"a\":1").expect("an object");
        assert_eq!(with, &b" { \"n\": 2, \"stream\": true, \"stream_options\": {}, \"prompt\": \"1.50\" ,\"a\":1}"[..]);
        assert_eq!(
            with_fields(&Bytes::from_static(b"{ }"), "\"a\":1").expect("an object"),
            &b"{ \"a\":1}"[..]
        );
        assert_eq!(with_fields(&Bytes::from_static(b"[]"), "\"a\":1"), None);
        let fields = serde_json::from_slice(&body).expect("an object");
        let mut prefill = one_token(fields, Api::Completions);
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
