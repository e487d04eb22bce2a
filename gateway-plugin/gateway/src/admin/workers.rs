//! `POST /workers/…` : operators add, drain and remove a worker on all gateways.
//!
//! Only bodies of the type JSON are accepted, so that a page of another site cannot send the request.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use covey::WorkerId;
use covey_router::fleet::{DRAINED, Worker};
use serde::Deserialize;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::config::{ClientProtocol, endpoint};
use crate::gateway::Gateway;

/// Time limit until a change is in the replica of this gateway.
const APPLIED_MAX: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(10);

/// Body of the requests.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Body {
    /// ID of a worker, or `[ID=]URL` of a new one.
    worker: String,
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
fn unreached(gateway: &Gateway, ids: &[WorkerId]) -> Option<Reply> {
    let id = ids
        .iter()
        .find(|id| gateway.router().link().incarnation(id).counter == 0)?;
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

/// Waits until the replica of this gateway contains a change. Returns `false` if it was lost.
async fn is_applied(is_so: impl Fn() -> bool) -> bool {
    let start = Instant::now();
    while !is_so() && start.elapsed() < APPLIED_MAX {
        sleep(POLL).await;
    }
    is_so()
}

async fn set_drained(gateway: &Gateway, ids: &[WorkerId], is_drained: bool) -> bool {
    let is_so = |id: &WorkerId| {
        let mut records = gateway.router().link().records().into_iter();
        let record = records.find(|record| record.worker == *id);
        record.is_some_and(|record| {
            record.labels.iter().any(|label| **label == *DRAINED) == is_drained
        })
    };
    ids.iter()
        .all(|id| is_so(id) || gateway.covey().drain_worker(id, is_drained))
        && is_applied(|| ids.iter().all(is_so)).await
}

/// 404: there is no such worker. 503: the mesh thread is busy, or the engine has just restarted.
pub(super) async fn serve_drain(
    State(gateway): State<Arc<Gateway>>,
    Json(Body { worker }): Json<Body>,
) -> Reply {
    let ids = find(&gateway, &worker);
    if ids.is_empty() {
        return unknown(&worker);
    }
    if let Some(reply) = unreached(&gateway, &ids) {
        return reply;
    }
    if !set_drained(&gateway, &ids, true).await {
        return busy();
    }
    tracing::info!(worker, "an operator drained the worker");
    let requests: u32 = ids
        .iter()
        .filter_map(|id| gateway.router().worker(id))
        .map(|worker| gateway.router().link().in_flight(&worker))
        .sum();
    (
        StatusCode::OK,
        format!("{worker} gets no new requests; {requests} are in flight\n"),
    )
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
        return match unreached(&gateway, &ids) {
            Some(reply) => reply,
            None if set_drained(&gateway, &ids, false).await => {
                (StatusCode::OK, format!("{worker} gets requests\n"))
            }
            None => busy(),
        };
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
    if !is_sent.unwrap_or(false) || !is_applied(|| find(&gateway, &worker).is_empty()).await {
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
