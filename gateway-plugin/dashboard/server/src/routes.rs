//! The dashboard's HTTP routes: its static files, a page without scripts, and the JSON API that supplies mesh snapshots.

use std::iter::once;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::header::{
    ACCEPT, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, REFRESH,
    X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get};
use bytes::Bytes;
use covey_status::WorkerOrder;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use super::history::{CLIENTS_MAX, History};
use super::{assets, gzip};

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
    let status = "The text status is only available from a running gateway.\n";
    let plain = get(async move |headers: HeaderMap| plain_page(status, &headers));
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
    assets::serve("index.html", &headers)
}

async fn asset(Path(name): Path<String>, headers: HeaderMap) -> Response {
    assets::serve(&format!("assets/{name}"), &headers)
}

/// Returns `status` as plain text. A browser, which `request` identifies by accepting HTML, instead gets a page that fits
/// a phone and reloads every two seconds.
pub fn plain_page(status: &str, request: &HeaderMap) -> Response {
    let accepted = request.get(ACCEPT).and_then(|value| value.to_str().ok());
    if !accepted.is_some_and(|types| types.contains("text/html")) {
        return status.to_owned().into_response();
    }

    let text = status.replace('&', "&amp;").replace('<', "&lt;");
    let page = format!(
        r#"<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width">
<title>Covey status</title>
<link rel="stylesheet" href="assets/document.css">
<pre class="status">{text}</pre>
"#
    );
    ([(CONTENT_TYPE, assets::HTML), (REFRESH, "2")], page).into_response()
}

async fn api_info(State(state): State<DashboardState>) -> Response {
    axum::Json(state.info).into_response()
}

#[derive(Deserialize)]
struct SnapshotsQuery {
    /// The sequence number of the last snapshot that the client has.
    after: Option<u64>,
}

/// Serves the latest snapshot as JSON, or status 204 if the client already has it.
async fn api_snapshot(
    State(state): State<DashboardState>,
    Query(query): Query<SnapshotsQuery>,
    headers: HeaderMap,
) -> Response {
    if let Some(seq) = query.after {
        state.history.record_poll();
        if state.history.latest().is_some_and(|last| last.seq == seq) {
            return StatusCode::NO_CONTENT.into_response();
        }
    }

    match state.history.latest_json() {
        Some(json) => gzip::respond(&headers, "application/json", once(json)),
        None => (
            StatusCode::SERVICE_UNAVAILABLE,
            "there is no snapshot yet: try again in a second\n",
        )
            .into_response(),
    }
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
async fn api_recording(
    State(state): State<DashboardState>,
    Query(query): Query<SnapshotsQuery>,
    headers: HeaderMap,
) -> Response {
    const JSON_LINES: &str = "application/x-ndjson";

    if let Some(recording) = state.recording {
        return ([(CONTENT_TYPE, JSON_LINES)], recording).into_response();
    }
    let lines = state.history.recording(query.after.unwrap_or(0));
    gzip::respond(&headers, JSON_LINES, lines)
}
