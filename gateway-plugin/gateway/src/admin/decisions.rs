//! Endpoints that explain recent requests and their routing decisions.
//!
//! Each gateway stores only the decisions that it made, and lists them at `/decisions`. `/decisions/ID` and
//! `/api/requests` query all gateways over the mesh (scatter-gather), so an operator can ask any of them.

use std::cmp::Reverse;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use covey_status::text::list;
use serde::Deserialize;

use super::peer_queries::{PeerQuery, REQUESTS_MAX, query_all_gateways, search_all_gateways};
use super::printable::{printable, printable_report};
use crate::gateway::Gateway;
use crate::telemetry::decisions::{
    DecisionView, DecisionsReport, Order, PER_REQUEST_MAX, RequestRow, ResultView, text,
};

/// Number of decisions listed by default.
const LIST_LEN_DEFAULT: usize = 20;
/// The maximum number of decisions that `/decisions` lists.
const LIST_LEN_MAX: usize = 1_000;
/// The prefix of the error message for an unknown request ID. The admin client checks for it.
pub(crate) const NO_DECISION: &str = "no decision";

fn report(gateway: &Gateway, decisions: Vec<DecisionView>) -> DecisionsReport {
    let gateway = gateway.router().config().mesh.name.to_string();
    DecisionsReport {
        gateway,
        decisions,
        ..DecisionsReport::default()
    }
}

/// Query of `/decisions`.
#[derive(Debug, Deserialize)]
pub(crate) struct ListQuery {
    /// Lists only requests to this worker.
    worker: Option<String>,
    /// Number of decisions, up to [`LIST_LEN_MAX`].
    last: Option<usize>,
}

/// Lists this gateway's latest decisions. Responds with 404 if the query filters by an unknown worker.
pub(crate) async fn serve_last(
    State(gateway): State<Arc<Gateway>>,
    Query(query): Query<ListQuery>,
) -> Response {
    let worker = query.worker.as_deref().filter(|worker| !worker.is_empty());
    if let Some(name) = worker
        && !gateway
            .router()
            .fleet_snapshot()
            .workers()
            .any(|worker| worker.id().to_string() == name)
    {
        let reason = format!(
            "this gateway has no worker {} (--worker)\n",
            printable(name)
        );
        return (StatusCode::NOT_FOUND, reason).into_response();
    }

    let count = query.last.unwrap_or(LIST_LEN_DEFAULT).min(LIST_LEN_MAX);
    Json(report(&gateway, gateway.decisions().last(worker, count))).into_response()
}

/// Serves a request's result and decisions as JSON, or 404 if the request is unknown.
pub(crate) async fn serve_one(
    State(gateway): State<Arc<Gateway>>,
    Path(id): Path<String>,
) -> Response {
    find(&gateway, id).await.map(Json).into_response()
}

/// Serves a request's result and decisions in the text format of `covey explain`.
pub(crate) async fn serve_text(
    State(gateway): State<Arc<Gateway>>,
    Path(id): Path<String>,
) -> Response {
    find(&gateway, id)
        .await
        .map(|report| text::text(&printable_report(&report)))
        .into_response()
}

/// Collects a request's results and decisions from all gateways, and looks for it in their queues. The error explains why
/// nothing was found.
async fn find(gateway: &Arc<Gateway>, id: String) -> Result<DecisionsReport, (StatusCode, String)> {
    let ((queued, _), (mut results, without_results), (mut decisions, mut unanswered)) = tokio::join!(
        query_all_gateways(gateway, PeerQuery::Queued(id.clone())),
        query_all_gateways::<ResultView>(gateway, PeerQuery::Results(id.clone())),
        search_all_gateways::<DecisionView>(gateway, PeerQuery::Request(id.clone()))
    );
    if results.is_empty() && decisions.is_empty() && queued.is_empty() {
        // A rejected request has only a result.
        unanswered.extend(without_results);
        unanswered.sort();
        unanswered.dedup();

        let reason = not_found(&id, gateway.decisions().capacity(), &unanswered);
        return Err((StatusCode::NOT_FOUND, reason));
    }

    results.sort_by_key(|result| Reverse(result.unix_ms));
    results.truncate(PER_REQUEST_MAX);
    decisions.sort_by_key(|decision| decision.unix_ms);
    decisions.drain(..decisions.len().saturating_sub(PER_REQUEST_MAX));
    Ok(DecisionsReport {
        queued,
        results,
        unanswered,
        ..report(gateway, decisions)
    })
}

/// Says where a request was looked for. `capacity` is the number of requests that a gateway keeps.
fn not_found(id: &str, capacity: usize, unanswered: &[String]) -> String {
    let id = printable(id);
    let searched = format!(
        "{NO_DECISION} about request {id} among the last {capacity} (setting decisions) of each gateway"
    );

    match (capacity, unanswered) {
        (0, _) => {
            format!("{NO_DECISION} is stored by this gateway: the `decisions` setting is 0\n")
        }
        (_, []) => format!("{searched}\n"),
        _ => format!(
            "{searched} that responded; no response from {}, which may have the request\n",
            list(unanswered)
        ),
    }
}

/// Query of `/api/requests`.
#[derive(Debug, Deserialize)]
pub(crate) struct RequestsQuery {
    #[serde(default)]
    order: Order,
}

/// Lists the newest, slowest or failed requests across all gateways, along with the gateways that did not respond.
pub(crate) async fn serve_requests(
    State(gateway): State<Arc<Gateway>>,
    Query(query): Query<RequestsQuery>,
) -> Response {
    let (mut requests, unresponsive_peers) =
        search_all_gateways::<RequestRow>(&gateway, PeerQuery::List(query.order)).await;

    query.order.select(&mut requests, REQUESTS_MAX);

    Json(serde_json::json!({"requests": requests, "unanswered": unresponsive_peers}))
        .into_response()
}
