//! A gateway in a hundred lines: it embeds the library, joins the mesh, and forwards chat requests to the worker that has most of the
//! prompt in its cache.
//!
//! ```text
//! proxy LISTEN MODEL WORKERS [NAME MESH_LISTEN SEEDS SECRET_FILE]
//! proxy 127.0.0.1:8080 llama http://127.0.0.1:8000,http://127.0.0.1:8001
//! ```
//! A real gateway also sends a request to another worker if the first one does not take it (`gateway/src/proxy/forward.rs`).

use std::error::Error;
use std::sync::Arc;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use covey::request::Api;
use covey::{Choice, Config, Covey, End, Hints, MeshSettings, ModelName, NetConfig, WorkerSpec};
use futures_util::{StreamExt as _, stream};

struct Proxy {
    covey: Arc<Covey>,
    client: reqwest::Client,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    run(&std::env::args().skip(1).collect::<Vec<_>>()).await
}

pub(crate) async fn run(args: &[String]) -> Result<(), Box<dyn Error>> {
    let [listen, model, workers, mesh @ ..] = args else {
        return Err(
            "usage: proxy LISTEN MODEL WORKERS [NAME MESH_LISTEN SEEDS SECRET_FILE]".into(),
        );
    };
    let workers = workers
        .split(',')
        .map(WorkerSpec::parse)
        .collect::<Result<_, _>>()?;
    let mut config = Config::new(vec![ModelName::new(model)?], workers);
    if let [name, listen, seeds, secret] = mesh {
        let seeds = seeds.split(',').map(str::to_owned).collect();
        let secret = covey::load_secret(secret.as_ref())?;
        config.mesh = MeshSettings::new(
            name,
            NetConfig {
                listen: listen.parse()?,
                advertise: None,
                seeds,
                secret,
            },
        )?;
    }
    let client = covey::runtime::workers::http_client(|builder| builder)?;
    let proxy = Arc::new(Proxy {
        covey: Covey::start(config)?,
        client,
    });
    let router = Router::new()
        .route("/v1/chat/completions", post(chat))
        .route("/readyz", get(ready));
    let listener = tokio::net::TcpListener::bind(listen).await?;
    Ok(axum::serve(listener, router.with_state(proxy)).await?)
}

async fn ready(State(proxy): State<Arc<Proxy>>) -> StatusCode {
    if proxy.covey.is_ready() {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    }
}

async fn chat(State(proxy): State<Arc<Proxy>>, body: Bytes) -> Response {
    let prompt = proxy.covey.prompt(Some(Api::Chat), &body);
    let mut choice = match proxy.covey.route(&prompt, &Hints::default()) {
        Ok(choice) => choice,
        Err(none) => return (StatusCode::SERVICE_UNAVAILABLE, none.to_string()).into_response(),
    };
    let url = format!("{}/v1/chat/completions", choice.worker().url);
    let request = proxy
        .client
        .post(url)
        .header(header::CONTENT_TYPE, "application/json")
        .body(body);
    let response = match request.send().await {
        Ok(response) => response,
        Err(error) if error.is_connect() => {
            choice.unreachable();
            return StatusCode::BAD_GATEWAY.into_response();
        }
        Err(_) => {
            choice.finished(End::Failed);
            return StatusCode::BAD_GATEWAY.into_response();
        }
    };
    choice.responded(response.status().as_u16());
    let status = response.status();
    let kind = response.headers().get(header::CONTENT_TYPE).cloned();
    let mut reply = Body::from_stream(forwarded(response, choice)).into_response();
    *reply.status_mut() = status;
    reply
        .headers_mut()
        .extend(kind.map(|kind| (header::CONTENT_TYPE, kind)));
    reply
}

/// Passes the body on and lets the library read it.
fn forwarded(
    response: reqwest::Response,
    choice: Choice,
) -> impl stream::Stream<Item = reqwest::Result<Bytes>> {
    stream::unfold(
        (response.bytes_stream(), Some(choice)),
        |(mut body, mut choice)| async move {
            let part = body.next().await;
            match &part {
                Some(Ok(bytes)) => choice.as_mut()?.read(bytes, false),
                Some(Err(_)) => choice.take()?.finished(End::Failed),
                None => choice.take()?.finished(End::Completed),
            }
            Some((part?, (body, choice)))
        },
    )
}
