//! Handles a request: receives it, and sends it to the workers that the router selects.
//!
//! The router decides whether a request waits or is sent again ([`covey::Dispatch`]). The bytes of bodies never change,
//! except for aliases, [`Rules`] and the fields of a prefill.

use std::sync::Arc;
use std::time::Duration;

use axum::http::header::{ACCEPT_ENCODING, USER_AGENT};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, Request, StatusCode, Version};
use bytes::Bytes;
use covey::{Client, Dispatch, Failure, Lease, LimitReached, Rejection, Work};
use covey_router::Decision;
use covey_router::engine::EngineKind;
use covey_router::fleet::Worker;
use hyper::body::Incoming;
use tokio::time::{Instant, sleep, timeout};
use tracing::{Instrument as _, debug};

use super::body::{ClientBody, Response, Waiting};
use super::context::RequestContext;
use super::events::Events;
use super::exchange::{Exchanged, exchange};
use super::frontend::Frontend;
use super::keep_alive::KeepAlive;
use super::observer::Observer;
use super::outgoing::Outgoing;
use super::prefill::{Prefilled, Stopped};
use super::request::{self, Head};
use super::rules::Rules;
use super::worker_body::WorkerBody;
use super::{commands, cors, models, prefill, websocket};
use crate::config::Config;
use crate::http::connections::Slot;
use crate::http::fault::{self, Fault, error, text};
use crate::http::headers::{self, Authorization};
use crate::http::routes::{self, Endpoint, Route};
use crate::http::upload::{self, Buffer, Upload};
use crate::lifecycle::{Lifecycle, Readiness};
use crate::telemetry::record::RequestRecord;
use crate::telemetry::spans;

/// Time for which the request of an isolated key waits for the description of its worker.
const DESCRIPTION_TIMEOUT: Duration = Duration::from_secs(5);
const DESCRIPTION_POLL: Duration = Duration::from_millis(20);

/// Handles any request of a client on the connection that has `slot`.
pub(crate) async fn handle(
    frontend: &Arc<Frontend>,
    slot: &Slot,
    request: Request<Incoming>,
) -> Response {
    let config = frontend.config.load_full();
    let origin = cors::origin(request.headers(), &config.cors_origins);
    let preflight = origin.as_ref().and_then(|_| cors::preflight(&request));
    let mut response = match preflight {
        Some(response) => response,
        None => match routes::of(request.uri().path(), &config.allowed_paths) {
            Route::Healthz => text(StatusCode::OK, "ok\n".to_owned()),
            Route::Readyz => readyz(&frontend.lifecycle),
            route @ (Route::Forward(_) | Route::Models | Route::Command(_) | Route::Rejected) => {
                forward(frontend, slot, route, request).await
            }
        },
    };
    if let Some(origin) = origin {
        cors::allow(&mut response, origin);
    }
    response
}

/// Discards the body of a request that counts against no limit. HTTP/1.1 has one at a time, and HTTP/2 resets its
/// stream.
fn discard_unadmitted(request: Request<Incoming>) {
    if request.version() != Version::HTTP_2 {
        upload::discard(request.into_body(), ());
    }
}

fn readyz(lifecycle: &Lifecycle) -> Response {
    let (readiness, lines) = lifecycle.readiness_text();
    let status = if readiness == Readiness::Ready {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    text(status, lines)
}

/// Returns the response to a request for a path that is not forwarded.
pub(crate) fn rejected<B: From<String>>(method: &Method, path: &str) -> axum::http::Response<B> {
    let method = method.as_str();
    let message = format!(
        "The gateway does not forward {method:.20} {path:.200}. Operators can allow it with the setting `allow_paths`."
    );
    error(
        StatusCode::NOT_FOUND,
        &message,
        "invalid_request_error",
        "unknown_url",
    )
}

async fn forward(
    frontend: &Arc<Frontend>,
    slot: &Slot,
    route: Route,
    request: Request<Incoming>,
) -> Response {
    let key = frontend.keys.find(request.headers());
    let found = key.as_ref().ok().and_then(Option::as_ref);
    let usage = found.map(|key| Arc::clone(&key.usage));
    let record = RequestRecord::start(&frontend.telemetry, route.api(), request.headers(), usage);
    let enter = || {
        key.as_ref().map_err(|fault| record.refuse(*fault))?;
        let guard = found.map(|key| key.enter(&frontend.router)).transpose();
        let guard = guard.map_err(|limit| limit_reached(&record, limit))?;
        let client = guard
            .as_ref()
            .map_or(Client::ANONYMOUS, |key| key.settings().client());
        slot.protect(client.id);
        RequestContext::enter(frontend, &record, client, guard)
            .map_err(|fault| Box::new(record.refuse(fault)))
    };
    let entered = if route == Route::Rejected {
        Err(rejected(request.method(), request.uri().path()))
    } else {
        enter().map_err(|response| *response)
    };
    let mut response = match entered {
        Ok(context) => serve(&context, route, request).await,
        Err(response) => {
            discard_unadmitted(request);
            response
        }
    };
    response
        .headers_mut()
        .insert(headers::REQUEST_ID, headers::value(record.id.as_str()));
    if let Some(key) = found {
        key.add_headers(&frontend.router, response.headers_mut());
    }
    // The result of a stream that waits is not known yet.
    if !matches!(response.body(), ClientBody::Waiting(_)) {
        record.responded(response.status().as_u16());
    }
    response
}

fn limit_reached(record: &RequestRecord, limit: LimitReached) -> Response {
    record.rejected(Fault::KeyLimit);
    fault::limit_reached(limit)
}

async fn serve(context: &RequestContext, route: Route, request: Request<Incoming>) -> Response {
    let frontend = &context.frontend;
    let config = frontend.config.load_full();
    let (parts, body) = request.into_parts();
    let model_id = routes::model_id(parts.uri.path()).filter(|_| route == Route::Models);
    if route == Route::Models
        && parts.method == Method::GET
        && let Some(response) =
            models::answer(frontend, context.in_flight.key(), model_id.as_deref())
    {
        return response;
    }
    let body = match receive(context, &config, body).await {
        Ok(body) => body,
        Err(fault) => return context.record.refuse(fault),
    };
    let unread = match &body {
        Upload::Whole(_) => None,
        Upload::Streamed(body) => Some(body.clone()),
    };
    let response = answer(context, &config, route, parts, body).await;
    if let Some(body) = unread.filter(|body| !body.is_taken()) {
        upload::discard(WorkerBody::Streamed(body), Arc::clone(&context.in_flight));
    }
    response
}

/// Answers a request whose body has arrived, as far as there is memory for it.
async fn answer(
    context: &RequestContext,
    config: &Config,
    route: Route,
    parts: Parts,
    body: Upload<Buffer>,
) -> Response {
    let frontend = &context.frontend;
    let router = &frontend.router;
    if let Route::Command(command) = route {
        // A command affects the requests of all keys.
        if context
            .in_flight
            .key()
            .is_some_and(|key| !key.allows_commands)
        {
            return context.record.refuse(Fault::CommandForbidden);
        }
        let body = match body {
            Upload::Whole(buffer) => buffer.freeze(),
            Upload::Streamed(body) => body.start(),
        };
        let headers = upstream_headers(config, &parts.headers, route);
        let path = path_and_query(&parts);
        return commands::broadcast(frontend, command, parts.method, path, headers, body).await;
    }
    let (request, outgoing) = match prepare(context, config, route, parts, body).await {
        Ok(prepared) => prepared,
        Err(fault) => return context.record.refuse(fault),
    };
    context.record.requested(router, &request);
    if matches!(outgoing.body, Upload::Streamed(_)) && !is_routable_unread(&request, config, router)
    {
        return context.record.refuse(Fault::Overloaded);
    }
    debug!(
        hashing_us = request.prompt.hashing_us,
        tokens = request.prompt.tokens(),
        "request received"
    );
    let permit = match context
        .in_flight
        .key
        .as_ref()
        .map(|key| key.reserve(&request))
        .transpose()
    {
        Ok(permit) => permit.flatten(),
        Err(limit) => return limit_reached(&context.record, limit),
    };
    let interval = config.limits.keep_alive_interval;
    // The head of another response cannot be sent early, because an error could not follow it.
    let can_wait = request.is_stream && request.work == Work::Generation && !interval.is_zero();
    let Some(api) = request.api.filter(|_| can_wait) else {
        return send(
            context.clone(),
            router.dispatch(request).with_permit(permit),
            outgoing,
        )
        .await;
    };
    let keep_alive = KeepAlive::for_request(Some(api), &outgoing.headers);
    let agent = outgoing.headers.get(USER_AGENT);
    let is_opencode = agent.is_some_and(|it| it.as_bytes().starts_with(b"opencode"));
    let mut response = Box::pin(send(
        context.clone(),
        router.dispatch(request).with_permit(permit),
        outgoing,
    ));
    match timeout(interval, &mut response).await {
        Ok(response) => response,
        Err(_) => {
            let id = context.record.id.clone();
            Waiting::response(
                context,
                Events {
                    api,
                    id,
                    is_opencode,
                },
                keep_alive,
                response,
            )
        }
    }
}

/// Creates the requests for the router and for workers.
async fn prepare(
    context: &RequestContext,
    config: &Config,
    route: Route,
    mut parts: Parts,
    body: Upload<Buffer>,
) -> Result<(covey::Request, Outgoing), Fault> {
    let rules = Rules {
        endpoint: Endpoint::of(parts.uri.path()),
        key: context.in_flight.key().cloned(),
        has_several_keys: config.keys.len() > 1,
        removes_transfers: !config.allows_transfer_fields,
        has_prefill_workers: context.frontend.router.roster().has_transfers(),
    };
    let has_id = parts.headers.contains_key(headers::REQUEST_ID);
    rules.edit_headers(&mut parts.headers);
    let (upgrade, mut path) = (websocket::upgrade(&mut parts), path_and_query(&parts));
    let head = Head {
        method: &parts.method,
        path: parts.uri.path(),
        headers: &parts.headers,
        session_header: config.session_header.as_ref(),
    };
    let _rendering = upgrade.is_none().then(|| context.record.spans.render());
    let (request, body) = match body {
        // A handshake has no body. One that is sent anyway would evade the rules.
        _ if upgrade.is_some() => {
            let model = websocket::resolve_model(&mut path, &config.aliases);
            (
                request::of_websocket(context, &rules, &head, model)?,
                Upload::Whole(Bytes::new()),
            )
        }
        Upload::Whole(buffer) => {
            let prepared = request::prepare(context, &rules, &head, buffer).await?;
            (prepared.request, Upload::Whole(prepared.body))
        }
        Upload::Streamed(body) => (
            request::of_start(context, &rules, &head, &body.start())?,
            Upload::Streamed(body),
        ),
    };
    let mut headers = upstream_headers(config, &parts.headers, route);
    // A tenant must not be able to hide its usage by asking for a compressed response.
    if rules
        .key
        .as_ref()
        .is_some_and(|key| key.limits.tokens_per_minute.is_some())
    {
        headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    }
    // The rules can have removed the client's ID, which must not return.
    if !has_id {
        headers.insert(
            headers::REQUEST_ID,
            headers::value(context.record.id.as_str()),
        );
    }
    let outgoing = Outgoing {
        headers,
        has_clients_key: forwards_key(config),
        is_administrative: request.work == Work::Administration,
        method: parts.method,
        path,
        body,
        upgrade,
        isolation: rules.salt().is_some().then_some(rules),
    };
    Ok((request, outgoing))
}

async fn receive(
    context: &RequestContext,
    config: &Config,
    body: Incoming,
) -> Result<Upload<Buffer>, Fault> {
    let receiving = context.record.spans.receive();
    let (budgets, client) = (&context.frontend.budgets, context.in_flight.client.id);
    let body = upload::receive(budgets, client, config.limits.body_size, body).await;
    let body = body.map_err(|(fault, rest)| {
        if fault != Fault::BodyIncomplete {
            upload::discard(rest, Arc::clone(&context.in_flight));
        }
        fault
    })?;
    if let Upload::Whole(buffer) = &body {
        spans::end_receive(receiving, buffer.bytes.len());
    }
    Ok(body)
}

/// Returns whether a request whose body does not fit into memory reaches a worker of its model.
/// Otherwise, status 429 is better than a wrong model, or a 404 after which no client retries.
fn is_routable_unread(
    request: &covey::Request,
    config: &Config,
    router: &covey_router::Router,
) -> bool {
    match &request.model {
        Some(name) => !config.aliases.contains_key(name),
        None => router.roster().models().pools().len() <= 1,
    }
}

fn path_and_query(parts: &Parts) -> String {
    let path = routes::without_slash(parts.uri.path());
    parts
        .uri
        .query()
        .map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"))
}

/// Returns whether workers get the client's key: only if the gateway does not check keys and has none for them.
fn forwards_key(config: &Config) -> bool {
    config.covey.worker_authorization.is_none() && config.keys.is_empty()
}

/// Returns the headers for a worker.
pub(crate) fn upstream_headers(config: &Config, client: &HeaderMap, route: Route) -> HeaderMap {
    let authorization = if forwards_key(config) {
        Authorization::Client
    } else {
        Authorization::Gateway(config.covey.worker_authorization.as_ref())
    };
    headers::upstream(
        client,
        authorization,
        route.api().is_some() || matches!(route, Route::Command(_)),
    )
}

/// Sends the request to a worker, and to others as long as the router allows it. Returns the last response.
async fn send(context: RequestContext, mut dispatch: Dispatch, outgoing: Outgoing) -> Response {
    // The client gets the result of the last worker that has had the request, if no other one is left.
    let mut last = None;
    let mut response = loop {
        let (Exchanged { result, failure }, decision) =
            match attempt(&context, &mut dispatch, &outgoing).await {
                Ok(attempted) => attempted,
                Err(NotSent::Revoked(fault)) => break context.record.refuse(fault),
                Err(NotSent::Rejected(rejection)) => {
                    break last.unwrap_or_else(|| context.reject(&rejection, &dispatch));
                }
            };
        let is_retried =
            failure.is_some_and(|failure| outgoing.can_repeat() && dispatch.retry_ended(failure));
        let has_result = !matches!(
            failure,
            Some(Failure::Unreachable | Failure::Transfer { .. })
        );
        if has_result || (last.is_none() && !is_retried) {
            let response = last.insert(result.unwrap_or_else(Fault::response));
            if context.frontend.config.load().exposes_decisions {
                label(response, &decision);
            }
        }
        if let Some(response) = last.take_if(|_| !is_retried) {
            break response;
        }
    };
    if dispatch.forbids_client_retry() {
        let headers = response.headers_mut();
        headers.insert(headers::SHOULD_RETRY, HeaderValue::from_static("false"));
    }
    response
}

/// The reason why an attempt has reached no worker.
enum NotSent {
    Rejected(Rejection),
    /// A reload has taken away the client's access since the request arrived.
    Revoked(Fault),
}

/// Waits for a worker. The wait can take minutes, so the client's access is checked again after every reload.
async fn authorized_lease(
    context: &RequestContext,
    dispatch: &mut Dispatch,
) -> Result<Lease, NotSent> {
    loop {
        // Subscribing before the check ensures that no reload is missed.
        let keys_replaced = context.frontend.keys.replaced();
        request::check_access_again(context, dispatch.request()).map_err(NotSent::Revoked)?;

        // The request's place in the queue belongs to `dispatch`, so it survives the interruption.
        tokio::select! {
            biased;
            () = keys_replaced => {}
            lease = dispatch.lease() => return lease.map_err(NotSent::Rejected),
        }
    }
}

/// Sends the request to the next worker.
async fn attempt(
    context: &RequestContext,
    dispatch: &mut Dispatch,
    outgoing: &Outgoing,
) -> Result<(Exchanged, Decision), NotSent> {
    let ended = |fault| Exchanged {
        result: Err(fault),
        failure: None,
    };
    let span = context.record.spans.route();
    let mut lease = authorized_lease(context, dispatch)
        .instrument(span.clone())
        .await?;
    let mut decision = Decision::clone(lease.decision());
    spans::record_decision(&span, &decision);
    drop(span);
    if let Some(rules) = &outgoing.isolation {
        // At the arrival of the request, this worker may have been unknown.
        let Some(engine) = engine_of(lease.worker()).await else {
            let (result, failure) = (Err(Fault::NoWorker), Some(Failure::Unreachable));
            return Ok((Exchanged { result, failure }, decision));
        };
        if rules.ignores_salt(|| Some(engine)) {
            context.record.rejected(Fault::NotIsolated);
            return Ok((ended(Fault::NotIsolated), decision));
        }
    }
    let mut prefilled = match prefill::start(context, dispatch, outgoing, &mut lease).await {
        Ok(prefilled) => prefilled,
        Err(Stopped::Rejected(rejection)) => return Err(NotSent::Rejected(rejection)),
        Err(Stopped::Broken) => return Ok((ended(Fault::Broken), decision)),
    };
    if let Some(Prefilled {
        decision: prefill, ..
    }) = &prefilled
    {
        // The cache of the prefill worker is the one that counts.
        (decision.outcome, decision.chosen.predicted_tokens) =
            (prefill.outcome, prefill.chosen.predicted_tokens);
    }
    if decision.role == covey::Role::Decode
        && dispatch
            .first_token_timeout()
            .is_some_and(|left| left.is_zero())
    {
        // The prefill worker has used up the time. The decode worker is not at fault.
        context.record.rejected(Fault::FirstTokenTimeout);
        return Ok((ended(Fault::FirstTokenTimeout), decision));
    }
    let observer = Observer::new(context, lease);
    let exchanged = exchange(
        &context.frontend.upstream,
        dispatch,
        outgoing,
        prefilled.as_mut(),
        observer,
    )
    .await;
    Ok((exchanged, decision))
}

/// Waits until a worker has described itself. One with models in its settings gets requests before that.
async fn engine_of(worker: &Worker) -> Option<&'static EngineKind> {
    let start = Instant::now();
    loop {
        let engine = worker.reported_description().map(|it| it.engine);
        if engine.is_some() || worker.health().is_down() || start.elapsed() >= DESCRIPTION_TIMEOUT {
            return engine;
        }
        sleep(DESCRIPTION_POLL).await;
    }
}

fn label(response: &mut Response, decision: &Decision) {
    let headers = response.headers_mut();
    headers.insert(
        headers::WORKER,
        headers::value(&decision.chosen.worker.to_string()),
    );
    headers.insert(headers::OUTCOME, headers::value(decision.outcome.name()));
    headers.insert(headers::PREDICTED, decision.chosen.predicted_tokens.into());
    headers.insert(headers::LOOKUP_US, decision.lookup_us.into());
    headers.insert(headers::REASON, headers::value(decision.reason.name()));
}
