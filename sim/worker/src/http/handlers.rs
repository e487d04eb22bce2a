//! The worker's routing table, and its handlers for inference, monitoring and fault injection.
//!
//! A *rank* is one of the worker's data-parallel engines. With prefill/decode (P/D) disaggregation, a prefill worker
//! *offers* a prompt's KV blocks, and a decode worker *receives* them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::extract::{DefaultBodyLimit, Path, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use covey_engine::{KvBlock, payload};
use serde_json::{Value, json};

use super::completion::Completion;
use super::driver::Fault;
use super::error::ApiError;
use super::reply::{self, Reply};
use super::route::Route;
use super::{Body, Server, control, metrics};
use crate::BODY_BYTES_MAX;

/// Builds the routing table. Routes under `/covey` are specific to this simulator, and the rest mirror vLLM.
pub(super) fn routes(server: Arc<Server>) -> Router {
    Router::new()
        .route(
            "/v1/chat/completions",
            post(|server, headers, body| complete(Route::Chat, server, headers, body)),
        )
        .route(
            "/v1/completions",
            post(|server, headers, body| complete(Route::Text, server, headers, body)),
        )
        .route("/v1/messages", post(create_message))
        .route("/v1/messages/count_tokens", post(count_tokens))
        .route(
            "/v1/responses",
            post(|server, headers, body| complete(Route::Responses, server, headers, body)),
        )
        .route(
            "/v1/chat/completions/render",
            post(|server, body| render(Route::Chat, server, body)),
        )
        .route(
            "/v1/completions/render",
            post(|server, body| render(Route::Text, server, body)),
        )
        .route("/v1/models", get(list_models))
        .route("/kv_event_sources", get(event_sources))
        .merge(control::routes())
        .route("/health", get(|| async {}))
        .route("/metrics", get(scrape))
        .route("/metrics/", get(scrape))
        .route("/covey/truth", get(truth))
        .route("/covey/fault", post(inject_fault))
        .route("/covey/transfer/{id}", get(claim_blocks))
        .fallback(|| async { ApiError::new(StatusCode::NOT_FOUND, None, "no such route") })
        .method_not_allowed_fallback(|| async {
            ApiError::new(StatusCode::METHOD_NOT_ALLOWED, None, "method not allowed")
        })
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .with_state(server)
}

/// Handles an inference request: validates it, receives its KV blocks if necessary, and runs it on one rank.
async fn complete(
    route: Route,
    State(server): State<Arc<Server>>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let mut request = Completion::parse(route, &body?, &server.tokenizer)?;
    if server.is_draining.load(Ordering::Relaxed) {
        // Imitates vLLM's response during a graceful shutdown.
        return Err(ApiError::internal(
            "cannot schedule new futures after shutdown",
        ));
    }
    if let Some(adapter) = server.models.validate(&request)? {
        // A LoRA adapter must not share blocks with the base model. Unlike vLLM, we report its name as a cache salt.
        request.job = request.job.salted(&adapter);
    }

    wait_until_awake(&server).await;
    let (rank, driver) = server.ranks.select(&headers)?;

    if server.transfers.must_receive(request.transfer.as_ref())? {
        match server.transfers.receive(request.transfer.as_ref()).await {
            Ok(()) => request.job = request.job.received(),
            // By this point vLLM has already sent a stream's headers, so it reports the error as an event.
            Err(error) if request.stream => return Ok(error.to_event_stream()),
            Err(error) => return Err(error),
        }
    }

    let offer = match server.transfers.offer(request.transfer.as_ref()) {
        Ok(offer) => offer,
        Err(error) => {
            // The request reused a transfer ID (`bootstrap_room`), which crashes SGLang's scheduler.
            driver.apply(Fault::Restart { clock_back_s: 0.0 });
            return Err(error);
        }
    };

    let handle = driver.submit(request.job.clone())?;
    let model = request
        .model
        .as_ref()
        .unwrap_or(&server.models.base)
        .clone();
    let reply = Reply::new(
        request,
        handle,
        &model,
        &fingerprint(&server.id, rank),
        server.omits_cached_tokens,
    );

    if let Some(offer) = offer {
        let body = reply.into_json().await?;
        Ok(Json(offer.complete(body).await).into_response())
    } else if reply.is_streaming() {
        Ok(reply.into_stream())
    } else {
        Ok(Json(reply.into_json().await?).into_response())
    }
}

async fn create_message(server: State<Arc<Server>>, headers: HeaderMap, body: Body) -> Response {
    let result = complete(Route::Messages, server, headers, body).await;
    result.unwrap_or_else(ApiError::into_messages_response)
}

async fn count_tokens(State(server): State<Arc<Server>>, body: Body) -> Response {
    let request = body
        .map_err(ApiError::from)
        .and_then(|body| Completion::parse(Route::Messages, &body, &server.tokenizer));

    match request {
        Ok(request) => Json(json!({"input_tokens": request.job.prompt_tokens()})).into_response(),
        Err(error) => error.into_messages_response(),
    }
}

async fn wait_until_awake(server: &Server) {
    let mut receiver = server.is_awake.subscribe();
    // The server owns the sender, so the channel is never closed.
    let _ = receiver.wait_for(|is_awake| *is_awake).await;
}

/// Returns the `system_fingerprint`, which tells a client which worker and rank served it.
fn fingerprint(worker_id: &str, rank: usize) -> String {
    if rank == 0 {
        worker_id.to_owned()
    } else {
        format!("{worker_id}#{rank}")
    }
}

/// Lets a decode worker claim the KV blocks that this worker offers. Each offer can be claimed once.
async fn claim_blocks(
    State(server): State<Arc<Server>>,
    Path(id): Path<String>,
) -> Result<Json<Value>, ApiError> {
    server.transfers.claim(&id).await?;
    Ok(Json(json!({"ok": true})))
}

/// Tokenizes a request without running it.
async fn render(
    route: Route,
    State(server): State<Arc<Server>>,
    body: Body,
) -> Result<Json<Value>, ApiError> {
    let request = Completion::parse(route, &body?, &server.tokenizer)?;
    Ok(Json(reply::render_body(&request, &server.models.base)))
}

async fn list_models(State(server): State<Arc<Server>>) -> Json<Value> {
    Json(server.models.list())
}

async fn event_sources(State(server): State<Arc<Server>>) -> Json<Value> {
    Json(server.event_sources.clone())
}

async fn scrape(State(server): State<Arc<Server>>) -> Response {
    let text = metrics::render(
        &server.ranks,
        &server.models,
        server.reported_cache_tokens,
        *server.is_awake.borrow(),
    );
    let headers = [(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    (headers, text).into_response()
}

/// Returns the ground truth for tests: the cache contents of the requested rank, or of rank 0 by default.
async fn truth(
    State(server): State<Arc<Server>>,
    headers: HeaderMap,
) -> Result<Json<Value>, ApiError> {
    let rank = server.ranks.requested(&headers)?.unwrap_or(0);
    let driver = &server.ranks.all()[rank];
    let (truth, started_unix_s) = driver.truth().await;

    Ok(Json(json!({
        "position": truth.position,
        // The boot ID. Positions are only comparable if the engine did not restart in between.
        "token": format!("{started_unix_s:.3}"),
        "block_tokens": driver.config().block_tokens,
        "blocks": truth.blocks.iter().map(block_json).collect::<Vec<_>>(),
    })))
}

fn block_json(block: &KvBlock) -> Value {
    json!({
        "hash": block.hash,
        "parent": block.parent,
        "tokens": block.content.tokens.to_vec(),
        "copies": block.copies,
        "group": block.group,
        "medium": payload::medium(block.tier),
    })
}

/// Applies a [`Fault`] to every rank. Responds with 409 if a busy rank could not clear its cache.
async fn inject_fault(
    State(server): State<Arc<Server>>,
    body: Body,
) -> Result<Json<Value>, ApiError> {
    let fault: Fault = serde_json::from_slice(&body?).map_err(|error| {
        ApiError::bad_request(
            "body",
            &format!("the body does not describe a fault: {error}"),
        )
    })?;

    if !server.ranks.apply_to_all(fault) {
        let message = "the cache was not cleared, because the engine is busy: try again later";
        return Err(ApiError::new(StatusCode::CONFLICT, Some("kind"), message));
    }
    Ok(Json(json!({"ok": true})))
}
