//! `/decisions` and `/decisions/ID`: the last routing decisions of this gateway, with the results of their requests.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};

use super::printable::printable;
use crate::gateway::Gateway;
use crate::telemetry::DecisionView;

/// Number of decisions listed by default.
const LISTED: usize = 20;
/// Largest number of decisions listed.
const LISTED_MAX: usize = 1_000;
/// Start of the response if there is no decision about a request.
pub(crate) const NO_DECISION: &str = "no decision";

/// Response of both routes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DecisionsReport {
    /// Name of the gateway.
    pub gateway: String,
    /// Decisions, oldest first. A request has one for each worker that was tried.
    pub decisions: Vec<DecisionView>,
}

fn report(gateway: &Gateway, decisions: Vec<DecisionView>) -> Response {
    let gateway = gateway.router().config().mesh.name.to_string();
    Json(DecisionsReport { gateway, decisions }).into_response()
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
    report(&gateway, gateway.decisions().last(worker, count))
}

/// Returns the decisions about one request. 404: there are none.
pub(crate) async fn serve_one(
    State(gateway): State<Arc<Gateway>>,
    Path(id): Path<String>,
) -> Response {
    let decisions = gateway.decisions().of_request(&id);
    if !decisions.is_empty() {
        return report(&gateway, decisions);
    }
    let reason = match gateway.decisions().capacity() {
        0 => format!("{NO_DECISION} is stored by this gateway: the setting decisions is 0\n"),
        count => {
            format!(
                "{NO_DECISION} about request {} among the last {count} (setting decisions)\n",
                printable(&id)
            )
        }
    };
    (StatusCode::NOT_FOUND, reason).into_response()
}
