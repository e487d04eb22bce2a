//! `/workers/…`: operators add, drain and remove a worker on all gateways.
//!
//! Only bodies of the type JSON are accepted, so that a page of another site cannot send the request.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use covey::WorkerId;
use covey_router::fleet::{Drain, Worker};
use serde::Deserialize;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::config::{ClientProtocol, endpoint};
use crate::gateway::Gateway;

/// Time limit until a worker that has just been probed has a record.
const RECORDED_MAX: Duration = Duration::from_millis(400);
/// Time limit until a change is in the replica of this gateway.
const APPLIED_MAX: Duration = Duration::from_secs(1);
/// Time limit until it is saved. A save starts within a second, and commands wait for three.
const SAVED_MAX: Duration = Duration::from_millis(1_500);
const POLL: Duration = Duration::from_millis(10);

/// Part of the reply to a drain that has nothing to wait for.
pub(crate) const NEVER_UP: &str = "has never been up, and has no requests";

/// Body of the requests.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Body {
    /// ID of a worker, or `[ID=]URL` of a new one.
    worker: String,
}

/// Body of a drain.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DrainBody {
    worker: String,
    /// Time for which its conversations continue.
    #[serde(default)]
    grace_ms: u64,
}

type Reply = (StatusCode, String);

/// Returns the workers with this ID. Without a rank, it stands for all ranks.
fn find(gateway: &Gateway, text: &str) -> Vec<WorkerId> {
    let mut ids: Vec<_> = gateway
        .router()
        .roster()
        .workers()
        .map(|worker| worker.id().clone())
        .collect();
    let records = gateway
        .router()
        .link()
        .records()
        .into_iter()
        .filter(|record| !record.incarnation.is_removed());
    ids.extend(records.map(|record| record.worker));
    ids.retain(|id| id.name() == text || id.to_string() == text);
    ids.sort_unstable();
    ids.dedup();
    ids
}

fn unknown(text: &str) -> Reply {
    (
        StatusCode::NOT_FOUND,
        format!("there is no worker {text:?}; `covey workers list` shows the IDs\n"),
    )
}

/// Returns the reply if one of the workers has no record, which contains its state.
async fn unreached(gateway: &Gateway, ids: &[WorkerId]) -> Option<Reply> {
    let lacks_record = |id: &WorkerId| gateway.router().link().incarnation(id).counter == 0;
    // A gateway is ready after its first probes, but the mesh thread creates the records from them a moment later.
    holds_within(RECORDED_MAX, || !ids.iter().any(lacks_record)).await;
    let id = ids.iter().find(|id| lacks_record(id))?;
    Some((
        StatusCode::CONFLICT,
        format!("{id} was never reached by a gateway: repeat the command when it is running\n"),
    ))
}

fn busy() -> Reply {
    (
        StatusCode::SERVICE_UNAVAILABLE,
        "the mesh thread is busy: repeat the request\n".to_owned(),
    )
}

/// Waits until a condition holds. Returns `false` if it does not within the time limit.
async fn holds_within(limit: Duration, is_so: impl Fn() -> bool) -> bool {
    let start = Instant::now();
    while !is_so() && start.elapsed() < limit {
        sleep(POLL).await;
    }
    is_so()
}

/// Starts, replaces or ends the drain of workers. Replies with `text` when it is in the replica of this gateway.
async fn set_drain(
    gateway: &Gateway,
    ids: &[WorkerId],
    drain: Option<Drain>,
    text: impl Fn() -> String,
) -> Reply {
    if let Some(reply) = unreached(gateway, ids).await {
        return reply;
    }
    let (link, saves) = (gateway.router().link(), gateway.mesh().saved_state().saves);
    let is_so = |id: &WorkerId| link.drain(id) == drain;
    let is_change = !ids.iter().all(is_so);
    if !ids.iter().all(|id| is_so(id) || link.set_drain(id, drain))
        || !holds_within(APPLIED_MAX, || ids.iter().all(is_so)).await
    {
        return busy();
    }
    let warning = unsaved(gateway, is_change.then_some(saves)).await;
    (
        StatusCode::OK,
        format!("{}\n{}", text(), warning.unwrap_or_default()),
    )
}

/// Returns a warning if the gateway has a `state_dir`, and has not saved a change. `saves` is the number of saves before
/// the change; `None` if an earlier command has made it.
async fn unsaved(gateway: &Gateway, saves: Option<u64>) -> Option<String> {
    gateway.router().config().mesh.state.as_ref()?;
    let state = || gateway.mesh().saved_state();
    let has_ended = holds_within(SAVED_MAX, || Some(state().saves) > saves).await;
    let slow = "the disk is slow, or another gateway has locked the directory";
    let why = state()
        .error
        .clone()
        .or((!has_ended).then(|| slow.to_owned()))?;
    Some(format!(
        "warning: this is not saved in state_dir yet ({why}); it is lost if all gateways restart before a save\n"
    ))
}

/// 404: there is no such worker. 503: the mesh thread is busy, or the engine has just restarted.
pub(super) async fn serve_drain(
    State(gateway): State<Arc<Gateway>>,
    Json(DrainBody { worker, grace_ms }): Json<DrainBody>,
) -> Reply {
    let (router, ids) = (gateway.router(), find(&gateway, &worker));
    if ids.is_empty() {
        return unknown(&worker);
    }
    // Such a worker has no record that could contain the drain. Its start would end the drain anyway.
    let was_never_up = |id: &WorkerId| {
        let is_down = |it: Arc<Worker>| it.health().is_down() && !it.health().was_up();
        router.link().incarnation(id).counter == 0 && router.worker(id).is_some_and(is_down)
    };
    if gateway.covey().has_joined() && ids.iter().all(was_never_up) {
        let warning = "warning: it is not drained, and gets requests when it starts";
        return (StatusCode::OK, format!("{worker} {NEVER_UP}\n{warning}\n"));
    }
    let grace = Duration::from_millis(grace_ms);
    let text = || {
        tracing::info!(worker, ?grace, "an operator drained the worker");
        let workers = ids.iter().filter_map(|id| router.worker(id));
        let requests: u32 = workers.map(|it| router.link().in_flight(&it)).sum();
        let effect = match grace_ms {
            0 => "gets no new requests".to_owned(),
            _ => format!(
                "gets only its own conversations for {}, and then no requests",
                humantime::format_duration(grace)
            ),
        };
        format!("{worker} {effect}; {requests} are in flight")
    };
    set_drain(
        &gateway,
        &ids,
        Some(Drain::new(grace, router.clock())),
        text,
    )
    .await
}

/// Returns the number of requests that a stop of a worker would interrupt: 0 if there is no such worker.
pub(super) async fn serve_requests(
    State(gateway): State<Arc<Gateway>>,
    Query(Body { worker }): Query<Body>,
) -> Result<Json<u32>, Reply> {
    if !gateway.covey().is_ready() {
        let text = "the gateway is starting, and does not know all requests yet\n";
        return Err((StatusCode::SERVICE_UNAVAILABLE, text.to_owned()));
    }
    let router = gateway.router();
    let requests = |worker: Arc<Worker>| {
        // Only the engine knows the requests of unreachable gateways.
        let report = worker.last_report().filter(|_| !worker.health().is_down());
        let reported = report.and_then(|it| it.requests).map_or(0, |it| it.all());
        worker.want_report();
        // The reports of a worker that is no longer listed are out of date.
        let is_listed = router.roster().workers().any(|it| it.id() == worker.id());
        router
            .link()
            .in_flight(&worker)
            .max(if is_listed { reported } else { 0 })
    };
    let ids = find(&gateway, &worker);
    Ok(Json(
        (ids.iter().filter_map(|id| router.worker(id)).map(requests)).fold(0, u32::saturating_add),
    ))
}

/// 422: the address cannot be used. 503: the mesh thread is busy.
pub(super) async fn serve_add(
    State(gateway): State<Arc<Gateway>>,
    Json(Body { worker }): Json<Body>,
) -> Reply {
    let invalid = |error: String| (StatusCode::UNPROCESSABLE_ENTITY, format!("{error}\n"));
    let config = gateway.config();
    let parsed = config.workers.added(&worker);
    let is_this = |known: &Arc<Worker>| {
        let spec = parsed.as_ref().ok();
        known.id().name() == worker
            || spec.is_some_and(|spec| spec.id == *known.id() && spec.url == known.spec().url)
    };
    let ids: Vec<_> = gateway
        .router()
        .roster()
        .workers()
        .filter(|known| is_this(known))
        .map(|known| known.id().clone())
        .collect();
    if !ids.is_empty() {
        return set_drain(&gateway, &ids, None, || format!("{worker} gets requests")).await;
    }
    let spec = match parsed {
        Ok(spec) => spec,
        Err(error) => return invalid(error.to_string()),
    };
    if matches!(config.protocol, ClientProtocol::Picker { .. }) && endpoint(&spec.url).is_none() {
        return invalid(format!(
            "{} is not http://IP:PORT; Envoy needs the address of a worker",
            spec.url
        ));
    }
    let covey = Arc::clone(gateway.covey());
    // It can take seconds.
    match spawn_blocking(move || covey.add_worker(spec)).await {
        Ok(Ok(())) => {
            tracing::info!(worker, "an operator added the worker");
            (
                StatusCode::OK,
                format!(
                    "{worker} is added; the other gateways use it when this one has reached it\n"
                ),
            )
        }
        Ok(Err(error)) => invalid(error.to_string()),
        Err(_) => busy(),
    }
}

/// 404: there is no such worker. 409: this gateway has it in its configuration. 503: the mesh thread is busy.
pub(super) async fn serve_remove(
    State(gateway): State<Arc<Gateway>>,
    Json(Body { worker }): Json<Body>,
) -> Reply {
    let ids = find(&gateway, &worker);
    if ids.is_empty() {
        return unknown(&worker);
    }
    if gateway
        .config()
        .covey
        .workers
        .iter()
        .any(|listed| ids.contains(&listed.id))
    {
        let problem = "is in the configuration of this gateway, or was discovered: remove it there, or drain it";
        return (StatusCode::CONFLICT, format!("{worker} {problem}\n"));
    }
    let covey = Arc::clone(gateway.covey());
    let removed = ids.clone();
    let is_sent = spawn_blocking(move || removed.iter().all(|id| covey.remove_worker(id))).await;
    if !is_sent.unwrap_or(false)
        || !holds_within(APPLIED_MAX, || find(&gateway, &worker).is_empty()).await
    {
        return busy();
    }
    tracing::info!(worker, "an operator removed the worker");
    (
        StatusCode::OK,
        format!("{worker} and its coverage are removed\n"),
    )
}

/// Removes the coverage of a worker on all gateways, for example after its cache was reset without a restart. If a
/// gateway reads the worker's KV events, their coverage is restored from them. 404: there is no such worker. 503: the
/// mesh thread is busy.
pub(super) async fn serve_forget(
    State(gateway): State<Arc<Gateway>>,
    Json(Body { worker }): Json<Body>,
) -> Reply {
    let ids = find(&gateway, &worker);
    if ids.is_empty() {
        return unknown(&worker);
    }
    if !ids.iter().all(|id| gateway.covey().forget_worker(id)) {
        return busy();
    }
    tracing::info!(worker, "an operator removed the coverage of the worker");
    (
        StatusCode::ACCEPTED,
        format!("the coverage of {worker} is being removed on all gateways\n"),
    )
}
