//! `/trace` and `/trace/stop`: the requests of this gateway as a stream of JSON lines, for `covey trace`.
//!
//! Both are POST requests, so they need the admin token: the stream has the hashes of the mesh, whose key can be known.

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

/// Streams the requests that arrive from now on. 503: there are too many recorders.
pub(super) async fn serve_start(State(gateway): State<Arc<Gateway>>) -> Response {
    let Some(recorder) = gateway.telemetry.recorders.start() else {
        let reason = format!("{RECORDERS_MAX} recordings are running already: stop one of them\n");
        return (StatusCode::SERVICE_UNAVAILABLE, reason).into_response();
    };
    let start = stream::iter([Message::Start(recorder.id)]);
    let rest = stream::unfold(recorder, |mut recorder| async move {
        Some((recorder.next().await?, recorder))
    });
    let lines = start.chain(rest).map(|message| {
        let line = serde_json::to_string(&message).expect("plain data serializes");
        Ok::<_, Infallible>(line + "\n")
    });
    let body = Body::from_stream(lines);
    ([(CONTENT_TYPE, "application/x-ndjson")], body).into_response()
}

/// Stops the recording with this number. Its stream ends after the requests in flight.
pub(super) async fn serve_stop(State(gateway): State<Arc<Gateway>>, Json(id): Json<u64>) {
    gateway.telemetry.recorders.stop(id);
}
