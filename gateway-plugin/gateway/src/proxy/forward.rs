//! The proxy's request pipeline: authenticate, admit, receive the body, route, and retry.
//!
//! The router makes the decisions. Its [`Dispatch`] queues the request, hands out a [`Lease`] on a worker for each
//! attempt, and says whether a failed attempt may be retried. Bodies are forwarded byte for byte, except for model
//! aliases, the security [`Rules`], and the fields needed for prefill/decode disaggregation.
//!
//! Each attempt also applies the tenant's cache [`Isolation`], which depends on the worker's engine.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::http::header::{ACCEPT_ENCODING, USER_AGENT};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, Request, StatusCode, Version};
use bytes::Bytes;
use covey::{Dispatch, End, Failure, LimitReached, Work};
use covey_router::Decision;
use hyper::body::Incoming;
use tokio::time::timeout;
use tracing::debug;

use super::alias;
use super::attempt::{NotSent, hedged_attempt};
use super::body::{ClientBody, Response, Waiting};
use super::context::RequestContext;
use super::events::StreamErrorEncoder;
use super::exchange::AttemptOutcome;
use super::frontend::Frontend;
use super::isolation::{Isolation, Protection};
use super::keep_alive::KeepAlive;
use super::model_scanner::scan_for_model;
use super::outgoing::Outgoing;
use super::request::{self, Head};
use super::rules::Rules;
use super::worker_body::WorkerBody;
use super::{commands, cors, models, websocket};
use crate::config::Config;
use crate::http::connections::ConnectionPermit;
use crate::http::fault::{self, Fault, error, text};
use crate::http::headers::{self, Authorization};
use crate::http::keys::{Identity, Key, presented_key};
use crate::http::routes::{self, Endpoint, Route};
use crate::http::upload::{self, Buffer, Upload};
use crate::lifecycle::{Lifecycle, Readiness};
use crate::telemetry::arrival::Arrival;
use crate::telemetry::record::RequestRecord;
use crate::telemetry::spans;

/// Up to this queue timeout, a queued stream gets no early head. Its rejection is then a real 429, which SDKs retry.
/// Load balancers and clients commonly tolerate a minute of silence.
const SILENT_QUEUE_TIMEOUT_MAX: Duration = Duration::from_mins(1);

/// Handles a client request. CORS preflights and health probes are served here, without authentication.
pub(crate) async fn handle(
    frontend: &Arc<Frontend>,
    connection: &ConnectionPermit,
    mut request: Request<Incoming>,
) -> Response {
    let config = frontend.config.load_full();
    let origin = cors::take_origin(request.headers_mut(), &config.cors_origins);
    let preflight = origin.as_ref().and_then(|_| cors::preflight(&request));

    let mut response = match preflight {
        Some(response) => response,
        None => match routes::resolve(request.uri().path(), &config.allowed_paths) {
            Route::Healthz => text(StatusCode::OK, "ok\n".to_owned()),
            Route::Readyz => readyz(&frontend.lifecycle),
            route @ (Route::Forward(_) | Route::Models | Route::Command(_) | Route::Rejected) => {
                forward(frontend, connection, route, request).await
            }
        },
    };

    if let Some(origin) = origin {
        cors::allow(&mut response, origin);
    }
    response
}

/// Discards the body of a request that was not admitted, and so counts against no limit. Draining is safe on HTTP/1.1,
/// which has one request at a time. On HTTP/2, dropping the body resets the stream instead.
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
        "The gateway does not forward {method:.20} {path:.200}. Operators can allow it with the `allow_paths` setting."
    );
    error(
        StatusCode::NOT_FOUND,
        &message,
        "invalid_request_error",
        "unknown_url",
    )
}

/// Authenticates, admits and serves a request, then adds the request ID and rate limit headers to the response.
async fn forward(
    frontend: &Arc<Frontend>,
    connection: &ConnectionPermit,
    route: Route,
    mut request: Request<Incoming>,
) -> Response {
    frontend.lifecycle.gate.decided().await;
    let authentication = frontend.keys.find(request.headers());
    let key = authentication.as_ref().ok().and_then(Option::as_ref);
    let identity = match authentication {
        Ok(_) => frontend.identify(key, request.headers()),
        Err(_) => Identity::ANONYMOUS,
    };
    let arrival = Arrival {
        method: request.method(),
        path: request.uri().path(),
        route,
        headers: request.headers(),
        peer: connection.peer,
        failed_authentication: authentication.is_err(),
    };
    let record = RequestRecord::start(&frontend.telemetry, &arrival, identity);

    let admitted = if route == Route::Rejected {
        Err(rejected(request.method(), request.uri().path()))
    } else if let Err(fault) = authentication {
        Err(record.refuse(fault))
    } else {
        admit(frontend, connection, &record, key).map_err(|response| *response)
    };
    let mut response = match admitted {
        Ok(context) => serve(&context, route, request).await,
        Err(response) => {
            if route.api().is_some() && record.is_rate_limited() {
                Box::pin(record_model(frontend, &record, &mut request)).await;
            }
            discard_unadmitted(request);
            response
        }
    };

    response
        .headers_mut()
        .insert(headers::REQUEST_ID, headers::value(record.id.as_str()));
    record.adapt_to_api(&mut response);
    if let Some(key) = key {
        key.add_headers(&frontend.router, response.headers_mut());
    }

    // A stream that is still waiting for a worker records its status later, once the outcome is known.
    if !matches!(response.body(), ClientBody::Waiting(_)) {
        record.responded(response.status().as_u16());
    }
    response
}

/// Records the model of a request that a rate limit has rejected before its body was read.
async fn record_model(
    frontend: &Frontend,
    record: &RequestRecord,
    request: &mut Request<Incoming>,
) {
    let Some(name) = scan_for_model(request).await else {
        return;
    };

    let target = alias::target(&name, &frontend.config.load().aliases);
    if target.is_some() {
        record.on_alias(&name);
    }
    record.on_model(&frontend.router, &target.unwrap_or(name));
}

/// Checks the tenant's rate limits and the gateway's request limit. The error is the response for the client.
fn admit(
    frontend: &Arc<Frontend>,
    connection: &ConnectionPermit,
    record: &Arc<RequestRecord>,
    key: Option<&Key>,
) -> Result<RequestContext, Box<Response>> {
    let tenant = record.identity.tenant;
    let guard = key
        .map(|key| key.enter(&frontend.router, tenant))
        .transpose()
        .map_err(|limit| limit_reached(record, limit))?;

    // A valid request protects its connection from being evicted at the connection limit.
    connection.protect(tenant.id);
    RequestContext::enter(frontend, record, guard).map_err(|fault| Box::new(record.refuse(fault)))
}

fn limit_reached(record: &RequestRecord, limit: LimitReached) -> Response {
    record.rejected(Fault::KeyLimit);
    fault::limit_reached(limit)
}

/// Serves an admitted request: responds with the model list, or receives the body and routes the request.
async fn serve(context: &RequestContext, route: Route, request: Request<Incoming>) -> Response {
    let frontend = &context.frontend;
    let config = frontend.config.load_full();
    let (parts, body) = request.into_parts();

    if route == Route::Models && parts.method == Method::GET {
        let model_id = routes::model_id(parts.uri.path());
        let key = context.in_flight.key();
        if let Some(response) = models::respond(frontend, key, model_id.as_deref()) {
            return response;
        }
    }

    let body = match receive(context, &config, body).await {
        Ok(body) => body,
        Err(fault) => return context.record.refuse(fault),
    };
    let streamed_body = match &body {
        Upload::Whole(_) => None,
        Upload::Streamed(body) => Some(body.clone()),
    };
    let response = route_request(context, &config, route, parts, body).await;

    // If no worker consumed a streamed body, drain it, so that the client can finish sending and read the response.
    if let Some(body) = streamed_body
        && !body.is_taken()
    {
        upload::discard(WorkerBody::Streamed(body), Arc::clone(&context.in_flight));
    }
    response
}

/// Routes a request whose body has been buffered, or is being streamed because the memory budget is exhausted.
///
/// If a streaming response takes longer than the keep-alive interval to start, returns a [`Waiting`] response that
/// sends keep-alives in the meantime.
async fn route_request(
    context: &RequestContext,
    config: &Config,
    route: Route,
    parts: Parts,
    body: Upload<Buffer>,
) -> Response {
    let frontend = &context.frontend;
    let router = &frontend.router;

    if let Route::Command(command) = route {
        // Commands affect all tenants, so they need an explicit permission.
        if let Some(key) = context.in_flight.key()
            && !key.allows_commands
        {
            return context.record.refuse(Fault::CommandForbidden);
        }
        let body = match body {
            Upload::Whole(buffer) => buffer.freeze(),
            Upload::Streamed(body) => body.prefix(),
        };
        let headers = upstream_headers(config, &parts.headers, route);
        let path = path_and_query(&parts);
        return commands::broadcast(frontend, command, parts.method, path, headers, body).await;
    }

    let (request, outgoing) = match prepare(context, config, route, parts, body).await {
        Ok(prepared) => prepared,
        Err(fault) => return context.record.refuse(fault),
    };
    context.record.on_parsed(router, &request);
    if matches!(outgoing.body, Upload::Streamed(_))
        && !can_route_streamed_body(&request, config, router)
    {
        return context.record.refuse(Fault::Overloaded);
    }
    debug!(
        hashing_us = request.prompt.hashing_us,
        tokens = request.prompt.tokens(),
        "request received"
    );

    // The prompt length is now known, so it can be charged to the tenant's token rate limit.
    let permit = match &context.in_flight.key {
        None => None,
        Some(key) => match key.reserve(&request) {
            Ok(permit) => permit,
            Err(limit) => return limit_reached(&context.record, limit),
        },
    };

    if let Err(fault) = context.make_room(&request) {
        return context.record.refuse(fault);
    }

    // Only an event stream can start early, because only it can still report an error after its headers.
    let interval = config.limits.keep_alive_interval;
    let can_start_early =
        request.is_stream && request.work == Work::Generation && !interval.is_zero();
    let api = match request.api {
        Some(api) if can_start_early => api,
        _ => {
            let dispatch = router
                .dispatch(request)
                .with_id(context.record.id.as_str())
                .with_permit(permit);
            // Without the box, streams would carry space for this future in addition to their own boxed copy.
            return Box::pin(send_with_retries(context.clone(), dispatch, outgoing)).await;
        }
    };

    let keep_alive = KeepAlive::for_request(Some(api), &outgoing.headers);
    let user_agent = outgoing.headers.get(USER_AGENT);
    let is_opencode = user_agent.is_some_and(|agent| agent.as_bytes().starts_with(b"opencode"));

    let dispatch = router
        .dispatch(request)
        .with_id(context.record.id.as_str())
        .with_permit(permit);
    let mut pending = Box::pin(send_with_retries(context.clone(), dispatch, outgoing));
    let queues_silently = config.limits.queue_timeout <= SILENT_QUEUE_TIMEOUT_MAX;
    loop {
        match timeout(interval, &mut pending).await {
            Ok(response) => return response,
            Err(_) if queues_silently && context.in_flight.is_queued.load(Ordering::Relaxed) => {}
            Err(_) if context.in_flight.is_stuck() => {}
            Err(_) => break,
        }
    }

    let errors = StreamErrorEncoder {
        api,
        id: context.record.id.clone(),
        is_opencode,
    };
    Waiting::response(context, errors, keep_alive, pending)
}

/// Sanitizes and parses a request. Returns the router's view of it, and the HTTP request to send to workers.
async fn prepare(
    context: &RequestContext,
    config: &Config,
    route: Route,
    mut parts: Parts,
    body: Upload<Buffer>,
) -> Result<(covey::Request, Outgoing), Fault> {
    let rules = Rules {
        endpoint: Endpoint::from_path(parts.uri.path()),
        key: context.in_flight.key().cloned(),
        isolation: isolation(context, config, &parts),
        is_multi_tenant: config.keys.len() > 1,
        removes_transfers: !config.allows_transfer_fields,
        has_prefill_workers: context.frontend.router.fleet_snapshot().has_transfers(),
    };
    let unchecked_key = match rules.key {
        Some(_) => None,
        None => presented_key(&parts.headers).map(Box::from),
    };
    let client_sent_id = parts.headers.contains_key(headers::REQUEST_ID);
    rules.edit_headers(&mut parts.headers);

    let upgrade = websocket::upgrade(&mut parts);
    let mut path = path_and_query(&parts);
    let head = Head {
        method: &parts.method,
        path: parts.uri.path(),
        headers: &parts.headers,
        session_header: config.session_header.as_ref(),
    };
    let _render_span = upgrade.is_none().then(|| context.record.spans.render());
    let mut planned = None;
    let mut usage_edit = None;
    let (request, body) = match body {
        // Drop any body sent with a WebSocket handshake, because it would bypass the rules.
        _ if upgrade.is_some() => {
            let model = websocket::resolve_model(&mut path, &config.aliases);
            let request = request::for_websocket(context, &rules, &head, model)?;
            (request, Upload::Whole(Bytes::new()))
        }
        Upload::Whole(buffer) => {
            let prepared = request::prepare(context, &rules, &head, buffer).await?;
            planned = prepared.isolation;
            usage_edit = prepared.usage_edit;
            (prepared.request, Upload::Whole(prepared.body))
        }
        Upload::Streamed(body) => {
            let request = request::from_prefix(context, &rules, &head, &body.prefix())?;
            (request, Upload::Streamed(body))
        }
    };

    let mut headers = upstream_headers(config, &parts.headers, route);
    // A tenant must not be able to hide its usage by asking for a compressed response.
    if let Some(key) = &rules.key
        && key.limits.tokens_per_minute.is_some()
    {
        headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    }
    // Only add a generated ID. Adding the client's ID could restore a header that the rules removed.
    if !client_sent_id {
        headers.insert(
            headers::REQUEST_ID,
            headers::value(context.record.id.as_str()),
        );
    }

    let outgoing = Outgoing {
        headers,
        forwards_client_key: forwards_key(config),
        unchecked_key,
        is_administrative: request.work == Work::Administration,
        method: parts.method,
        path,
        body,
        upgrade,
        isolation: planned.or(rules.isolation).map(Box::new),
        usage_edit: usage_edit.map(Box::new),
        protection: Protection::default(),
    };
    Ok((request, outgoing))
}

/// Returns the request's cache isolation, or `None` if it shares the cache.
fn isolation(context: &RequestContext, config: &Config, parts: &Parts) -> Option<Isolation> {
    let key = context.in_flight.key()?;

    // Use the name in the header, because gateways can disagree on the names that share the account `other`.
    let header = config
        .tenant_header
        .as_ref()
        .filter(|_| key.is_trusted_proxy);
    let tenant_name = header.map(|header| {
        let claimed = parts.headers.get_all(header).iter().next_back();
        claimed.map_or(&[][..], HeaderValue::as_bytes)
    });
    Isolation::new(key, tenant_name, parts.uri.path())
}

/// Receives the request body. If it is rejected while the client is still sending, drains the rest in the background.
async fn receive(
    context: &RequestContext,
    config: &Config,
    body: Incoming,
) -> Result<Upload<Buffer>, Fault> {
    let span = context.record.spans.receive();
    let budgets = &context.frontend.budgets;
    let tenant_id = context.in_flight.tenant.share_id();

    let body = upload::receive(budgets, tenant_id, config.limits.body_size, body).await;
    let body = body.map_err(|(fault, rest)| {
        if fault != Fault::BodyIncomplete {
            upload::discard(rest, Arc::clone(&context.in_flight));
        }
        fault
    })?;

    if let Upload::Whole(buffer) = &body {
        spans::end_receive(span, buffer.bytes.len());
    }
    Ok(body)
}

/// Returns whether a streamed body is certain to reach the right model. Its alias cannot be rewritten, and its model
/// may lie beyond the part received so far. A 429 is then better than the wrong model, or a 404 that no client retries.
fn can_route_streamed_body(
    request: &covey::Request,
    config: &Config,
    router: &covey_router::Router,
) -> bool {
    match &request.model {
        Some(name) => !config.aliases.contains_key(name),
        None => router.fleet_snapshot().models().pools().len() <= 1,
    }
}

fn path_and_query(parts: &Parts) -> String {
    let path = routes::without_slash(parts.uri.path());
    parts
        .uri
        .query()
        .map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"))
}

/// Returns whether the client's API key is passed through, which requires that the gateway has no keys configured for
/// either tenants or workers.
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
    let parses_response = route.api().is_some() || matches!(route, Route::Command(_));
    let mut forwarded = headers::upstream(client, authorization, parses_response);

    // Tenant names can identify users, and a client without a trusted key can forge them.
    if let Some(name) = &config.tenant_header {
        forwarded.remove(name);
    }
    forwarded
}

/// The retry loop: tries one worker after another, for as long as the router allows, and returns the final response.
async fn send_with_retries(
    context: RequestContext,
    mut dispatch: Dispatch,
    outgoing: Outgoing,
) -> Response {
    // If no worker is left to retry on, the client gets the most recent meaningful error.
    let mut last_response = None;
    let mut response = loop {
        let (AttemptOutcome { result, failed, .. }, decision) =
            match hedged_attempt(&context, &mut dispatch, &outgoing).await {
                Ok(attempted) => attempted,
                Err(NotSent::Revoked(fault)) => break context.record.refuse(fault),
                Err(NotSent::Rejected(rejection)) => {
                    break last_response.unwrap_or_else(|| context.reject(&rejection, &dispatch));
                }
            };

        let failure = failed.as_ref().map(|failed| failed.failure);
        let is_cross_check = dispatch.is_cross_checking();
        let will_retry = match failed {
            Some(failed) if outgoing.is_replayable() => {
                dispatch.retry(*failed.lease, failed.failure)
            }
            Some(failed) => {
                failed.lease.finish(End::Failed(failed.failure));
                false
            }
            None => false,
        };
        let is_served = failure.is_none() && result.is_ok();

        // A connection or KV transfer failure says less than an earlier worker's response, so it is a last resort.
        let is_informative_error = !matches!(
            failure,
            Some(Failure::Unreachable | Failure::Transfer { .. })
        );
        let replaces_response = if is_cross_check {
            is_served
        } else {
            is_informative_error
        };
        if replaces_response || (last_response.is_none() && !will_retry) {
            let response = last_response.insert(result.unwrap_or_else(Fault::response));
            if context.frontend.config.load().exposes_decisions {
                add_decision_headers(response, &decision);
            }
        }

        if !will_retry && let Some(response) = last_response.take() {
            break response;
        }
    };

    context.log_if_suspect(&dispatch);
    if dispatch.forbids_client_retry() {
        let headers = response.headers_mut();
        headers.insert(headers::SHOULD_RETRY, HeaderValue::from_static("false"));
    }
    response
}

/// Describes the routing decision in `x-covey-*` response headers.
fn add_decision_headers(response: &mut Response, decision: &Decision) {
    let headers = response.headers_mut();
    headers.insert(
        headers::WORKER,
        headers::value(&decision.chosen.worker.to_string()),
    );
    headers.insert(headers::OUTCOME, headers::value(decision.outcome.name()));
    headers.insert(headers::PREDICTED, decision.chosen.predicted_tokens.into());
    headers.insert(
        headers::LOOKUP_US,
        covey_router::micros(decision.lookup_time).into(),
    );
    headers.insert(headers::REASON, headers::value(decision.reason.name()));
    if let Some(zone) = &decision.zone {
        headers.insert(headers::ZONE, headers::value(zone.as_str()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn future_bytes<A, B, C, F: Future>(_function: impl Fn(A, B, C) -> F) -> usize {
        size_of::<F>()
    }

    /// hyper gives each connection several buffers of 8 KiB or more, whose pages mostly stay untouched. If a buffer
    /// reuses the memory of a finished future instead, all of its pages are resident for the whole stream.
    #[test]
    fn request_futures_do_not_share_a_size_class_with_connection_buffers() {
        /// mimalloc's largest size class below 8 KiB.
        const BYTES_MAX: usize = 7 << 10;

        for bytes in [future_bytes(handle), future_bytes(send_with_retries)] {
            assert!(
                bytes <= BYTES_MAX,
                "a future takes {bytes} bytes: box its largest part"
            );
        }
    }
}
