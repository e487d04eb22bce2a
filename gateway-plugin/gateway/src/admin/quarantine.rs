//! Lists and releases the requests that are quarantined because they crashed engines.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use tracing::info;

use crate::gateway::Gateway;

/// An element of the array at `/quarantine`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct QuarantineEntry {
    pub(crate) id: String,
    /// The name of the API key, or `None` if the request had none or this gateway does not know it.
    pub(crate) tenant: Option<String>,
    /// The engines that crashed.
    pub(crate) workers: Vec<String>,
    pub(crate) remaining_s: u64,
}

/// The body of `/quarantine/clear`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ClearRequest {
    id: Option<String>,
    #[serde(default)]
    all: bool,
}

pub(super) async fn serve_list(State(gateway): State<Arc<Gateway>>) -> Json<Vec<QuarantineEntry>> {
    let config = gateway.config();
    let entries = gateway
        .covey()
        .quarantine()
        .entries()
        .into_iter()
        .map(|request| {
            let key = config
                .keys
                .iter()
                .find(|key| key.tenant().id == request.tenant);
            QuarantineEntry {
                id: request.id,
                tenant: key.map(|key| key.name.clone()),
                workers: request.workers,
                remaining_s: request.remaining.as_secs(),
            }
        });
    Json(entries.collect())
}

/// Releases one request or all of them. Responds with 404 if the given request is not quarantined.
pub(super) async fn serve_clear(
    State(gateway): State<Arc<Gateway>>,
    Json(request): Json<ClearRequest>,
) -> (StatusCode, String) {
    if request.all == request.id.is_some() {
        let message = "the body must be either {\"id\": \"ID\"} or {\"all\": true}\n";
        return (StatusCode::UNPROCESSABLE_ENTITY, message.to_owned());
    }

    let quarantine = gateway.covey().quarantine();
    let ids = match request.id {
        Some(id) => vec![id],
        None => quarantine
            .entries()
            .into_iter()
            .map(|entry| entry.id)
            .collect(),
    };

    let mut released = 0;
    for id in ids {
        if quarantine.clear(&id) {
            info!(id, "an operator released a request from quarantine");
            released += 1;
        }
    }

    if released == 0 && !request.all {
        let message = "no request with this ID is quarantined: see `covey quarantine list`\n";
        return (StatusCode::NOT_FOUND, message.to_owned());
    }
    (
        StatusCode::OK,
        format!("requests released from quarantine: {released}\n"),
    )
}
