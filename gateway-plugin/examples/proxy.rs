//! A minimal gateway that embeds Covey, joins the mesh, and forwards chat requests with KV-cache-aware routing.
//!
//! ```text
//! proxy LISTEN WORKERS [NAME MESH_LISTEN SEEDS SECRET_FILE]
//! proxy 127.0.0.1:8080 http://127.0.0.1:8000,http://127.0.0.1:8001
//! ```
//! A real gateway also retries after a status such as 503 (`gateway/src/proxy/forward.rs`).

use std::error::Error;
use std::sync::Arc;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use covey::{Api, Config, Covey, End, Failure, Lease, MeshSettings, SecretFile, WorkerSpec};
use futures_util::{StreamExt as _, stream};

struct Proxy {
    covey: Covey,
    client: reqwest::Client,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    run(&std::env::args().skip(1).collect::<Vec<_>>()).await
}

/// Starts Covey and serves HTTP. Without the mesh arguments, the gateway runs standalone.
pub(crate) async fn run(args: &[String]) -> Result<(), Box<dyn Error>> {
    let [listen, workers, mesh @ ..] = args else {
        return Err("usage: proxy LISTEN WORKERS [NAME MESH_LISTEN SEEDS SECRET_FILE]".into());
    };

    let workers = workers
        .split(',')
        .map(WorkerSpec::parse)
        .collect::<Result<_, _>>()?;
    let mut config = Config::new(workers);
    if let [name, listen, seeds, secret_file] = mesh {
        let secret_file = SecretFile::read(secret_file.as_ref())?;
        let net = secret_file.net_config(listen.parse()?, vec![seeds.clone()]);
        config.mesh = MeshSettings::new(name, net, secret_file.hash_key())?;
    }

    // reqwest needs a TLS provider. This call fails harmlessly if one is already installed.
    #[expect(deprecated, reason = "see rustls in the workspace's Cargo.toml")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let client = reqwest::Client::builder().no_proxy().build()?;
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

/// Forwards a chat request to the selected worker, and fails over to another one after a connection or server error.
async fn chat(State(proxy): State<Arc<Proxy>>, headers: HeaderMap, body: Bytes) -> Response {
    let request = proxy.covey.read(Some(Api::Chat), &headers, &body).await;
    let mut dispatch = proxy.covey.dispatch(request);

    // A lease identifies the selected worker, and counts the request as load on it until the lease ends.
    let (mut lease, response) = loop {
        let lease = match dispatch.lease().await {
            Ok(lease) => lease,
            Err(rejection) => {
                let status = StatusCode::from_u16(rejection.status())
                    .expect("a rejection should have a valid HTTP status");
                return (status, rejection.to_string()).into_response();
            }
        };

        let url = format!("{}/v1/chat/completions", lease.target().url);
        let request = proxy
            .client
            .post(url)
            .header(header::CONTENT_TYPE, "application/json");
        let failure = match request.body(body.clone()).send().await {
            Ok(response) if response.status().is_server_error() => {
                Failure::Status(response.status().as_u16())
            }
            Ok(response) => break (lease, response),
            Err(error) if error.is_connect() => Failure::Unreachable,
            Err(_) => Failure::Broken,
        };
        if !dispatch.retry(lease, failure) {
            return StatusCode::BAD_GATEWAY.into_response();
        }
    };

    lease.responded(response.status().as_u16());
    let status = response.status();
    let content_type = response.headers().get(header::CONTENT_TYPE).cloned();
    let mut reply = Body::from_stream(forwarded(response, lease)).into_response();
    *reply.status_mut() = status;
    if let Some(content_type) = content_type {
        reply
            .headers_mut()
            .insert(header::CONTENT_TYPE, content_type);
    }
    reply
}

/// Streams the response body to the client. Each chunk is also passed to the lease, so that Covey learns what the
/// worker has cached. The lease is finished when the stream ends or fails.
fn forwarded(
    response: reqwest::Response,
    lease: Lease,
) -> impl stream::Stream<Item = reqwest::Result<Bytes>> {
    stream::unfold(
        (response.bytes_stream(), Some(lease)),
        |(mut body, mut lease)| async move {
            let part = body.next().await;
            match &part {
                Some(Ok(bytes)) => lease.as_mut()?.read(bytes, false),
                Some(Err(_)) => lease.take()?.finish(End::Failed(Failure::Broken)),
                None => lease.take()?.finish(End::Completed),
            }
            Some((part?, (body, lease)))
        },
    )
}
