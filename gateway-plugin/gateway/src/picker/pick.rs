//! [`Picked`]: a request of Envoy with the workers that the router has selected for it.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::http::{HeaderMap, Method, Response, StatusCode};
use bytes::Bytes;
use covey::{Client, Dispatch, End, Lease, Request};
use covey_router::Router;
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

/// Header with endpoints that are allowed, for tests of the extension. It applies if the operator enables it and the
/// metadata contain none.
const TEST_SUBSET: &str = "test-epp-endpoint-selection";
/// Types of content for which a request needs an encode worker.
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
    dispatch: Dispatch,
    /// The request at its prefill worker and at its encode worker, until the response starts.
    before: [Option<Lease>; 2],
}

/// The body that Envoy forwards, as far as it has arrived.
pub(super) struct Forwarded {
    pub(super) pieces: Vec<Bytes>,
    pub(super) is_edited: bool,
}

/// Selects the workers of a request. The error is the picker's own response to the client. `keeps_body` states that
/// the body stays in memory, because it has to be sent back.
pub(super) async fn pick(
    frontend: &Arc<Frontend>,
    record: &Arc<RequestRecord>,
    mut received: Received,
    keeps_body: bool,
) -> Result<(Picked, Selected, Forwarded), Box<Response<String>>> {
    let (config, router) = (frontend.config.load_full(), &frontend.router);
    let route = routes::of(&received.path, &config.allowed_paths);
    let context = RequestContext::enter(frontend, record, Client::ANONYMOUS, None);
    let context = context.map_err(|fault| record.refuse(fault))?;
    if let Some(response) = own_response(frontend, route, &received).await {
        return Err(Box::new(response));
    }
    let read = read(&context, &mut received).await;
    let (mut request, mut body) = read.map_err(|fault| context.record.refuse(fault))?;
    if websocket::is_handshake(&received.method, &received.headers) {
        let named = websocket::resolve_model(&mut received.target, &config.aliases);
        request.model = named.or(request.model.take());
    }
    let given = received
        .headers
        .get(TEST_SUBSET)
        .filter(|_| config.conformance_testing)
        .and_then(|value| value.to_str().ok());
    let subset = Subset::of(received.metadata.as_ref())
        .or_else(|| given.map(|given| Subset::parse([given])));
    request.subset = Some(endpoints::usable(subset));
    record.requested(router, &request);
    let mut dispatch = router.dispatch(request);
    let has_media = dispatch.has_encoders() && body.pieces.iter().any(|piece| has_media(piece));
    if !keeps_body && !body.is_edited {
        body.pieces.clear();
    }
    let span = context.record.spans.route();
    let lease = dispatch.lease().instrument(span.clone()).await;
    let mut lease = lease.map_err(|rejection| context.reject(&rejection, &dispatch))?;
    spans::record_decision(&span, lease.decision());
    // llm-d's sidecar at the decode worker sends the request to these workers first.
    let before = [
        dispatch.prefill(&mut lease).ok().flatten(),
        has_media.then(|| dispatch.encode()).flatten(),
    ];
    let address =
        |lease: &Option<Lease>| Some(endpoint(&lease.as_ref()?.worker().spec().url)?.to_string());
    let selected = Selected {
        endpoints: endpoint_list(router, &lease, dispatch.is_bound(), config.endpoints_max),
        rank: lease.worker().spec().rank(),
        prefiller: address(&before[0]),
        encoder: address(&before[1]),
        removed_headers: transfer_headers(&received.headers)
            .filter(|_| !config.allows_transfer_fields)
            .collect(),
    };
    let observer = Observer::new(&context, lease);
    for lease in before.iter().flatten() {
        record.sent(lease.decision());
    }
    let deadline = dispatch
        .first_token_timeout()
        .and_then(|timeout| Instant::now().checked_add(timeout));
    Ok((
        Picked {
            observer,
            deadline,
            dispatch,
            before,
        },
        selected,
        body,
    ))
}

/// Applies the rules to the body, and reads it.
async fn read(
    context: &RequestContext,
    received: &mut Received,
) -> Result<(Request, Forwarded), Fault> {
    let (frontend, config) = (&context.frontend, context.frontend.config.load_full());
    let rules = Rules {
        endpoint: Endpoint::of(&received.path),
        key: None,
        has_several_keys: false,
        removes_transfers: !config.allows_transfer_fields,
        // If Envoy does not send the body, the picker cannot apply the rule.
        has_prefill_workers: frontend.router.roster().has_transfers() && received.buffer.is_some(),
    };
    let whole = received.buffer.take_if(|_| received.overflow.is_none());
    let head = Head {
        method: &received.method,
        path: &received.path,
        headers: &received.headers,
        session_header: config.session_header.as_ref(),
    };
    let Some(buffer) = whole else {
        let request = request::of_start(context, &rules, &head, received.start())?;
        let start = received.buffer.take().map(Buffer::freeze);
        let (pieces, is_edited) = (
            start.into_iter().chain(received.overflow.take()).collect(),
            false,
        );
        return Ok((request, Forwarded { pieces, is_edited }));
    };
    let Prepared {
        request,
        body,
        edited_from,
    } = request::prepare(context, &rules, &head, buffer).await?;
    // Envoy may have sent the length already. Edits only remove fields here, and spaces take their place.
    let padding = edited_from.map(|bytes| vec![b' '; bytes.saturating_sub(body.len())].into());
    let (pieces, is_edited) = (
        [body].into_iter().chain(padding).collect(),
        edited_from.is_some(),
    );
    Ok((request, Forwarded { pieces, is_edited }))
}

impl Picked {
    /// Records the head of the response. `served` is the endpoint that has sent it, if Envoy reports it.
    pub(super) fn responded(
        &mut self,
        served: Option<SocketAddr>,
        status: StatusCode,
        headers: &HeaderMap,
    ) {
        // Envoy has sent the request to another worker, because the first one did not take it.
        if served.is_some() && served != endpoint(&self.observer.worker().spec().url) {
            let roster = self.observer.router().roster();
            let worker = roster
                .workers()
                .find(|worker| endpoint(&worker.spec().url) == served);
            match worker.and_then(|worker| self.dispatch.redirected(worker)) {
                Some(lease) => self.observer.moved(lease),
                None => {
                    self.observer.lost(status);
                    self.before = [None, None];
                }
            }
        }
        self.observer.head(status, headers);
        for mut lease in std::mem::take(&mut self.before).into_iter().flatten() {
            if status.is_success() {
                lease.responded(status.as_u16());
                lease.first_token();
                lease.finish(End::Completed);
            } else if status.is_server_error() {
                // The sidecar relays the errors of these workers, and the response does not show which worker failed.
                lease.responded(status.as_u16());
                lease.finish(End::Failed);
            }
        }
    }
}

/// Answers the requests that concern all workers, which Envoy would send to one of them, and those for unlisted paths.
async fn own_response(
    frontend: &Frontend,
    route: Route,
    received: &Received,
) -> Option<Response<String>> {
    match route {
        Route::Models if received.method == Method::GET => {
            let id = routes::model_id(&received.path);
            models::answer(frontend, None, id.as_deref())
        }
        Route::Command(command) => {
            let headers = upstream_headers(&frontend.config.load_full(), &received.headers, route);
            Some(
                commands::broadcast(
                    frontend,
                    command,
                    received.method.clone(),
                    received.target.clone(),
                    headers,
                    Bytes::copy_from_slice(received.start()),
                )
                .await,
            )
        }
        Route::Rejected if !frontend.config.load().conformance_testing => {
            Some(rejected(&received.method, &received.path))
        }
        Route::Models | Route::Healthz | Route::Readyz | Route::Forward(_) | Route::Rejected => {
            None
        }
    }
}

/// Returns the endpoint of the selected worker, followed by those that Envoy can try instead.
fn endpoint_list(router: &Router, lease: &Lease, is_bound: bool, count_max: usize) -> String {
    let mut specs = vec![lease.worker().spec()];
    // The header with the rank is the same for all endpoints.
    if specs[0].rank().is_none() && !is_bound {
        let mut others: Vec<_> = lease.decision().runners_up.iter().collect();
        others.sort_by_key(|other| other.score);
        let others = others
            .iter()
            .filter_map(|other| Some(router.worker(&other.worker)?.spec()));
        specs.extend(others.filter(|other| other.rank().is_none()));
    }
    let list = specs
        .iter()
        .filter_map(|spec| endpoint(&spec.url))
        .take(count_max);
    list.map(|address| address.to_string())
        .collect::<Vec<_>>()
        .join(",")
}

fn has_media(body: &[u8]) -> bool {
    MEDIA
        .iter()
        .any(|kind| memchr::memmem::find(body, kind.as_bytes()).is_some())
}
