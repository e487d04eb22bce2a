//! The `/workers/…` endpoints, which add, drain and remove workers across all gateways.
//!
//! Changes spread through the worker's *record*, its entry in the state that all gateways replicate. A worker gets a
//! record when a gateway first reaches it. The mesh thread applies changes asynchronously, so handlers poll the local
//! replica before confirming them. A worker's *coverage* is the set of prompt prefixes that it is believed to have
//! cached.
//!
//! Request bodies must have a JSON content type, which a cross-site form cannot send.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use covey::{WorkerId, ZoneName};
use covey_router::Router;
use covey_router::workers::{Drain, Worker};
use covey_status::text::list;
use serde::Deserialize;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::peer_queries::{PeerQuery, has_name, query_all_gateways};
use super::printable::printable;
use crate::config::{ClientProtocol, endpoint, zones};
use crate::gateway::Gateway;

/// How long to wait for a newly probed worker's record.
const RECORD_TIMEOUT: Duration = Duration::from_millis(400);
/// How long to wait for a change to reach the local replica.
pub(super) const APPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for a change to reach the disk. A save starts within one second, and the CLI times out after three.
const SAVE_TIMEOUT: Duration = Duration::from_millis(1_500);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Marks a drain response for a worker that never started, which tells the CLI that there is nothing to wait for.
pub(crate) const NEVER_UP: &str = "has never been up, and has no requests";

/// The parameters of every endpoint that needs only a worker.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct WorkerParams {
    /// A worker ID.
    pub(super) worker: String,
}

/// The parameters of `/workers/add`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AddParams {
    /// `[ID=]URL`, or the ID of an existing worker.
    worker: String,
    /// The worker's zone. A gateway that has a zone requires one for a new worker.
    zone: Option<String>,
}

/// The parameters of `/workers/drain` and `/workers/disable`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DrainParams {
    pub(super) worker: String,
    /// The grace period during which the worker keeps serving its existing conversations.
    #[serde(default)]
    pub(super) grace_ms: u64,
}

pub(super) type Reply = (StatusCode, String);

/// Returns the workers that match `name`, whether they are known locally or only from the mesh.
pub(super) fn find_workers(gateway: &Gateway, name: &str) -> Vec<WorkerId> {
    let router = gateway.router();
    let mut ids: Vec<_> = router
        .fleet_snapshot()
        .workers()
        .map(|worker| worker.id().clone())
        .collect();
    for record in router.link().records() {
        if !record.incarnation.is_removed() {
            ids.push(record.worker);
        }
    }

    ids.retain(|id| has_name(id, name));
    ids.sort_unstable();
    ids.dedup();
    ids
}

pub(super) fn unknown_worker(text: &str) -> Reply {
    (
        StatusCode::NOT_FOUND,
        format!("there is no worker {text:?}; `covey workers list` shows the IDs\n"),
    )
}

/// Returns a 409 response if any of the workers has no record in which to store a change.
async fn missing_record_error(gateway: &Gateway, ids: &[WorkerId]) -> Option<Reply> {
    let lacks_record = |id: &WorkerId| gateway.router().link().incarnation(id).counter == 0;

    // A gateway is ready after its first probes, but the mesh thread creates the records from them a moment later.
    wait_until(RECORD_TIMEOUT, || !ids.iter().any(lacks_record)).await;

    let id = ids.iter().find(|id| lacks_record(id))?;
    Some((
        StatusCode::CONFLICT,
        format!("{id} was never reached by a gateway: repeat the command when it is running\n"),
    ))
}

pub(super) fn mesh_busy() -> Reply {
    (
        StatusCode::SERVICE_UNAVAILABLE,
        "the mesh thread is busy: try again\n".to_owned(),
    )
}

/// Polls until `condition` holds. Returns `false` on timeout.
pub(super) async fn wait_until(limit: Duration, condition: impl Fn() -> bool) -> bool {
    let start = Instant::now();
    while !condition() && start.elapsed() < limit {
        sleep(POLL_INTERVAL).await;
    }
    condition()
}

/// Starts or replaces the workers' drain, or cancels it if `drain` is `None`. Once the local replica reflects the
/// change, responds with the message from `on_success`.
async fn set_drain(
    gateway: &Gateway,
    ids: &[WorkerId],
    drain: Option<Drain>,
    on_success: impl Fn() -> String,
) -> Reply {
    if let Some(reply) = missing_record_error(gateway, ids).await {
        return reply;
    }

    let link = gateway.router().link();
    let saves_before = gateway.mesh().saved_state().saves;
    let is_applied = |id: &WorkerId| link.drain(id) == drain;
    let is_change = !ids.iter().all(is_applied);

    let is_submitted = ids
        .iter()
        .all(|id| is_applied(id) || link.set_drain(id, drain));
    if !is_submitted || !wait_until(APPLY_TIMEOUT, || ids.iter().all(is_applied)).await {
        return mesh_busy();
    }

    let warning = wait_for_save(gateway, is_change.then_some(saves_before)).await;
    (
        StatusCode::OK,
        format!("{}\n{}", on_success(), warning.unwrap_or_default()),
    )
}

/// Waits for a change to be saved to `state_dir`, if one is configured. Returns a warning if the save fails or times
/// out.
///
/// `saves_before` is the save count before the change, or `None` if an earlier command already made the change.
pub(super) async fn wait_for_save(gateway: &Gateway, saves_before: Option<u64>) -> Option<String> {
    gateway.router().config().mesh.state.as_ref()?;

    let mesh = gateway.mesh();
    let is_saved = wait_until(SAVE_TIMEOUT, || {
        saves_before.is_none_or(|before| mesh.saved_state().saves > before)
    })
    .await;

    let saved = mesh.saved_state();
    let reason = match saved.error.as_deref() {
        Some(error) => error,
        None if is_saved => return None,
        None => "the disk is slow, or another gateway has locked the directory",
    };
    Some(unsaved_warning(reason))
}

/// Like [`wait_for_save`], for a worker that was just added. Its settings get a record only after its first probe.
async fn wait_for_saved_addition(
    gateway: &Gateway,
    id: &WorkerId,
    saves_before: u64,
) -> Option<String> {
    gateway.router().config().mesh.state.as_ref()?;

    let has_settings = || {
        let record = gateway.router().link().record(id);
        record.is_some_and(|record| record.labels.iter().any(|label| label.starts_with("url=")))
    };
    if !wait_until(APPLY_TIMEOUT, has_settings).await {
        return Some(unsaved_warning("this gateway has not reached the worker"));
    }
    wait_for_save(gateway, Some(saves_before)).await
}

fn unsaved_warning(reason: &str) -> String {
    format!(
        "warning: this is not saved in state_dir yet ({reason}); it is lost if all gateways restart before a save\n"
    )
}

/// Drains a worker, so that it stops receiving requests after the grace period.
///
/// Responds with 404 for an unknown worker, and with 503 if the mesh thread is busy or the engine just restarted.
pub(super) async fn serve_drain(
    State(gateway): State<Arc<Gateway>>,
    Json(DrainParams { worker, grace_ms }): Json<DrainParams>,
) -> Reply {
    let ids = find_workers(&gateway, &worker);
    if ids.is_empty() {
        return unknown_worker(&worker);
    }

    // A worker that never started has no record to store the drain in. Starting would cancel the drain anyway.
    let router = gateway.router();
    if gateway.covey().has_joined() && ids.iter().all(|id| was_never_up(router, id)) {
        let warning = "warning: the worker is not drained and will receive requests when it starts; `covey workers disable` keeps it out";
        return (StatusCode::OK, format!("{worker} {NEVER_UP}\n{warning}\n"));
    }

    let grace = Duration::from_millis(grace_ms);
    let drain = Drain::new(grace, router.clock());
    set_drain(&gateway, &ids, Some(drain), || {
        tracing::info!(worker, ?grace, "an operator drained the worker");
        format!("{worker} {}", describe_drain(router, &ids, grace))
    })
    .await
}

/// Returns whether a worker is down and no gateway has ever reached it.
fn was_never_up(router: &Router, id: &WorkerId) -> bool {
    let has_record = router.link().incarnation(id).counter > 0;
    !has_record
        && router
            .worker(id)
            .is_some_and(|worker| worker.health().is_down() && !worker.health().was_up())
}

/// Describes a drain's effect and the remaining requests. The text follows the worker's name.
pub(super) fn describe_drain(router: &Router, ids: &[WorkerId], grace: Duration) -> String {
    let requests: u32 = ids
        .iter()
        .filter_map(|id| router.worker(id))
        .map(|worker| router.link().in_flight(&worker))
        .sum();

    let effect = if grace.is_zero() {
        "gets no new requests".to_owned()
    } else {
        let grace = covey_status::duration::format(grace);
        format!("serves only its existing conversations for {grace}, and then no requests")
    };
    format!("{effect}; {requests} are in flight")
}

/// Responds with the number of requests that stopping a worker would interrupt, or 0 for an unknown worker.
pub(super) async fn serve_requests(
    State(gateway): State<Arc<Gateway>>,
    Query(WorkerParams { worker }): Query<WorkerParams>,
) -> Result<Json<u32>, Reply> {
    if !gateway.covey().is_ready() {
        let text = "the gateway is starting and cannot count all in-flight requests yet\n";
        return Err((StatusCode::SERVICE_UNAVAILABLE, text.to_owned()));
    }

    let router = gateway.router();
    let requests = find_workers(&gateway, &worker)
        .iter()
        .filter_map(|id| router.worker(id))
        .map(|worker| active_requests(router, &worker))
        .fold(0, u32::saturating_add);
    Ok(Json(requests))
}

/// Returns the larger of the mesh's and the engine's request count for a worker. Only the engine knows about
/// requests from unreachable gateways.
fn active_requests(router: &Router, worker: &Arc<Worker>) -> u32 {
    let reported = worker
        .last_report()
        .and_then(|report| report.requests)
        .map_or(0, |requests| requests.all());
    let is_down = worker.health().is_down();

    // Refresh the engine's count for the caller's next poll.
    worker.request_report();

    let is_listed = router
        .fleet_snapshot()
        .workers()
        .any(|candidate| candidate.id() == worker.id());
    let in_flight = router.link().in_flight(worker);
    if is_down || !is_listed {
        // The engine's last report is out of date.
        return in_flight;
    }
    in_flight.max(reported)
}

/// Adds a worker, or cancels the drain of an existing one.
///
/// Responds with 422 if the address or the zone is unusable, and with 503 if the mesh thread is busy.
pub(super) async fn serve_add(
    State(gateway): State<Arc<Gateway>>,
    Json(AddParams { worker, zone }): Json<AddParams>,
) -> Reply {
    let invalid = |error: String| (StatusCode::UNPROCESSABLE_ENTITY, format!("{error}\n"));
    let config = gateway.config();
    let parsed = config.workers.added(&worker, zone.as_deref());

    // An existing worker matches either by name, or by both ID and URL.
    let is_requested = |known: &Arc<Worker>| {
        let spec = parsed.as_ref().ok();
        known.id().name() == worker
            || spec.is_some_and(|spec| spec.id == *known.id() && spec.url == known.spec().url)
    };
    let existing: Vec<_> = gateway
        .router()
        .fleet_snapshot()
        .workers()
        .filter(|known| is_requested(known))
        .map(|known| known.spec())
        .collect();
    if let Some(first) = existing.first() {
        let current_zone = first.zone.as_ref().map(ZoneName::as_str);
        if zone.is_some() && zone.as_deref() != current_zone {
            return invalid(format!(
                "{worker} already exists {}; to change its zone, remove it first",
                zones::describe(current_zone)
            ));
        }

        let ids: Vec<_> = existing.iter().map(|spec| spec.id.clone()).collect();
        let describe = || match disabled_warning(&gateway, &ids) {
            Some(warning) => format!("{worker} is not drained\n{warning}"),
            None => format!("{worker} gets requests"),
        };
        return set_drain(&gateway, &ids, None, describe).await;
    }

    let spec = match parsed {
        Ok(spec) => spec,
        Err(error) => return invalid(error.to_string()),
    };
    if let Some(own_zone) = &config.covey.mesh.zone
        && spec.zone.is_none()
    {
        return invalid(format!(
            "{worker} needs a zone, or it would get prompts from every zone; add --zone with the zone that it runs in (this gateway is in {own_zone})"
        ));
    }
    if matches!(config.protocol, ClientProtocol::Picker { .. }) && endpoint(&spec.url).is_none() {
        return invalid(format!(
            "{} is not http://IP:PORT; Envoy needs the address of a worker",
            spec.url
        ));
    }

    let covey = Arc::clone(gateway.covey());
    let id = spec.id.clone();
    let refusal_query = PeerQuery::Refuses {
        worker: worker.clone(),
        zone,
    };
    let saves_before = gateway.mesh().saved_state().saves;
    // Adding a worker can block for seconds.
    match spawn_blocking(move || covey.add_worker(spec)).await {
        Ok(Ok(())) => {
            tracing::info!(worker, "an operator added the worker");
            let (unsaved, refusing) = tokio::join!(
                wait_for_saved_addition(&gateway, &id, saves_before),
                query_all_gateways::<String>(&gateway, refusal_query)
            );

            let mut text = match &refusing.0[..] {
                [] => format!(
                    "{worker} is added; the other gateways will use it once this gateway has reached it\n"
                ),
                names => format!(
                    "{worker} is added\nwarning: it is outside engines.allowed_networks on {}, where it gets no requests\n",
                    printable(&list(names))
                ),
            };
            text.extend(disabled_warning(&gateway, &[id]).map(|warning| warning + "\n"));
            (StatusCode::OK, text + &unsaved.unwrap_or_default())
        }
        Ok(Err(error)) => invalid(error.to_string()),
        Err(_) => mesh_busy(),
    }
}

/// Returns a warning if any of the workers is disabled, which adding it does not change.
fn disabled_warning(gateway: &Gateway, ids: &[WorkerId]) -> Option<String> {
    let names = gateway.router().link().disabled();
    let name = names
        .keys()
        .find(|name| ids.iter().any(|id| has_name(id, name)))?;
    Some(format!(
        "warning: it is disabled, and gets no requests until you run `covey workers enable {name}`"
    ))
}

/// Removes a worker and its coverage from all gateways.
///
/// Responds with 404 for an unknown worker, 409 if a connected gateway has configured or discovered it, and 503 if the
/// mesh thread is busy or a connected gateway does not answer.
pub(super) async fn serve_remove(
    State(gateway): State<Arc<Gateway>>,
    Json(WorkerParams { worker }): Json<WorkerParams>,
) -> Reply {
    let ids = find_workers(&gateway, &worker);
    if ids.is_empty() {
        return unknown_worker(&worker);
    }

    if let Some(reply) = configured_error(&gateway, &worker, &ids).await {
        return reply;
    }

    let covey = Arc::clone(gateway.covey());
    let was_added = ids.iter().any(|id| covey.is_added(id));
    let saves_before = gateway.mesh().saved_state().saves;
    let removed = ids.clone();
    let submitted = spawn_blocking(move || removed.iter().all(|id| covey.remove_worker(id))).await;
    if !submitted.unwrap_or(false)
        || !wait_until(APPLY_TIMEOUT, || find_workers(&gateway, &worker).is_empty()).await
    {
        return mesh_busy();
    }

    tracing::info!(worker, "an operator removed the worker");
    let warning = wait_for_save(&gateway, was_added.then_some(saves_before)).await;
    (
        StatusCode::OK,
        format!(
            "{worker} and its coverage are removed\n{}",
            warning.unwrap_or_default()
        ),
    )
}

/// Returns an error response if any connected gateway has configured or discovered the worker, or may have. That gateway
/// would bring the worker back after a removal, but without its coverage and drain.
async fn configured_error(gateway: &Arc<Gateway>, worker: &str, ids: &[WorkerId]) -> Option<Reply> {
    let query = PeerQuery::Configured(worker.to_owned());
    let (listers, unresponsive) = query_all_gateways::<String>(gateway, query).await;

    if let Some(lister) = listers.first() {
        let place = if *lister == gateway.router().config().mesh.name.as_str() {
            "this gateway's configuration".to_owned()
        } else {
            format!("the configuration of {}", printable(lister))
        };
        let text =
            format!("{worker} is in {place} or was discovered: remove it there, or disable it\n");
        return Some((StatusCode::CONFLICT, text));
    }

    // Hosts that embed the library never answer, and they must not keep an added worker from being removed.
    if unresponsive.is_empty() || ids.iter().all(|id| gateway.covey().is_added(id)) {
        return None;
    }
    let text = format!(
        "{worker} may be in the configuration of {}, which did not answer: remove it there, or disable it\n",
        list(&unresponsive)
    );
    Some((StatusCode::SERVICE_UNAVAILABLE, text))
}

/// Discards a worker's coverage on all gateways, for example after its cache was reset without a restart. The new
/// incarnation takes the current cache size, and keeps a drain.
///
/// Responds with 404 for an unknown worker, and with 503 if the mesh thread is busy.
pub(super) async fn serve_forget(
    State(gateway): State<Arc<Gateway>>,
    Json(WorkerParams { worker }): Json<WorkerParams>,
) -> Reply {
    let ids = find_workers(&gateway, &worker);
    if ids.is_empty() {
        return unknown_worker(&worker);
    }

    if !ids.iter().all(|id| gateway.covey().forget_worker(id)) {
        return mesh_busy();
    }

    tracing::info!(worker, "an operator removed the worker's coverage");
    (
        StatusCode::ACCEPTED,
        format!("the coverage of {worker} is being removed on all gateways\n"),
    )
}
