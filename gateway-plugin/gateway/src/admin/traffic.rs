//! The `/trace` and `/trace/stop` endpoints, which stream this gateway's requests to `covey trace` as JSON lines.
//!
//! Both use POST so that they require the admin token. The stream contains prompt block hashes, which anyone who knows
//! the mesh's hash key could test against guessed prompts.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt as _, stream};

use crate::gateway::Gateway;
use crate::traffic::recorders::{Message, RECORDERS_MAX};

/// Streams a recording ID, followed by the requests that arrive from now on. Responds with 503 if too many recordings
/// are running.
pub(super) async fn serve_start(State(gateway): State<Arc<Gateway>>) -> Response {
    let Some(recorder) = gateway.telemetry.recorders.start() else {
        let reason = format!("{RECORDERS_MAX} recordings are already running: stop one of them\n");
        return (StatusCode::SERVICE_UNAVAILABLE, reason).into_response();
    };

    let start = stream::iter([Message::Start(recorder.id)]);
    let rest = stream::unfold(recorder, |mut recorder| async move {
        Some((recorder.next().await?, recorder))
    });
    let lines = start.chain(rest).map(|message| {
        let line = serde_json::to_string(&message).expect("plain data should serialize to JSON");
        Ok::<_, Infallible>(line + "\n")
    });

    let body = Body::from_stream(lines);
    ([(CONTENT_TYPE, "application/x-ndjson")], body).into_response()
}

/// Stops the recording with this ID. Its stream ends once the requests in flight have finished.
pub(super) async fn serve_stop(State(gateway): State<Arc<Gateway>>, Json(id): Json<u64>) {
    gateway.telemetry.recorders.stop(id);
}
