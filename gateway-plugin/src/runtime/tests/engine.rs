//! [`FakeEngine`]: an HTTP server whose responses a test sets.

use std::collections::HashMap;
use std::sync::Arc;

use axum::extract::Request;
use http::StatusCode;
use http::header::AUTHORIZATION;
use parking_lot::Mutex;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// A pseudo status code that makes a route hang.
pub(super) const HANGS: u16 = 0;

#[derive(Default)]
struct Route {
    /// The status and body, or `None` to respond with 404.
    response: Option<(u16, String)>,
    requests: usize,
    has_key: bool,
}

/// A healthy engine with the model `a`.
pub(super) struct FakeEngine {
    pub(super) url: String,
    routes: Arc<Mutex<HashMap<String, Route>>>,
    _server: JoinSet<()>,
}

impl FakeEngine {
    pub(super) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));

        let routes = Arc::<Mutex<HashMap<String, Route>>>::default();
        let shared = Arc::clone(&routes);
        let app = axum::Router::new().fallback(move |request: Request| {
            let mut routes = shared.lock();
            let route = routes.entry(request.uri().path().to_owned()).or_default();
            route.requests += 1;
            route.has_key = request.headers().contains_key(AUTHORIZATION);
            let (status, body) = route.response.clone().unwrap_or((404, String::new()));
            // `{n}` expands to the request count, which simulates a growing counter.
            let body = body.replace("{n}", &route.requests.to_string());
            async move {
                match StatusCode::from_u16(status) {
                    Ok(status) => (status, body),
                    Err(_) => std::future::pending().await,
                }
            }
        });

        let mut server = JoinSet::new();
        server.spawn(async { axum::serve(listener, app).await.expect("a server") });
        let engine = Self {
            url,
            routes,
            _server: server,
        };

        engine.set("/health", 200, "");
        engine.set("/metrics", 200, "process_start_time_seconds 1\n");
        engine.serve(&["a"]);
        engine
    }

    pub(super) fn set(&self, path: &str, status: u16, body: impl ToString) {
        self.routes
            .lock()
            .entry(path.to_owned())
            .or_default()
            .response = Some((status, body.to_string()));
    }

    /// Sets the base model and its adapters.
    pub(super) fn serve(&self, names: &[&str]) {
        let card = |name: &&str| json!({"id": name, "parent": (*name != names[0]).then_some(names[0]), "max_model_len": 2_048});
        self.set(
            "/v1/models",
            200,
            json!({"data": names.iter().map(card).collect::<Vec<_>>()}),
        );
    }

    pub(super) fn requests(&self, path: &str) -> usize {
        self.routes
            .lock()
            .get(path)
            .map_or(0, |route| route.requests)
    }

    /// Returns whether the last request for a path had an API key.
    pub(super) fn got_key(&self, path: &str) -> bool {
        self.routes
            .lock()
            .get(path)
            .is_some_and(|route| route.has_key)
    }

    /// Waits for further requests for a path.
    pub(super) async fn await_requests(&self, path: &str, count: usize) {
        let goal = self.requests(path) + count;
        super::until(path, || self.requests(path) >= goal).await;
    }
}
