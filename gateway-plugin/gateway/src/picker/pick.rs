//! Selects the workers for a request that Envoy will forward.
//!
//! The router's [`Dispatch`] queues the request and hands out a [`Lease`] on a worker, which counts as load on that
//! worker until it ends. With disaggregated serving, the request also gets leases on a prefill worker and an encode
//! worker. llm-d's sidecar, which runs next to the decode worker, calls those first.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::http::{HeaderMap, HeaderName, Method, Response, StatusCode};
use bytes::Bytes;
use covey::{Dispatch, End, Failure, Lease, Request};
use covey_router::Router;
use covey_router::workers::Worker;
use tokio::time::Instant;
use tracing::Instrument as _;

use super::endpoints::{self, Subset};
use super::received::Received;
use super::replies::Selected;
use crate::config::endpoint;
use crate::http::fault::Fault;
use crate::http::routes::{self, Endpoint, Route};
use crate::http::upload::Buffer;
use crate::proxy::context::RequestContext;
use crate::proxy::forward::{rejected, upstream_headers};
use crate::proxy::frontend::Frontend;
use crate::proxy::observer::Observer;
use crate::proxy::request::{self, Head, Prepared};
use crate::proxy::rules::{Rules, transfer_headers};
use crate::proxy::{commands, models, websocket};
use crate::telemetry::record::RequestRecord;
use crate::telemetry::spans;

/// The header with which conformance tests restrict the allowed endpoints.
const TEST_SUBSET: &str = "test-epp-endpoint-selection";
/// Multimodal content types, which need an encode worker.
const MEDIA: [&str; 4] = [
    "\"image_url\"",
    "\"video_url\"",
    "\"audio_url\"",
    "\"input_audio\"",
];

/// A request with a selected worker.
pub(super) struct Picked {
    pub(super) observer: Observer,
    /// Time by which the first token must arrive.
    pub(super) deadline: Option<Instant>,
    pub(super) dispatch: Dispatch,
    /// Leases on the prefill and encode workers, held until the response starts.
    sidecar_leases: [Option<Lease>; 2],
}

/// The part of the request body received so far, in the form in which Envoy should forward it.
pub(super) struct Forwarded {
    pub(super) chunks: Vec<Bytes>,
    pub(super) is_edited: bool,
}

/// Parses a request and waits for a worker. Returns the state for tracking the response, the selection to send to
/// Envoy, and the body. `keeps_body` means that Envoy expects the body back, even if it is unchanged.
///
/// # Errors
/// The response for the client, if the picker rejects the request or serves it locally.
pub(super) async fn pick(
    frontend: &Arc<Frontend>,
    record: &Arc<RequestRecord>,
    mut received: Received,
    keeps_body: bool,
) -> Result<(Picked, Selected, Forwarded), Box<Response<String>>> {
    let config = frontend.config.load_full();
    let router = &frontend.router;
    let route = routes::resolve(&received.path, &config.allowed_paths);
    let context = RequestContext::enter(frontend, record, None);
    let context = context.map_err(|fault| record.refuse(fault))?;
    if let Some(response) = local_response(frontend, route, &received).await {
        return Err(Box::new(response));
    }

    let parsed = parse_request(&context, &mut received).await;
    let (mut request, mut body) = parsed.map_err(|fault| context.record.refuse(fault))?;
    if websocket::is_handshake(&received.method, &received.headers) {
        let query_model = websocket::resolve_model(&mut received.target, &config.aliases);
        request.model = query_model.or(request.model.take());
    }
    let subset = allowed_subset(&received, config.conformance_testing);
    request.subset = Some(endpoints::usable(subset));
    record.on_parsed(router, &request);
    context
        .make_room(&request)
        .map_err(|fault| record.refuse(fault))?;

    let mut dispatch = router.dispatch(request).with_id(record.id.as_str());
    let needs_encoder = dispatch.has_encoders() && body.chunks.iter().any(|chunk| has_media(chunk));
    if !keeps_body && !body.is_edited {
        // Envoy has a copy of the body, so free this one before queueing.
        body.chunks.clear();
    }

    let span = context.record.spans.route();
    let lease = poll_fn(|cx| record.poll_lease(&mut dispatch, cx))
        .instrument(span.clone())
        .await;
    let mut lease = lease.map_err(|rejection| context.reject(&rejection, &dispatch))?;
    spans::record_decision(&span, lease.decision());
    let prefill = dispatch.prefill(&mut lease).ok().flatten();
    let encode = if needs_encoder {
        dispatch.encode()
    } else {
        None
    };

    let mut removed_headers: Vec<HeaderName> = config.tenant_header.iter().cloned().collect();
    if !config.allows_transfer_fields {
        removed_headers.extend(transfer_headers(&received.headers).map(HeaderName::from_static));
    }
    let fallbacks = if dispatch.is_bound() {
        Vec::new()
    } else {
        fallbacks(router, &lease, prefill.as_ref())
    };
    let selected = Selected {
        endpoints: endpoint_list(&lease, &fallbacks, config.endpoints_max),
        rank: lease.worker().spec().rank(),
        prefiller: prefill.as_ref().and_then(worker_address),
        encoder: encode.as_ref().and_then(worker_address),
        removed_headers,
    };

    let observer = Observer::new(&context, lease);
    let sidecar_leases = [prefill, encode];
    for lease in sidecar_leases.iter().flatten() {
        record.start_attempt(lease);
    }
    let deadline = dispatch
        .first_token_timeout()
        .and_then(|timeout| Instant::now().checked_add(timeout));
    let picked = Picked {
        observer,
        deadline,
        dispatch,
        sidecar_leases,
    };
    Ok((picked, selected, body))
}

/// Returns the endpoints that Envoy's metadata allows, falling back to the test header in conformance tests.
fn allowed_subset(received: &Received, is_conformance_test: bool) -> Option<Subset> {
    let subset = Subset::from_metadata(received.metadata.as_ref());
    if subset.is_some() || !is_conformance_test {
        return subset;
    }

    let header = received.headers.get(TEST_SUBSET)?.to_str().ok()?;
    Some(Subset::parse([header]))
}

fn worker_address(lease: &Lease) -> Option<String> {
    endpoint(&lease.worker().spec().url).map(|address| address.to_string())
}

/// Sanitizes and parses the request body. Returns the request for the router and the body to forward.
async fn parse_request(
    context: &RequestContext,
    received: &mut Received,
) -> Result<(Request, Forwarded), Fault> {
    let frontend = &context.frontend;
    let config = frontend.config.load_full();
    let rules = Rules {
        endpoint: Endpoint::from_path(&received.path),
        key: None,
        isolation: None,
        is_multi_tenant: false,
        removes_transfers: !config.allows_transfer_fields,
        // Prefill workers make the body mandatory, which cannot be enforced if Envoy does not send it.
        has_prefill_workers: frontend.router.fleet_snapshot().has_transfers()
            && received.buffer.is_some(),
    };
    let complete_body = if received.overflow.is_none() {
        received.buffer.take()
    } else {
        None
    };
    let head = Head {
        method: &received.method,
        path: &received.path,
        headers: &received.headers,
        session_header: config.session_header.as_ref(),
    };

    let Some(buffer) = complete_body else {
        // The body is missing or exceeded the memory budget. Route by its first bytes, and leave it unchanged.
        let request = request::from_prefix(context, &rules, &head, received.prefix())?;
        let buffered = received.buffer.take().map(Buffer::freeze);
        let forwarded = Forwarded {
            chunks: buffered
                .into_iter()
                .chain(received.overflow.take())
                .collect(),
            is_edited: false,
        };
        return Ok((request, forwarded));
    };

    let Prepared {
        request,
        body,
        original_len,
        ..
    } = request::prepare(context, &rules, &head, buffer).await?;

    // Envoy may already have sent Content-Length. The picker only removes fields, so pad with spaces to keep the
    // length.
    let padding = original_len.map(|len| vec![b' '; len.saturating_sub(body.len())].into());
    let forwarded = Forwarded {
        chunks: [body].into_iter().chain(padding).collect(),
        is_edited: original_len.is_some(),
    };
    Ok((request, forwarded))
}

impl Picked {
    /// Records the response headers and ends the sidecar leases. `served` is the endpoint that responded, if Envoy
    /// reports it.
    pub(super) fn responded(
        &mut self,
        served: Option<SocketAddr>,
        status: StatusCode,
        headers: &HeaderMap,
    ) {
        // If Envoy failed over to another endpoint, move the request's load to that worker.
        if served.is_some() && served != endpoint(&self.observer.worker().spec().url) {
            let fleet = self.observer.router().fleet_snapshot();
            let worker = fleet
                .workers()
                .find(|worker| endpoint(&worker.spec().url) == served);
            match worker.and_then(|worker| self.dispatch.redirected(worker.id())) {
                Some(lease) => self.observer.failed_over(lease),
                None => {
                    self.observer.failed_over_to_unknown(status);
                    self.sidecar_leases = [None, None];
                }
            }
        }
        self.observer.on_headers(status, headers);

        for mut lease in std::mem::take(&mut self.sidecar_leases)
            .into_iter()
            .flatten()
        {
            if status.is_success() {
                lease.responded(status.as_u16());
                lease.first_token();
                lease.finish(End::Completed);
            } else if status.is_server_error() {
                // The sidecar relays the errors of these workers, and the response does not show which worker failed.
                lease.finish(End::Failed(Failure::Status(status.as_u16())));
            }
        }
    }
}

/// Handles the requests that Envoy must not send to a single worker: the model list, broadcast commands and disallowed
/// paths. Returns `None` for all others.
async fn local_response(
    frontend: &Frontend,
    route: Route,
    received: &Received,
) -> Option<Response<String>> {
    match route {
        Route::Models if received.method == Method::GET => {
            let id = routes::model_id(&received.path);
            models::respond(frontend, None, id.as_deref())
        }
        Route::Command(command) => {
            let headers = upstream_headers(&frontend.config.load_full(), &received.headers, route);
            let method = received.method.clone();
            let target = received.target.clone();
            let body = Bytes::copy_from_slice(received.prefix());
            Some(commands::broadcast(frontend, command, method, target, headers, body).await)
        }
        Route::Rejected if !frontend.config.load().conformance_testing => {
            Some(rejected(&received.method, &received.path))
        }
        Route::Models | Route::Healthz | Route::Readyz | Route::Forward(_) | Route::Rejected => {
            None
        }
    }
}

/// Returns the workers that Envoy may try after the selected one, best first, with the local zone before the others.
fn fallbacks(router: &Router, selected: &Lease, prefill: Option<&Lease>) -> Vec<Arc<Worker>> {
    // Envoy sends the same rank header to every endpoint, so data-parallel ranks can neither have nor be fallbacks.
    if selected.worker().spec().rank().is_some() {
        return Vec::new();
    }

    let mut candidates: Vec<_> = selected.decision().runners_up.iter().collect();
    candidates.sort_by_key(|candidate| candidate.score);
    let mut workers: Vec<_> = candidates
        .iter()
        .filter_map(|candidate| router.worker(&candidate.worker))
        .filter(|worker| worker.spec().rank().is_none())
        .collect();

    // Every endpoint also gets the same prefill worker, whose KV blocks must stay within its zone.
    if let Some(prefill_zone) = prefill.and_then(|lease| lease.worker().zone()) {
        workers.retain(|worker| worker.zone().is_none_or(|zone| zone == prefill_zone));
    }

    workers.sort_by_key(|worker| worker.is_remote());
    workers
}

/// Returns a comma-separated list of the selected endpoint and its fallbacks.
fn endpoint_list(selected: &Lease, fallbacks: &[Arc<Worker>], count_max: usize) -> String {
    let workers = std::iter::once(selected.worker()).chain(fallbacks);
    let addresses: Vec<_> = workers
        .filter_map(|worker| endpoint(&worker.spec().url))
        .take(count_max)
        .map(|address| address.to_string())
        .collect();
    addresses.join(",")
}

fn has_media(body: &[u8]) -> bool {
    MEDIA
        .iter()
        .any(|kind| memchr::memmem::find(body, kind.as_bytes()).is_some())
}
