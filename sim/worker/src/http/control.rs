//! Routes with which operators control a worker, as in vLLM 0.32: adapters, sleep, and the reset of
//! the cache.

use std::sync::Arc;

use axum::extract::State;
use axum::routing::post;
use axum::{Json, Router};
use serde_json::{Value, json};

use super::error::ApiError;
use super::host::Fault;
use super::models::Adapter;
use super::{Body, Server};

pub(super) fn routes() -> Router<Arc<Server>> {
    Router::new()
        .route("/v1/load_lora_adapter", post(load))
        .route("/v1/unload_lora_adapter", post(unload))
        .route("/sleep", post(sleep))
        .route("/wake_up", post(wake_up))
        .route("/reset_prefix_cache", post(reset))
}

async fn load(State(server): State<Arc<Server>>, body: Body) -> Result<&'static str, ApiError> {
    server.models.load(adapter(body)?).map(|()| "Success")
}

async fn unload(State(server): State<Arc<Server>>, body: Body) -> Result<&'static str, ApiError> {
    server.models.unload(&adapter(body)?).map(|()| "Success")
}

/// Makes new requests wait. Unlike in vLLM, running requests end normally, and keep the cache from
/// being cleared.
async fn sleep(State(server): State<Arc<Server>>) -> Json<Value> {
    server.is_awake.send_replace(false);
    clear_caches(&server);
    Json(json!({"status": "sleeping", "level": 1}))
}

async fn wake_up(State(server): State<Arc<Server>>) -> Json<Value> {
    server.is_awake.send_replace(true);
    Json(json!({"status": "awake", "tags": null}))
}

/// Clears the caches. The status is 200 also if blocks are in use.
async fn reset(State(server): State<Arc<Server>>) -> Json<Value> {
    Json(json!({"success": clear_caches(&server)}))
}

/// Returns whether the caches of all ranks were cleared.
fn clear_caches(server: &Server) -> bool {
    server
        .ranks
        .all()
        .iter()
        .filter(|host| !host.apply(Fault::Reset))
        .count()
        == 0
}

fn adapter(body: Body) -> Result<Adapter, ApiError> {
    serde_json::from_slice(&body?)
        .map_err(|error| ApiError::bad("body", &format!("the body names no adapter: {error}")))
}
