//! Paginated dumps of this gateway's replica of the coverage, at `/mesh/state` and `/mesh/state/stored`.
//!
//! Pages contain only names and keyed hashes, never prompts.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use covey_crdt::id::WorkerId;
use covey_mesh::inspection::{Hex64, Page, Query as MeshQuery, StoredCursor};
use serde::Deserialize;

use crate::gateway::Gateway;

/// The pagination cursor for `/mesh/state`: the last worker on the previous page.
#[derive(Debug, Deserialize)]
pub(super) struct StateQuery {
    worker: Option<String>,
    rank: Option<u16>,
}

/// The worker to list at `/mesh/state/stored`. `id` and `block` form the cursor: the last block on the previous page.
#[derive(Debug, Deserialize)]
pub(super) struct StoredQuery {
    worker: String,
    rank: Option<u16>,
    id: Option<Hex64>,
    block: Option<Hex64>,
}

/// Serves one page of workers. Responds with 400 if the cursor is invalid.
pub(super) async fn serve_state(
    State(gateway): State<Arc<Gateway>>,
    Query(query): Query<StateQuery>,
) -> Response {
    let cursor = query.worker.map(|name| parse_worker_id(&name, query.rank));
    match cursor.transpose() {
        Ok(after) => page(&gateway, MeshQuery::State { after }).await,
        Err(reason) => (StatusCode::BAD_REQUEST, reason).into_response(),
    }
}

/// Serves one page of a worker's stored blocks. Responds with 400 if the worker name or cursor is invalid.
pub(super) async fn serve_stored(
    State(gateway): State<Arc<Gateway>>,
    Query(query): Query<StoredQuery>,
) -> Response {
    let after = match (query.id, query.block) {
        (None, None) => None,
        (Some(id), Some(block)) => Some(StoredCursor { id, block }),
        (None, Some(_)) | (Some(_), None) => {
            return (
                StatusCode::BAD_REQUEST,
                "id and block can only be used together\n",
            )
                .into_response();
        }
    };

    match parse_worker_id(&query.worker, query.rank) {
        Ok(worker) => page(&gateway, MeshQuery::Stored { worker, after }).await,
        Err(reason) => (StatusCode::BAD_REQUEST, reason).into_response(),
    }
}

fn parse_worker_id(name: &str, rank: Option<u16>) -> Result<WorkerId, String> {
    WorkerId::new(name, rank.unwrap_or(0)).map_err(|error| format!("worker: {error}\n"))
}

/// Fetches a page from the mesh thread, or responds with 503 if the thread cannot supply it.
async fn page(gateway: &Gateway, query: MeshQuery) -> Response {
    match gateway.mesh().inspect(query).await {
        Ok(Page::State(page)) => Json(page).into_response(),
        Ok(Page::Stored(page)) => Json(page).into_response(),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into_response(),
    }
}
