//! `/mesh/state` and `/mesh/state/stored`: the replica in pages.
//!
//! Pages contain names and keyed hashes, never prompts.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use covey_crdt::id::WorkerId;
use covey_mesh::inspection::{AfterStored, Hex64, Page, Query as MeshQuery};
use serde::Deserialize;

use crate::gateway::Gateway;

/// Query of `/mesh/state`: the last worker of the previous page.
#[derive(Debug, Deserialize)]
pub(super) struct StateQuery {
    worker: Option<String>,
    rank: Option<u16>,
}

/// Query of `/mesh/state/stored`: a worker, and the last block of the previous page.
#[derive(Debug, Deserialize)]
pub(super) struct StoredQuery {
    worker: String,
    rank: Option<u16>,
    id: Option<Hex64>,
    block: Option<Hex64>,
}

pub(super) async fn serve_state(
    State(gateway): State<Arc<Gateway>>,
    Query(query): Query<StateQuery>,
) -> Response {
    match query
        .worker
        .map(|name| worker(&name, query.rank))
        .transpose()
    {
        Ok(after) => page(&gateway, MeshQuery::State { after }).await,
        Err(reason) => (StatusCode::BAD_REQUEST, reason).into_response(),
    }
}

pub(super) async fn serve_stored(
    State(gateway): State<Arc<Gateway>>,
    Query(query): Query<StoredQuery>,
) -> Response {
    let after = match (query.id, query.block) {
        (None, None) => None,
        (Some(id), Some(block)) => Some(AfterStored { id, block }),
        (None, Some(_)) | (Some(_), None) => {
            return (
                StatusCode::BAD_REQUEST,
                "id and block can only be used together\n",
            )
                .into_response();
        }
    };
    match worker(&query.worker, query.rank) {
        Ok(worker) => page(&gateway, MeshQuery::Stored { worker, after }).await,
        Err(reason) => (StatusCode::BAD_REQUEST, reason).into_response(),
    }
}

fn worker(name: &str, rank: Option<u16>) -> Result<WorkerId, String> {
    WorkerId::new(name, rank.unwrap_or(0)).map_err(|error| format!("worker: {error}\n"))
}

async fn page(gateway: &Gateway, query: MeshQuery) -> Response {
    match gateway.mesh().inspect(query).await {
        Ok(Page::State(page)) => Json(page).into_response(),
        Ok(Page::Stored(page)) => Json(page).into_response(),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into_response(),
    }
}
