//! Operator endpoints that mirror vLLM 0.32: loading LoRA adapters, sleep mode, and resetting the prefix cache.

use std::sync::Arc;

use axum::extract::State;
use axum::routing::post;
use axum::{Json, Router};
use serde_json::{Value, json};

use super::driver::Fault;
use super::error::ApiError;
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
    server.models.load(parse_adapter(body)?)?;
    Ok("Success")
}

async fn unload(State(server): State<Arc<Server>>, body: Body) -> Result<&'static str, ApiError> {
    server.models.unload(&parse_adapter(body)?)?;
    Ok("Success")
}

/// Clears the caches, and holds new requests until `/wake_up`. Unlike in vLLM, running requests finish normally, and a
/// busy engine keeps its cache.
async fn sleep(State(server): State<Arc<Server>>) -> Json<Value> {
    server.is_awake.send_replace(false);
    server.ranks.apply_to_all(Fault::Reset);
    Json(json!({"status": "sleeping", "level": 1}))
}

async fn wake_up(State(server): State<Arc<Server>>) -> Json<Value> {
    server.is_awake.send_replace(true);
    Json(json!({"status": "awake", "tags": null}))
}

/// Clears the caches. If blocks are in use, the status is still 200 and the body reports the failure.
async fn reset(State(server): State<Arc<Server>>) -> Json<Value> {
    Json(json!({"success": server.ranks.apply_to_all(Fault::Reset)}))
}

fn parse_adapter(body: Body) -> Result<Adapter, ApiError> {
    serde_json::from_slice(&body?).map_err(|error| {
        ApiError::bad_request(
            "body",
            &format!("the body does not specify an adapter: {error}"),
        )
    })
}
