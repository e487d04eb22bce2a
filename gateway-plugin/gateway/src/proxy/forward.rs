//! Handles a request: receives it, selects a worker, and selects another one if the first does not take it.
//!
//! A request is sent again only if nothing of it was sent, or if the engine answered 429 or 503. A budget limits the second
//! case, so that an overloaded fleet does not get more requests than its clients send.
//!
//! Not here: selecting a worker (`select`), sending a request to it (`exchange`), reading prompts (`prompt`), observing responses
//! (`observer`). The bytes of bodies never change.

use std::sync::Arc;
use std::time::Duration;

use axum::http::header::CONNECTION;
use axum::http::{HeaderValue, Method, Request, StatusCode, Uri};
use bytes::Bytes;
use covey::request::Api;
use covey::{Hints, Prompt};
use covey_crdt::id::WorkerId;
use hyper::body::Incoming;
use tokio::time::Instant;
use tower::retry::budget::Budget as _;
use tracing::{debug, warn};

use super::body::Response;
use super::exchange::{Outgoing, exchange};
use super::observer::Observer;
use super::prefill;
use super::prompt;
use super::select::{Decision, holder, select, session};
use super::{alias, cors};
use crate::app::gateway::{Gateway, Readiness};
use crate::config::{Config, Transfer};
use crate::http::fault::{Fault, error, text};
use crate::http::headers::{self, Authorization};
use crate::http::request_id::RequestId;
use crate::http::routes::{self, Route};
use crate::http::upload::{self, Upload};
use crate::telemetry::counters::InFlight;
use crate::telemetry::trace::{self, Trace};

/// Workers that are tried for one request.
const ATTEMPTS_MAX: usize = 8;
/// Workers that a request is sent to after the first one answered that it is busy.
const BUSY_MAX: usize = 2;

/// Handles any request of a client.
pub(crate) async fn handle(gateway: Arc<Gateway>, request: Request<Incoming>) -> Response {
    let config = gateway.config();
    let origin = cors::origin(request.headers(), &config.cors_origins);
    let preflight = origin.as_ref().and_then(|_| cors::preflight(&request));
    let mut response = match preflight {
        Some(response) => response,
        None => match routes::of(request.uri().path(), &config.allowed_paths) {
            Route::Healthz => text(StatusCode::OK, "ok\n".to_owned()),
            Route::Readyz => readyz(&gateway),
            Route::Forward(api) => forward(&gateway, api, request).await,
            Route::Rejected => rejected(request.method(), request.uri()),
        },
    };
    if let Some(origin) = origin {
        cors::allow(&mut response, origin);
    }
    if gateway.is_draining() {
        // The client opens its next connection to another gateway.
        response
            .headers_mut()
            .insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

fn readyz(gateway: &Gateway) -> Response {
    let (readiness, lines) = gateway.readiness_text();
    let status = if readiness == Readiness::Ready {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    text(status, lines)
}

fn rejected(method: &Method, uri: &Uri) -> Response {
    let message = format!(
        "The gateway does not forward {method} {}. Operators can allow it with the setting `allow_paths`.",
        uri.path()
    );
    error(
        StatusCode::NOT_FOUND,
        &message,
        "invalid_request_error",
        "unknown_url",
    )
}

async fn forward(gateway: &Arc<Gateway>, api: Option<Api>, request: Request<Incoming>) -> Response {
    let trace = Trace::new(api.map_or("other", Api::path), request.headers());
    let id = gateway.request_ids().of(request.headers());
    let key = gateway.keys.load().enter(request.headers());
    let enter = |key| {
        gateway
            .counters()
            .enter(key, gateway.config().limits.requests)
            .ok_or(Fault::Overloaded)
    };
    let mut response = match key.and_then(enter) {
        Ok(in_flight) => traced(gateway, api, request, &id, &trace, &Arc::new(in_flight)).await,
        Err(fault) => refuse(gateway, &trace, fault),
    };
    response
        .headers_mut()
        .insert(headers::REQUEST_ID, headers::value(id.as_str()));
    trace.record_status(response.status().as_u16());
    response
}

async fn traced(
    gateway: &Arc<Gateway>,
    api: Option<Api>,
    request: Request<Incoming>,
    id: &RequestId,
    trace: &Trace,
    in_flight: &Arc<InFlight>,
) -> Response {
    let (parts, body) = request.into_parts();
    let receiving = trace.receive_span();
    let mut body = match upload::receive(&gateway.body_memory.load_full(), body).await {
        Ok(body) => body,
        Err(fault) => return refuse(gateway, trace, fault),
    };
    let config = gateway.config();
    if let Upload::Whole { bytes, .. } = &mut body
        && let Some(resolved) = alias::resolve(bytes, &config.aliases)
    {
        *bytes = resolved;
    }
    let whole = if let Upload::Whole { bytes, .. } = &body {
        Some(bytes)
    } else {
        None
    };
    trace::end_receive(receiving, whole.map_or(0, Bytes::len));
    let rendering = trace.render_span();
    let prompt = prompt::read(gateway, api, whole.unwrap_or(&Bytes::new())).await;
    drop(rendering);
    debug!(
        hashing_us = prompt.hashing_us,
        tokens = prompt.tokens(),
        "request received"
    );
    let path = routes::without_slash(parts.uri.path());
    let outgoing = Outgoing {
        response: routes::response_id(path).or_else(|| prompt.previous_response.clone()),
        path: parts
            .uri
            .query()
            .map_or_else(|| path.to_owned(), |query| format!("{path}?{query}")),
        is_whole: prompt.api.is_some() && !prompt.is_stream,
        session: session(&config, &parts.headers, &prompt),
        priority: headers::priority(&parts.headers).or(prompt.priority),
        headers: headers::upstream(&parts.headers, authorization(&config), prompt.api.is_some()),
        method: parts.method,
        body,
    };
    let (mut response, decision) = send(gateway, id, &prompt, &outgoing, trace, in_flight).await;
    if let Some(decision) = decision {
        if config.exposes_decisions {
            label(&mut response, &decision);
        }
        trace.record_decision(&decision);
    }
    response
}

/// Workers get the client's key only if the gateway does not check keys and has none for the workers.
fn authorization(config: &Config) -> Authorization<'_> {
    match &config.covey.worker_authorization {
        None if config.keys.is_empty() => Authorization::Client,
        own => Authorization::Gateway(own.as_ref()),
    }
}

/// Sends the request to a worker, and to others as long as that is allowed. Returns the last response.
async fn send(
    gateway: &Arc<Gateway>,
    id: &RequestId,
    prompt: &Arc<Prompt>,
    outgoing: &Outgoing,
    trace: &Trace,
    in_flight: &Arc<InFlight>,
) -> (Response, Option<Decision>) {
    let mut tried: Vec<WorkerId> = Vec::new();
    // Requests for information do not load engines.
    let waited = if outgoing.method == Method::POST {
        gateway
            .admission()
            .enter(
                gateway,
                outgoing.priority.unwrap_or_default(),
                in_flight.client(),
            )
            .await
    } else {
        Duration::ZERO
    };
    if !waited.is_zero() {
        gateway
            .counters()
            .waited
            .record_us(waited.as_micros() as u64);
    }
    let mut last: Option<(Response, Decision)> = None;
    let (started, mut busy) = (Instant::now(), 0);
    let only = match &outgoing.response {
        Some(id) => holder(gateway, id).await,
        None => None,
    };
    // Prefill workers that failed this request, and whether the decode worker computes the prompt because of that.
    let (mut lost, mut is_unsplit) = (Vec::new(), false);
    gateway.retries().deposit();
    for attempt in 1..=ATTEMPTS_MAX {
        let hints = Hints {
            session: outgoing.session,
            only: only.as_ref(),
            exclude: &tried,
            ..Hints::default()
        };
        let (mut choice, mut decision) =
            match select(gateway, id, prompt, &hints, attempt, waited, trace) {
                Ok(chosen) => chosen,
                Err(none) => {
                    if last.is_none() {
                        warn!(request_id = id.as_str(), "a request failed: {none}");
                    }
                    break;
                }
            };
        if attempt > 1 {
            gateway.counters().retried();
        }
        gateway.admission().admit(gateway);
        let worker = Arc::clone(choice.worker());
        let mut prefilled = None;
        if !is_unsplit {
            let request = prefill::Request {
                id,
                prompt,
                outgoing,
                attempt,
                trace,
                in_flight,
            };
            prefilled = match prefill::start(gateway, &request, &mut choice, &mut lost).await {
                Ok(prefilled) => prefilled,
                Err(_) => break,
            };
        }
        if let Some(prefilled) = &prefilled {
            (decision.outcome, decision.predicted_tokens) =
                (prefilled.outcome, prefilled.predicted_tokens);
        }
        let observer = Observer::new(gateway, choice, decision.entry.clone(), in_flight, trace);
        match exchange(gateway, &worker, outgoing, prefilled.as_mut(), observer).await {
            Ok(response) => {
                let is_busy = matches!(
                    response.status(),
                    StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE
                );
                let is_last = !is_busy
                    || busy == BUSY_MAX
                    || !outgoing.can_repeat()
                    || !gateway.retries().withdraw();
                if is_last {
                    gateway
                        .counters()
                        .first_byte
                        .record_us(started.elapsed().as_micros() as u64);
                    return (response, Some(decision));
                }
                busy += 1;
                gateway.counters().fault(Fault::Busy);
                tried.push(decision.worker.clone());
                last = Some((response, decision));
            }
            Err(Fault::Connect) if outgoing.can_repeat() => {
                tried.extend(
                    gateway
                        .workers()
                        .behind(&worker.url)
                        .map(|worker| worker.id.clone()),
                );
            }
            Err(Fault::Transfer) => {
                is_unsplit = gateway.config().workers.transfer() == Transfer::Vllm;
                if let Some(prefilled) = prefilled {
                    prefilled.exclude(gateway, decision.worker, &mut lost, &mut tried);
                }
            }
            Err(fault) => return (fault.response(), Some(decision)),
        }
    }
    match last {
        Some((response, decision)) => (response, Some(decision)),
        None => (refuse(gateway, trace, Fault::NoWorker), None),
    }
}

fn refuse(gateway: &Gateway, trace: &Trace, fault: Fault) -> Response {
    gateway.counters().fault(fault);
    trace.record_rejection(fault);
    fault.response()
}

fn label(response: &mut Response, decision: &Decision) {
    let headers = response.headers_mut();
    headers.insert(
        headers::WORKER,
        headers::value(&decision.worker.to_string()),
    );
    headers.insert(headers::OUTCOME, headers::value(decision.outcome.name()));
    headers.insert(headers::PREDICTED, decision.predicted_tokens.into());
    headers.insert(headers::LOOKUP_US, decision.lookup_us.into());
    headers.insert(headers::REASON, headers::value(decision.reason));
}
