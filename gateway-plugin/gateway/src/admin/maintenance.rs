//! The endpoints `/workers/disable` and `/workers/enable`, which keep a worker out of service until further notice (I25).

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use covey_router::workers::Drain;
use covey_status::text::list;

use super::peer_queries::{PeerQuery, has_name, query_all_gateways};
use super::printable::printable;
use super::workers::{
    APPLY_TIMEOUT, DrainParams, Reply, WorkerParams, describe_drain, find_workers, mesh_busy,
    unknown_worker, wait_for_save, wait_until,
};
use crate::gateway::Gateway;

/// Disables a worker, even one that has never been up, or that service discovery has dropped for the moment.
///
/// Responds with 404 for a worker that the mesh has never known, and with 503 if the mesh thread is busy.
pub(super) async fn serve_disable(
    State(gateway): State<Arc<Gateway>>,
    Json(DrainParams { worker, grace_ms }): Json<DrainParams>,
) -> Result<String, Reply> {
    if !is_known(&gateway, &worker) {
        return Err(unknown_worker(&worker));
    }

    let router = gateway.router();
    let grace = Duration::from_millis(grace_ms);
    let drain = Drain::new(grace, router.clock());
    let (unsaved, (_, silent)) = tokio::join!(
        set_maintenance(&gateway, std::slice::from_ref(&worker), Some(drain)),
        query_all_gateways::<String>(&gateway, PeerQuery::HonorsMaintenance)
    );
    let unsaved = unsaved?;
    tracing::info!(worker, ?grace, "an operator disabled the worker");

    let effect = describe_drain(router, &find_workers(&gateway, &worker), grace);
    let mut text = format!("{worker} is disabled until you enable it, and {effect}\n");
    if !silent.is_empty() {
        text += &format!(
            "warning: no confirmation from {}; a gateway of release 0.1.0 ignores that a worker is disabled, \
             so also drain the worker until all gateways are upgraded\n",
            printable(&list(&silent))
        );
    }
    Ok(text + &unsaved)
}

/// Enables a worker, with all the ranks that its name covers. A drain stays in effect.
///
/// Responds with 404 for an unknown worker, 409 for one rank of a disabled engine, and 503 if the mesh thread is busy.
pub(super) async fn serve_enable(
    State(gateway): State<Arc<Gateway>>,
    Json(WorkerParams { worker }): Json<WorkerParams>,
) -> Result<String, Reply> {
    if !is_known(&gateway, &worker) {
        return Err(unknown_worker(&worker));
    }

    let link = gateway.router().link();
    let ids = find_workers(&gateway, &worker);
    let disabled = link.disabled();
    if let Some(id) = ids
        .iter()
        .find(|id| id.name() != worker && disabled.contains_key(id.name()))
    {
        let text = format!(
            "all ranks of {0} are disabled together: enable {0} instead\n",
            id.name()
        );
        return Err((StatusCode::CONFLICT, text));
    }

    // The name itself is always included, so that this command also ends one that has yet to arrive from a peer.
    let mut names = vec![worker.clone()];
    let ranks = ids.iter().map(ToString::to_string);
    names.extend(ranks.filter(|name| *name != worker && disabled.contains_key(name)));
    let unsaved = set_maintenance(&gateway, &names, None).await?;
    tracing::info!(worker, "an operator enabled the worker");

    let mut text = format!("{worker} is enabled\n");
    if ids.iter().any(|id| link.drain(id).is_some()) {
        text += &format!("warning: it is still drained; `covey workers add {worker}` ends that\n");
    }
    Ok(text + &unsaved)
}

/// Returns whether a name is disabled, or belongs to a current or a removed worker. Any other name is probably a typo.
fn is_known(gateway: &Gateway, name: &str) -> bool {
    let link = gateway.router().link();
    link.disabled().contains_key(name)
        || !find_workers(gateway, name).is_empty()
        || link
            .records()
            .iter()
            .any(|record| has_name(&record.worker, name))
}

/// Disables the `names`, or enables them if `drain` is `None`, and waits until that is applied and saved. Returns a warning
/// if it is not saved, or else an empty text.
async fn set_maintenance(
    gateway: &Gateway,
    names: &[String],
    drain: Option<Drain>,
) -> Result<String, Reply> {
    // A joining gateway does not know yet which workers are disabled, so it could not confirm anything.
    if !gateway.covey().has_joined() {
        return Err(mesh_busy());
    }

    let link = gateway.router().link();
    let is_applied = || {
        let disabled = link.disabled();
        names
            .iter()
            .all(|name| disabled.get(name).copied() == drain)
    };
    let saves_before = (!is_applied()).then(|| gateway.mesh().saved_state().saves);

    for name in names {
        let too_long = |_| {
            (
                StatusCode::UNPROCESSABLE_ENTITY,
                "the worker's ID is too long to be disabled\n".to_owned(),
            )
        };
        if !link.set_maintenance(name, drain).map_err(too_long)? {
            return Err(mesh_busy());
        }
    }
    if !wait_until(APPLY_TIMEOUT, is_applied).await {
        return Err(mesh_busy());
    }
    Ok(wait_for_save(gateway, saves_before)
        .await
        .unwrap_or_default())
}
