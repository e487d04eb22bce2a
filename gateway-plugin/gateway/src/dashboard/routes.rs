//! Routes of the dashboard.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, REFRESH,
    X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{MethodRouter, get};
use bytes::Bytes;
use covey_status::WorkerOrder;
use futures_util::stream;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use super::assets;
use super::history::{CLIENTS_MAX, History};

/// The pages can only load files from this port.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; \
                      base-uri 'none'; frame-ancestors 'none'; form-action 'none'";

/// Longest text of a search for workers, in bytes. It is compared with each worker.
const SEARCH_BYTES_MAX: usize = 1_024;

/// Response of `/api/info`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Info {
    /// `live` or `playback`.
    pub mode: String,
    /// Source of the snapshots: the name of a gateway, a seed or a file.
    pub label: String,
    /// Version of Covey.
    pub package_version: String,
}

/// A recording: snapshots as JSON lines.
pub type Recording = Bytes;

#[derive(Clone)]
struct Served {
    info: Info,
    history: Arc<History>,
    recording: Option<Recording>,
    /// Held while a search runs.
    search: Arc<Mutex<()>>,
}

/// Returns the dashboard routes for a server without a gateway. The page shows `recording` if there is one, and
/// otherwise the snapshots in `history`.
pub fn router(info: Info, history: Arc<History>, recording: Option<Recording>) -> Router {
    let plain =
        get(async || plain_page("The text status is only available from a running gateway.\n"));
    router_with_plain_page(info, history, recording, plain)
}

/// Like [`router`], but serves `/plain` with the given handler, which should respond with [`plain_page`].
pub fn router_with_plain_page(
    info: Info,
    history: Arc<History>,
    recording: Option<Recording>,
    plain: MethodRouter,
) -> Router {
    Router::new()
        .route("/", get(page))
        .route_service("/plain", plain)
        .route("/assets/{*name}", get(asset))
        .route("/api/info", get(api_info))
        .route("/api/snapshot", get(api_snapshot))
        .route("/api/snapshots", get(api_snapshots))
        .route("/api/workers", get(api_workers))
        .route("/api/recording", get(api_recording))
        .layer(axum::middleware::map_response(guard))
        .with_state(Served {
            info,
            history,
            recording,
            search: Arc::default(),
        })
}

async fn guard(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    headers
        .entry(CACHE_CONTROL)
        .or_insert(HeaderValue::from_static("no-store"));
    response
}

async fn page(headers: HeaderMap) -> Response {
    // The plain page describes how to build the dashboard.
    if assets::is_built() {
        assets::serve("index.html", &headers)
    } else {
        Redirect::to("/plain").into_response()
    }
}

async fn asset(Path(name): Path<String>, headers: HeaderMap) -> Response {
    assets::serve(&format!("assets/{name}"), &headers)
}

/// Returns `status` as a plain text page that browsers reload every two seconds. If this binary has no dashboard, the
/// page also explains how to build it.
pub fn plain_page(status: &str) -> Response {
    let mut text = status.to_owned();
    if !assets::is_built() {
        text.push_str("\nThis binary does not include the dashboard. ");
        text.push_str("To add it, install npm, run `make dashboard` and rebuild Covey.\n");
    }

    ([(REFRESH, "2")], text).into_response()
}

async fn api_info(State(served): State<Served>) -> Response {
    axum::Json(served.info).into_response()
}

async fn api_snapshot(State(served): State<Served>) -> Response {
    match served.history.latest_json() {
        Some(json) => ([(CONTENT_TYPE, "application/json")], json).into_response(),
        None => (
            StatusCode::SERVICE_UNAVAILABLE,
            "there is no snapshot yet: repeat the request in a second\n",
        )
            .into_response(),
    }
}

#[derive(Deserialize)]
struct After {
    after: Option<u64>,
}

async fn api_snapshots(
    State(served): State<Served>,
    Query(query): Query<After>,
    headers: HeaderMap,
) -> Response {
    // After a reconnection, the browser sends the last id, which is more recent than the query.
    let last = headers
        .get("last-event-id")
        .and_then(|id| id.to_str().ok()?.trim().parse().ok());
    match served.history.events(last.or(query.after)) {
        Some(events) => (
            [(CONTENT_TYPE, "text/event-stream")],
            Body::from_stream(events),
        )
            .into_response(),
        None => {
            let full = format!(
                "there are already {CLIENTS_MAX} readers: close some, or use /api/snapshot\n"
            );
            (StatusCode::SERVICE_UNAVAILABLE, full).into_response()
        }
    }
}

#[derive(Deserialize)]
struct Search {
    #[serde(default)]
    search: String,
    sort: Option<WorkerOrder>,
}

async fn api_workers(State(served): State<Served>, Query(query): Query<Search>) -> Response {
    if query.search.len() > SEARCH_BYTES_MAX {
        return (StatusCode::URI_TOO_LONG, "the search text is too long\n").into_response();
    }
    // A search reads the reports of all gateways about all workers, so only one runs at a time. The thread holds the
    // lock, because it continues if the client disconnects.
    let running = served.search.lock_owned().await;
    let search = move || {
        let _running = running;
        served.history.search(&query.search, query.sort)
    };
    match spawn_blocking(search).await {
        Ok(Some(found)) => axum::Json(found).into_response(),
        Ok(None) | Err(_) => (
            StatusCode::SERVICE_UNAVAILABLE,
            "there is no snapshot of a running gateway\n",
        )
            .into_response(),
    }
}

async fn api_recording(State(served): State<Served>) -> Response {
    let lines = served.recording.map_or_else(
        || {
            Body::from_stream(stream::iter(
                served.history.recording().map(Ok::<_, Infallible>),
            ))
        },
        Body::from,
    );
    ([(CONTENT_TYPE, "application/x-ndjson")], lines).into_response()
}
