//! Routing decisions with the results of their requests. `/decisions` lists those of this gateway. `/decisions/ID` and
//! `/api/requests` ask all gateways through the mesh.

use std::cmp::Reverse;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use covey_status::text::list;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use super::printable::{printable, printable_report};
use crate::gateway::Gateway;
use crate::telemetry::decisions::{
    DecisionView, DecisionsReport, PER_REQUEST_MAX, RequestRow, text,
};

/// Number of decisions listed by default.
const LISTED: usize = 20;
/// Largest number of decisions listed.
const LISTED_MAX: usize = 1_000;
/// Number of requests of all gateways that the page lists.
const REQUESTS_MAX: usize = 50;
/// Start of the response if there is no decision about a request.
pub(crate) const NO_DECISION: &str = "no decision";

fn report(gateway: &Gateway, decisions: Vec<DecisionView>) -> DecisionsReport {
    let gateway = gateway.router().config().mesh.name.to_string();
    DecisionsReport { gateway, decisions }
}

/// Query of `/decisions`.
#[derive(Debug, Deserialize)]
pub(crate) struct ListQuery {
    /// Lists only requests to this worker.
    worker: Option<String>,
    /// Number of decisions, up to [`LISTED_MAX`].
    last: Option<usize>,
}

/// Returns the last decisions. 404: there is no such worker.
pub(crate) async fn serve_last(
    State(gateway): State<Arc<Gateway>>,
    Query(query): Query<ListQuery>,
) -> Response {
    let worker = query.worker.as_deref().filter(|worker| !worker.is_empty());
    if let Some(name) = worker
        && !gateway
            .router()
            .roster()
            .workers()
            .any(|worker| worker.id().to_string() == name)
    {
        let reason = format!(
            "this gateway has no worker {} (--worker)\n",
            printable(name)
        );
        return (StatusCode::NOT_FOUND, reason).into_response();
    }
    let count = query.last.unwrap_or(LISTED).min(LISTED_MAX);
    Json(report(&gateway, gateway.decisions().last(worker, count))).into_response()
}

/// Returns the decisions about one request. 404: there are none.
pub(crate) async fn serve_one(
    State(gateway): State<Arc<Gateway>>,
    Path(id): Path<String>,
) -> Response {
    find(&gateway, id).await.map(Json).into_response()
}

/// Returns the same as the text of `covey explain`.
pub(crate) async fn serve_text(
    State(gateway): State<Arc<Gateway>>,
    Path(id): Path<String>,
) -> Response {
    find(&gateway, id)
        .await
        .map(|it| text::text(&printable_report(&it)))
        .into_response()
}

async fn find(gateway: &Arc<Gateway>, id: String) -> Result<DecisionsReport, (StatusCode, String)> {
    let (mut found, unanswered) =
        ask_all::<DecisionView>(gateway, Wanted::Request(id.clone())).await;
    found.sort_by_key(|it| it.unix_ms);
    found.drain(..found.len().saturating_sub(PER_REQUEST_MAX));
    if !found.is_empty() {
        return Ok(report(gateway, found));
    }
    let mut reason = match gateway.decisions().capacity() {
        0 => format!("{NO_DECISION} is stored by this gateway: the setting decisions is 0"),
        count => format!(
            "{NO_DECISION} about request {} among the last {count} (setting decisions) of each gateway",
            printable(&id)
        ),
    };
    if !unanswered.is_empty() {
        reason = format!("{reason}; no answer from {}", list(&unanswered));
    }
    Err((StatusCode::NOT_FOUND, reason + "\n"))
}

/// Query of `/api/requests`.
#[derive(Debug, Deserialize)]
pub(crate) struct RequestsQuery {
    #[serde(default)]
    order: Order,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Order {
    #[default]
    Recent,
    Slow,
}

/// Returns the recent or the slow requests of all gateways.
pub(crate) async fn serve_requests(
    State(gateway): State<Arc<Gateway>>,
    Query(query): Query<RequestsQuery>,
) -> Response {
    let (mut requests, unanswered) =
        ask_all::<RequestRow>(&gateway, Wanted::List(query.order)).await;
    requests.sort_by_key(|it| {
        Reverse(if query.order == Order::Slow {
            it.silence_ms
        } else {
            it.unix_ms
        })
    });
    requests.truncate(REQUESTS_MAX);
    Json(serde_json::json!({"requests": requests, "unanswered": unanswered})).into_response()
}

/// A question between gateways. It and its answer are JSON, so that versions can add fields.
#[derive(Debug, Serialize, Deserialize)]
enum Wanted {
    Request(String),
    List(Order),
}

/// Returns the answers of all gateways, and the names of those that have not answered.
async fn ask_all<T: DeserializeOwned>(
    gateway: &Arc<Gateway>,
    wanted: Wanted,
) -> (Vec<T>, Vec<String>) {
    let question = serde_json::to_vec(&wanted).expect("plain data");
    let (own, peers) = tokio::join!(answer(gateway, &question), gateway.mesh().ask(&question));
    let (mut all, mut unanswered) = (
        serde_json::from_slice::<Vec<T>>(&own).unwrap_or_default(),
        Vec::new(),
    );
    for (peer, answer) in peers {
        match answer.and_then(|it| serde_json::from_slice::<Vec<T>>(&it).ok()) {
            Some(items) => all.extend(items),
            None => unanswered.push(peer.to_string()),
        }
    }
    (all, unanswered)
}

/// Answers the questions of peers, one at a time, until the task is aborted.
pub(crate) async fn answer_peers(gateway: Arc<Gateway>) {
    loop {
        let question = gateway.mesh().question().await;
        let answer = answer(&gateway, &question.bytes).await;
        question.answer(&answer);
    }
}

/// Returns a JSON array; nothing for a question of a later version.
async fn answer(gateway: &Arc<Gateway>, question: &[u8]) -> Vec<u8> {
    let (gateway, wanted) = (Arc::clone(gateway), serde_json::from_slice(question));
    // It reads all stored decisions, for which requests must not wait.
    let answer = spawn_blocking(move || {
        let (decisions, name) = (
            gateway.decisions(),
            gateway.router().config().mesh.name.to_string(),
        );
        match wanted? {
            Wanted::List(order) => {
                serde_json::to_vec(&decisions.rows(&name, order == Order::Slow, REQUESTS_MAX))
            }
            Wanted::Request(id) => {
                let mut found = decisions.of_request(&id);
                found
                    .iter_mut()
                    .for_each(|it| it.gateway = Some(name.clone()));
                serde_json::to_vec(&found)
            }
        }
    });
    answer.await.ok().and_then(Result::ok).unwrap_or_default()
}
