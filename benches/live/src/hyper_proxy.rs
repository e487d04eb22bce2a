//! `covey-live hyper-proxy`: the least that a proxy on Covey's HTTP stack has to do.
//!
//! [`super::streams`] and [`super::cpu`] use it as a floor. It buffers each request, and sends it over one worker
//! connection per client connection. It has no timeouts, limits, retries or metrics, and does not read responses.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::process::ExitCode;

use anyhow::Result;
use axum::body::Body;
use bytes::Bytes;
use clap::Args;
use covey::{Api, HashKey, MeshSettings, ModelName};
use covey_prompt::PromptFormat;
use covey_testbed::MODEL;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body as _, Incoming};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;

/// Arguments of `covey-live hyper-proxy`.
#[derive(Args, Clone, Debug)]
pub(crate) struct HyperProxyArgs {
    /// Address for clients
    #[arg(long)]
    listen: SocketAddr,
    /// Also parse and hash each prompt, as cache-aware routing must
    #[arg(long)]
    hash: bool,
    /// The workers' addresses
    #[arg(required = true)]
    workers: Vec<SocketAddr>,
}

/// Serves clients until the process is killed.
pub(super) async fn run(args: &HyperProxyArgs) -> Result<ExitCode> {
    let listener = TcpListener::bind(args.listen).await?;
    let format = PromptFormat::text(
        ModelName::new(MODEL)?,
        MeshSettings::default().block_bytes,
        HashKey::ZERO,
    );

    for &worker in args.workers.iter().cycle() {
        let (client, _) = listener.accept().await?;
        tokio::spawn(serve(client, worker, args.hash.then(|| format.clone())));
    }
    Ok(ExitCode::SUCCESS)
}

async fn serve(client: TcpStream, worker: SocketAddr, format: Option<PromptFormat>) -> Result<()> {
    let worker = TcpStream::connect(worker).await?;
    client.set_nodelay(true)?;
    worker.set_nodelay(true)?;

    let (sender, worker_connection) = handshake(TokioIo::new(worker)).await?;
    let sender = Mutex::new(sender);
    let service = service_fn(|request| forward(request, &sender, format.as_ref()));

    // The gateway's buffer size. hyper's default would allocate a new buffer for most reads of a large body.
    let client_connection = Builder::new()
        .max_buf_size(64 << 10)
        .serve_connection(TokioIo::new(client), service);
    tokio::spawn(worker_connection);
    Ok(client_connection.await?)
}

async fn forward(
    request: Request<Incoming>,
    sender: &Mutex<SendRequest<Full<Bytes>>>,
    format: Option<&PromptFormat>,
) -> Result<Response<Body>> {
    let (head, mut incoming) = request.into_parts();
    let Some(api) = Api::ALL
        .into_iter()
        .find(|api| api.path() == head.uri.path())
    else {
        // This is a readiness check.
        return Ok(Response::default());
    };

    let mut body = Vec::with_capacity(incoming.size_hint().lower() as usize);
    while let Some(frame) = incoming.frame().await {
        body.extend_from_slice(&frame?.into_data().unwrap_or_default());
    }
    if let Some(format) = format {
        std::hint::black_box(covey::Request::read(
            Some(api),
            &body,
            |_| Cow::Borrowed(format),
            &|| 0,
        ));
    }

    let mut sender = sender.lock().await;
    sender.ready().await?;
    let response = sender
        .send_request(Request::from_parts(head, body.into()))
        .await?;
    Ok(response.map(Body::new))
}
