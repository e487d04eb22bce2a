//! The dashboard's HTTP routes: its static files, a plain text fallback, and the JSON API that supplies mesh snapshots.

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

/// The content security policy, which restricts pages to resources from the same origin.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; \
                      base-uri 'none'; frame-ancestors 'none'; form-action 'none'";

/// The maximum length of a worker search, in bytes. The text is matched against every worker.
const SEARCH_BYTES_MAX: usize = 1_024;

/// Response of `/api/info`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Info {
    /// `live` or `playback`.
    pub mode: String,
    /// Where the snapshots come from: a gateway name, a simulation seed or a file name.
    pub label: String,
    /// The Covey version.
    pub package_version: String,
}

/// A recording: snapshots as JSON lines.
pub type Recording = Bytes;

#[derive(Clone)]
struct DashboardState {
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
        .layer(axum::middleware::map_response(add_security_headers))
        .with_state(DashboardState {
            info,
            history,
            recording,
            search: Arc::default(),
        })
}

async fn add_security_headers(mut response: Response) -> Response {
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

async fn api_info(State(state): State<DashboardState>) -> Response {
    axum::Json(state.info).into_response()
}

/// Serves the latest snapshot as JSON.
async fn api_snapshot(State(state): State<DashboardState>) -> Response {
    match state.history.latest_json() {
        Some(json) => ([(CONTENT_TYPE, "application/json")], json).into_response(),
        None => (
            StatusCode::SERVICE_UNAVAILABLE,
            "there is no snapshot yet: try again in a second\n",
        )
            .into_response(),
    }
}

#[derive(Deserialize)]
struct SnapshotsQuery {
    after: Option<u64>,
}

/// Streams snapshots as server-sent events, resuming after the last one that the client received.
async fn api_snapshots(
    State(state): State<DashboardState>,
    Query(query): Query<SnapshotsQuery>,
    headers: HeaderMap,
) -> Response {
    // A reconnecting browser reuses the original URL, so its `Last-Event-ID` header takes precedence over the query.
    let last_event_id = headers
        .get("last-event-id")
        .and_then(|id| id.to_str().ok()?.trim().parse().ok());

    match state.history.events(last_event_id.or(query.after)) {
        Some(events) => (
            [(CONTENT_TYPE, "text/event-stream")],
            Body::from_stream(events),
        )
            .into_response(),
        None => {
            let message = format!(
                "there are already {CLIENTS_MAX} readers: close some, or use /api/snapshot\n"
            );
            (StatusCode::SERVICE_UNAVAILABLE, message).into_response()
        }
    }
}

#[derive(Deserialize)]
struct SearchQuery {
    #[serde(default)]
    search: String,
    sort: Option<WorkerOrder>,
}

/// Searches all workers, including those that a snapshot omits. Responds with 503 if there is no live snapshot.
async fn api_workers(
    State(state): State<DashboardState>,
    Query(query): Query<SearchQuery>,
) -> Response {
    if query.search.len() > SEARCH_BYTES_MAX {
        return (StatusCode::URI_TOO_LONG, "the search text is too long\n").into_response();
    }

    // A search scans every gateway's report on every worker, so only one runs at a time. The blocking task owns the
    // guard, because it keeps running if the client disconnects.
    let search_guard = state.search.lock_owned().await;
    let search = move || {
        let _search_guard = search_guard;
        state.history.search(&query.search, query.sort)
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

/// Serves the loaded recording, or else the stored history, as JSON lines.
async fn api_recording(State(state): State<DashboardState>) -> Response {
    let body = if let Some(recording) = state.recording {
        Body::from(recording)
    } else {
        let lines = state.history.recording().map(Ok::<_, Infallible>);
        Body::from_stream(stream::iter(lines))
    };
    ([(CONTENT_TYPE, "application/x-ndjson")], body).into_response()
}
