//! The admin HTTP server: metrics, health checks, status reports, worker management and the dashboard. The command-line
//! tools in [`crate::cli`] are its clients.
//!
//! Only `/reload`, `/trace`, `POST /workers/…` and `/test/…` change the gateway. The test routes
//! require `--test-hooks`.

mod assessment;
pub(crate) mod decisions;
pub(crate) mod doctor;
mod guard;
mod handover;
mod local_report;
mod maintenance;
pub(crate) mod peer_queries;
pub(crate) mod printable;
pub(crate) mod report;
mod rollout;
pub(crate) mod server;
pub(crate) mod settings;
pub(crate) mod snapshots;
mod state;
#[cfg(debug_assertions)]
mod test_hooks;
mod traffic;
pub(crate) mod workers;

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::header::{ACCEPT, CONTENT_TYPE};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use covey_dashboard::History;
use tokio::task::spawn_blocking;

pub use crate::telemetry::decisions::DecisionsReport;
pub use assessment::Assessment;
pub use doctor::DoctorReport;
pub use report::MeshReport;
pub use rollout::Rollout;

use crate::gateway::Gateway;
use crate::lifecycle::Readiness;
use crate::reload::cache_size_warning;
use crate::telemetry::metrics::{self, Scrape};

/// Formats a report as `covey status` prints it. The caller supplies this function, because the command-line tools
/// depend on this module.
type RenderStatus = fn(&MeshReport) -> String;

/// Returns the routes for monitoring, which show no requests and change nothing. The metrics port serves only these.
pub(crate) fn monitoring_router(gateway: &Arc<Gateway>, history: &Arc<History>) -> Router {
    let metrics_state = (Arc::clone(gateway), Arc::clone(history));
    Router::new()
        .route("/metrics", get(serve_metrics).with_state(metrics_state))
        .route("/healthz", get(async || "ok\n"))
        .route("/readyz", get(readyz).with_state(Arc::clone(gateway)))
}

/// Returns all admin routes, behind the access checks in [`guard`].
pub(crate) fn router(
    gateway: Arc<Gateway>,
    history: &Arc<History>,
    render_status: RenderStatus,
) -> Router {
    #[cfg(debug_assertions)]
    let mesh_under_test = gateway.config().test_hooks.then(|| gateway.mesh().clone());
    let guard = from_fn_with_state(Arc::clone(&gateway), guard::protect);
    let report_state = (Arc::clone(&gateway), Arc::clone(history));

    let info = covey_dashboard::Info {
        mode: "live".to_owned(),
        label: gateway.router().config().mesh.name.to_string(),
        package_version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    let plain = get(move |state, headers| serve_plain(state, headers, render_status))
        .with_state(report_state.clone());
    let dashboard = covey_dashboard::router_with_plain_page(info, Arc::clone(history), None, plain);

    let router = Router::new()
        .route("/mesh", get(serve_mesh).with_state(report_state.clone()))
        .route("/doctor", get(doctor::serve).with_state(report_state))
        .route("/decisions", get(decisions::serve_last))
        .route("/decisions/{*id}", get(decisions::serve_one))
        .route("/api/requests", get(decisions::serve_requests))
        .route("/api/requests/{*id}", get(decisions::serve_text))
        .route("/feeds", get(serve_feeds))
        .route("/workers/requests", get(workers::serve_requests))
        .route("/workers/add", post(workers::serve_add))
        .route("/workers/drain", post(workers::serve_drain))
        .route("/workers/disable", post(maintenance::serve_disable))
        .route("/workers/enable", post(maintenance::serve_enable))
        .route("/workers/remove", post(workers::serve_remove))
        .route("/workers/forget", post(workers::serve_forget))
        .route("/trace", post(traffic::serve_start))
        .route("/trace/stop", post(traffic::serve_stop))
        .route("/reload", post(reload))
        .route("/mesh/state", get(state::serve_state))
        .route("/mesh/state/stored", get(state::serve_stored))
        .with_state(Arc::clone(&gateway))
        .merge(monitoring_router(&gateway, history))
        .merge(dashboard);

    #[cfg(debug_assertions)]
    let router = router.merge(mesh_under_test.map(test_hooks::router).unwrap_or_default());
    router.layer(guard)
}

/// Reloads the configuration. Responds with the changed settings that need a restart, or with 422 and the error.
async fn reload(State(gateway): State<Arc<Gateway>>) -> Response {
    let router = Arc::clone(gateway.router());
    match spawn_blocking(move || gateway.reload()).await {
        Ok(Ok(needs_restart)) => {
            let mut body = serde_json::json!({"needs_restart": needs_restart});
            if let Some(warning) = cache_size_warning(&router) {
                body["warning"] = warning.into();
            }
            axum::Json(body).into_response()
        }
        Ok(Err(error)) => (StatusCode::UNPROCESSABLE_ENTITY, format!("{error}\n")).into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

/// The readiness probe. Responds with 503 and the reason while the gateway should not receive traffic.
async fn readyz(State(gateway): State<Arc<Gateway>>) -> Response {
    let (readiness, text) = gateway.lifecycle.readiness_text();
    let status = if readiness == Readiness::Ready {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    (status, text).into_response()
}

/// Serves all metrics: as OpenMetrics if the client accepts it, and otherwise in the classic Prometheus text format.
async fn serve_metrics(
    State((gateway, history)): State<(Arc<Gateway>, Arc<History>)>,
    headers: HeaderMap,
) -> Response {
    let accepted = headers
        .get(ACCEPT)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    let wants_open_metrics = accepted.contains("application/openmetrics-text");
    let content_type = if wants_open_metrics {
        "application/openmetrics-text; version=1.0.0; charset=utf-8"
    } else {
        "text/plain; version=0.0.4; charset=utf-8"
    };

    let scrape = Scrape {
        status: gateway.status().await,
        snapshot: history.latest(),
        covey: Arc::clone(gateway.covey()),
        telemetry: Arc::clone(&gateway.telemetry),
        lifecycle: Arc::clone(&gateway.lifecycle),
        budgets: Arc::clone(&gateway.frontend.budgets),
        keys: gateway.frontend.keys.usage(),
        needs_restart: gateway.config().needs_restart.len(),
    };

    let text = metrics::text(scrape);
    let text = if wants_open_metrics {
        text
    } else {
        metrics::to_prometheus_text(&text)
    };
    ([(CONTENT_TYPE, content_type)], text).into_response()
}

/// Serves the text of `covey status`, for browsers without JavaScript.
async fn serve_plain(
    State((gateway, history)): State<(Arc<Gateway>, Arc<History>)>,
    headers: HeaderMap,
    render_status: RenderStatus,
) -> Response {
    let status = gateway.status().await;

    // Sanitizing the report visits every worker, which must not block requests in a large fleet.
    let rendering = spawn_blocking(move || {
        let report = MeshReport::collect(&gateway, &status, &history);
        render_status(&printable::printable_report(&report))
    });
    match rendering.await {
        Ok(text) => covey_dashboard::plain_page(&text, &headers),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

/// Lists this gateway's KV event subscribers.
async fn serve_feeds(State(gateway): State<Arc<Gateway>>) -> Response {
    let body = serde_json::to_string(&gateway.covey().subscribers())
        .expect("plain data should serialize to JSON");
    ([(CONTENT_TYPE, "application/json")], body).into_response()
}

/// Serves the [`MeshReport`] behind `covey status`.
async fn serve_mesh(State((gateway, history)): State<(Arc<Gateway>, Arc<History>)>) -> Response {
    let status = gateway.status().await;
    let report = MeshReport::collect(&gateway, &status, &history);
    let body = serde_json::to_string(&report).expect("plain data should serialize to JSON");
    ([(CONTENT_TYPE, "application/json")], body).into_response()
}
