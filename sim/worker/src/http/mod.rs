//! The engine model as a process: an HTTP server with vLLM's API, metrics and KV events.
//!
//! - `/v1/chat/completions` and `/v1/completions`, with and without streaming, and their `/render` routes, which return
//!   the token IDs of the prompt. `{"covey_script": {"answer": "text"}}` or `{"metadata": {"covey_script": "text"}}` in
//!   the body sets the response, so that clients can build the next prompt. Without it, the response depends on the
//!   prompt and has `max_tokens` tokens.
//! - `/v1/models`, `/kv_event_sources`, `/health` and `/metrics`.
//! - Adapters, sleep and resets of the cache (`control`).
//! - Transfers of KV blocks between a prefill and a decode worker, as vLLM's NIXL connector and SGLang organize them
//!   (`transfer`).
//! - `GET /covey/truth` returns the content of the cache after the last batch of events. `POST /covey/fault` restarts
//!   the engines or clears their caches.
//!
//! With `--data-parallel-size`, the worker has several engines (`ranks`). Not supported: sampling, log probabilities,
//! several choices.

mod answer;
mod cache_args;
mod completion;
mod control;
mod error;
pub mod fixed;
mod host;
mod kv;
mod manual_clock;
mod metrics;
mod models;
mod ranks;
mod reply;
mod route;
mod template;
mod tokenize;
mod transfer;

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::rejection::BytesRejection;
use axum::extract::{DefaultBodyLimit, Path, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::serve::ListenerExt;
use axum::{Json, Router};
use clap::Args;
use futures_util::future::{join_all, try_join_all};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

pub use cache_args::CacheArgs;
use completion::Completion;
use covey_engine::payload;
use covey_engine::{EngineConfig, Job, KvBlock};
use error::ApiError;
pub use host::History;
use host::{Fault, Host};
pub use kv::KvArgs;
use kv::{Orders, Publisher};
pub use manual_clock::ManualClock;
use models::Models;
use ranks::Ranks;
use route::Route;
use tokenize::Tokenize;
pub use transfer::Mode;
use transfer::Transfers;

/// Maximum size of a request body: about eight million tokens of text.
const BODY_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Start of the first line of output, which contains the address.
pub const READY: &str = "worker listens on http://";
/// Start of the second line with `--kv-events`, which contains the address of the events of rank 0.
pub const KV_EVENTS_ON: &str = "kv-events on ";
/// Start of the third line with `--replay`, which contains the address of the replays of rank 0.
pub const REPLAY_ON: &str = "replay on ";

/// Arguments of `covey-sim worker`.
#[derive(Args, Clone, Debug)]
pub struct WorkerArgs {
    /// Address to serve on. Port 0 selects a free port. The first line of output contains the address
    #[arg(long, env = "COVEY_SIM_LISTEN", default_value = "127.0.0.1:0")]
    pub listen: SocketAddr,
    /// Model name
    #[arg(long, default_value = "demo")]
    pub model: String,
    /// Name of the worker in responses (`system_fingerprint`)
    #[arg(long, default_value = "worker")]
    pub id: String,
    /// Size of the KV cache in tokens
    #[arg(long, default_value_t = 120_000, value_parser = clap::value_parser!(u64).range(16..=1 << 32))]
    pub cache_tokens: u64,
    /// Context length: the most tokens of a prompt and its response. Default: the most that fit into the cache
    #[arg(long, value_name = "TOKENS")]
    pub max_model_len: Option<u64>,
    /// Tokens per block of the KV cache
    #[arg(long, default_value_t = covey_engine::BLOCK_TOKENS, value_parser = clap::value_parser!(u32).range(1..=4_096))]
    pub block_tokens: u32,
    /// Prompt tokens that the engine computes per second at the start of a prompt
    #[arg(long, default_value_t = 8_000, value_parser = clap::value_parser!(u32).range(1..))]
    pub prefill_tokens_per_s: u32,
    /// Length of the context at which a prompt token takes twice as long. 0: the rate is constant
    #[arg(long, default_value_t = 0)]
    pub attention_tokens: u32,
    /// Most prompt tokens in one step. 0: as many as the rate allows in the shortest step
    #[arg(long, default_value_t = 0)]
    pub chunk_tokens: u32,
    /// Tokens of context that decoding requests read per second. 0: this takes no time
    #[arg(long, default_value_t = 0)]
    pub decode_read_tokens_per_s: u64,
    /// Shortest step in milliseconds. Each decoding request gets one token per step
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u64).range(1..=60_000))]
    pub decode_step_ms: u64,
    /// Maximum number of running requests
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..))]
    pub running_max: u32,
    /// Number of data-parallel ranks. Each is an engine with its own cache. The header X-data-parallel-rank selects
    /// one. Without it, the least busy one computes the request
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub data_parallel_size: u32,
    /// Tokenizer: a tokenizer.json or the directory with it and the chat template. Without it, four bytes of text are
    /// one token
    #[arg(long, value_name = "FILE")]
    pub tokenizer: Option<PathBuf>,
    /// Part of the requests that an SGLang worker processes. Default: none, the worker is like vLLM and can have any
    /// part
    #[arg(long, value_name = "MODE")]
    pub disaggregation_mode: Option<Mode>,
    /// Answer chats and the messages and responses APIs at once, with a fixed text and without the engine
    #[arg(long)]
    pub fixed_responses: bool,
    /// After a signal, refuse new requests as vLLM does, and finish the others for up to this many seconds
    #[arg(long, default_value_t = 0, value_name = "SECONDS")]
    pub shutdown_timeout: u32,
    /// Exit when standard input is closed, so that the worker stops with its parent process
    #[arg(long)]
    pub exit_with_stdin: bool,
    /// Attention groups and the host tier.
    #[command(flatten)]
    pub cache: CacheArgs,
    /// KV events.
    #[command(flatten)]
    pub kv: KvArgs,
}

/// A worker with bound addresses.
pub struct Worker {
    listener: TcpListener,
    server: Arc<Server>,
    has_fixed_responses: bool,
    /// One publisher for each rank, or none without KV events.
    publishers: Vec<(Publisher, Orders)>,
}

/// State of the HTTP server.
struct Server {
    models: Models,
    /// Body of `/kv_event_sources`.
    event_sources: Value,
    is_awake: watch::Sender<bool>,
    is_draining: AtomicBool,
    id: String,
    ranks: Ranks,
    tokenizer: Tokenize,
    transfers: Transfers,
}

impl Worker {
    /// Binds all addresses.
    ///
    /// # Errors
    /// If an address cannot be used, the groups are invalid or the tokenizer cannot be loaded.
    pub async fn bind(args: &WorkerArgs) -> io::Result<Self> {
        let listener = TcpListener::bind(args.listen).await?;
        let tokenizer = Tokenize::load(args.tokenizer.as_deref()).map_err(io::Error::other)?;
        let engine = EngineConfig {
            cache_tokens: args.cache_tokens,
            block_tokens: args.block_tokens,
            prefill_tokens_per_s: args.prefill_tokens_per_s,
            attention_tokens: args.attention_tokens,
            chunk_tokens: args.chunk_tokens,
            decode_read_tokens_per_s: args.decode_read_tokens_per_s,
            decode_step_us: args.decode_step_ms * 1_000,
            running_max: args.running_max as usize,
            ..args.cache.engine().map_err(io::Error::other)?
        };
        let mut bound = args
            .kv
            .bind(args.block_tokens, args.data_parallel_size)
            .await
            .map_err(io::Error::other)?
            .into_iter();
        let (mut hosts, mut publishers) = (Vec::new(), Vec::new());
        for _ in 0..args.data_parallel_size {
            let (host, orders) = Host::new(engine.clone());
            hosts.push(host);
            publishers.extend(bound.next().map(|publisher| (publisher, orders)));
        }
        let context_tokens = args.max_model_len.unwrap_or(engine.request_tokens_max());
        let sources = publishers
            .iter()
            .enumerate()
            .map(|(rank, (publisher, _))| (rank.to_string(), publisher.source()));
        let transfers = Transfers::new(args.disaggregation_mode, listener.local_addr()?);
        let server = Server {
            models: Models::new(&args.model, context_tokens),
            event_sources: sources.collect(),
            is_awake: watch::Sender::new(true),
            is_draining: AtomicBool::new(false),
            id: args.id.clone(),
            ranks: Ranks::new(hosts),
            tokenizer,
            transfers,
        };
        Ok(Self {
            listener,
            server: Arc::new(server),
            has_fixed_responses: args.fixed_responses,
            publishers,
        })
    }

    /// Returns the address of rank 0's KV events, for example `tcp://127.0.0.1:5557`.
    #[must_use]
    pub fn kv_events(&self) -> Option<&str> {
        self.publishers
            .first()
            .map(|(publisher, _)| publisher.events.as_str())
    }

    /// Returns the address of rank 0's replays.
    #[must_use]
    pub fn replay(&self) -> Option<&str> {
        self.publishers
            .first()
            .and_then(|(publisher, _)| publisher.replay.as_deref())
    }

    /// Keeps all KV events of rank 0 from now on. Unlike a subscription, this cannot lose any.
    pub fn keep_history(&self) -> History {
        self.server.ranks.first().keep_history()
    }

    /// Replaces the system's clock for rank 0.
    #[must_use]
    pub fn manual_clock(&self) -> ManualClock {
        ManualClock::new(&self.server.ranks.all()[0])
    }

    /// Returns the HTTP address.
    ///
    /// # Errors
    /// If the operating system does not return it.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Serves until the future is dropped.
    ///
    /// # Errors
    /// If the listener fails, or an address of KV events cannot be bound again after a restart.
    pub async fn serve(self) -> io::Result<()> {
        self.serve_until(std::future::pending()).await
    }

    /// Does the same, but closes the port when `closing` completes, and returns when the last response is sent.
    async fn serve_until(
        self,
        closing: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<()> {
        let server = Arc::clone(&self.server);
        let engines = join_all(server.ranks.all().iter().map(|host| host.run()));
        let publishers = try_join_all(
            self.publishers
                .into_iter()
                .map(|(publisher, orders)| publisher.run(orders)),
        );
        let listener = self.listener.tap_io(|stream| {
            // Without this option, each token of a stream can wait for the acknowledgement of the previous one.
            let _ = stream.set_nodelay(true);
        });
        let mut routes = router(self.server);
        if self.has_fixed_responses {
            routes = fixed::routes(routes);
        }
        tokio::select! {
            served = axum::serve(listener, routes).with_graceful_shutdown(closing) => served,
            _ = engines => Ok(()),
            Err(error) = publishers => Err(io::Error::other(error)),
        }
    }
}

/// Serves until the process receives a signal or, with `--exit-with-stdin`, standard input is closed. Prints the
/// addresses, one per line.
///
/// # Errors
/// If an address cannot be bound or the listener fails.
pub async fn run(args: &WorkerArgs) -> Result<(), String> {
    let failed = |error: io::Error| format!("the worker cannot serve on {}: {error}", args.listen);
    let worker = Worker::bind(args).await.map_err(failed)?;
    let mut text = format!("{READY}{}\n", worker.address().map_err(failed)?);
    for (label, address) in [
        (KV_EVENTS_ON, worker.kv_events()),
        (REPLAY_ON, worker.replay()),
    ] {
        text.extend(address.map(|address| format!("{label}{address}\n")));
    }
    io::stdout().write_all(text.as_bytes()).map_err(failed)?;
    let server = Arc::clone(&worker.server);
    let drained = async move {
        asked_to_stop().await;
        server.is_draining.store(true, Ordering::Relaxed);
        while !server.ranks.are_idle() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    let timed_out = async {
        asked_to_stop().await;
        sleep(Duration::from_secs(args.shutdown_timeout.into())).await;
    };
    tokio::select! {
        served = worker.serve_until(drained) => served.map_err(failed),
        () = timed_out => Ok(()),
        () = stdin_closed(), if args.exit_with_stdin => Ok(()),
    }
}

/// Returns when the process receives SIGINT, SIGTERM or SIGHUP.
pub async fn asked_to_stop() {
    let listen = |kind| signal(kind).expect("the runtime handles signals");
    let mut interrupt = listen(SignalKind::interrupt());
    let mut terminate = listen(SignalKind::terminate());
    let mut hangup = listen(SignalKind::hangup());
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        _ = hangup.recv() => {}
    }
}

/// Returns when standard input is closed. Reads in a separate thread, because terminals cannot be read asynchronously.
async fn stdin_closed() {
    let (sender, closed) = oneshot::channel::<()>();
    std::thread::spawn(move || {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        drop(sender);
    });
    let _ = closed.await;
}

fn router(server: Arc<Server>) -> Router {
    let chat = |server, headers, body| complete(Route::Chat, server, headers, body);
    let text = |server, headers, body| complete(Route::Text, server, headers, body);
    Router::new()
        .route("/v1/chat/completions", post(chat))
        .route("/v1/completions", post(text))
        .route(
            "/v1/chat/completions/render",
            post(|server, body| render(Route::Chat, server, body)),
        )
        .route(
            "/v1/completions/render",
            post(|server, body| render(Route::Text, server, body)),
        )
        .route("/v1/models", get(models))
        .route("/kv_event_sources", get(event_sources))
        .merge(control::routes())
        .route("/health", get(|| async {}))
        .route("/metrics", get(scrape))
        .route("/metrics/", get(scrape))
        .route("/covey/truth", get(truth))
        .route("/covey/fault", post(fault))
        .route("/covey/transfer/{id}", get(offered))
        .fallback(|| async { ApiError::new(StatusCode::NOT_FOUND, None, "no such route") })
        .method_not_allowed_fallback(|| async {
            ApiError::new(StatusCode::METHOD_NOT_ALLOWED, None, "wrong method")
        })
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .with_state(server)
}

type Body = Result<Bytes, BytesRejection>;

/// Returns the job that an engine without a tokenizer computes for the body of a chat request.
///
/// # Errors
/// If the engine would reject the body.
pub fn chat_job(body: &[u8]) -> Result<Job, String> {
    Completion::parse(Route::Chat, body, &Tokenize::FourBytes)
        .map(|parsed| parsed.job)
        .map_err(|error| error.to_string())
}

async fn complete(
    route: Route,
    State(server): State<Arc<Server>>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let mut request = Completion::parse(route, &body?, &server.tokenizer)?;
    if server.is_draining.load(Ordering::Relaxed) {
        let message = "cannot schedule new futures after shutdown";
        return Err(ApiError::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            None,
            message,
        ));
    }
    if let Some(adapter) = server.models.admit(&request)? {
        // The blocks of an adapter differ from those of its model. Unlike vLLM's, their events name
        // the adapter as a salt.
        request.job = request.job.salted(&adapter);
    }
    // The server owns the sender, so the channel is never closed.
    let _ = server
        .is_awake
        .subscribe()
        .wait_for(|is_awake| *is_awake)
        .await;
    let (rank, host) = server.ranks.select(&headers)?;
    if server.transfers.receives(request.transfer.as_ref())? {
        if let Err(error) = server.transfers.receive(request.transfer.as_ref()).await {
            // As in vLLM, the head of a stream is sent before.
            return if request.stream {
                Ok(error.stream())
            } else {
                Err(error)
            };
        }
        request.job = request.job.received();
    }
    let offer = match server.transfers.offer(request.transfer.as_ref()) {
        Ok(offer) => offer,
        Err(error) => {
            // SGLang's scheduler fails if two requests have the same room.
            host.apply(Fault::Restart { clock_back_s: 0.0 });
            return Err(error);
        }
    };
    let ticket = host.submit(request.job.clone())?;
    let fingerprint = if rank == 0 {
        server.id.clone()
    } else {
        format!("{}#{rank}", server.id)
    };
    let model = request
        .model
        .clone()
        .unwrap_or_else(|| server.models.base.clone());
    let reply = reply::Reply::new(request, ticket, &model, &fingerprint);
    if let Some(offer) = offer {
        return Ok(Json(offer.complete(reply.body().await?).await).into_response());
    }
    if reply.streams() {
        Ok(reply.stream())
    } else {
        Ok(Json(reply.body().await?).into_response())
    }
}

/// Returns a success if the KV blocks of a request are here. Each can be received once.
async fn offered(
    State(server): State<Arc<Server>>,
    Path(id): Path<String>,
) -> Result<Response, ApiError> {
    server.transfers.take(&id).await?;
    Ok(Json(json!({"ok": true})).into_response())
}

async fn render(
    route: Route,
    State(server): State<Arc<Server>>,
    body: Body,
) -> Result<Response, ApiError> {
    let request = Completion::parse(route, &body?, &server.tokenizer)?;
    Ok(Json(reply::rendered(&request, &server.models.base)).into_response())
}

async fn models(State(server): State<Arc<Server>>) -> Response {
    Json(server.models.list()).into_response()
}

async fn event_sources(State(server): State<Arc<Server>>) -> Json<Value> {
    Json(server.event_sources.clone())
}

async fn scrape(State(server): State<Arc<Server>>) -> Response {
    let text = metrics::render(&server.ranks, &server.models, *server.is_awake.borrow());
    (
        [(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")],
        text,
    )
        .into_response()
}

async fn truth(
    State(server): State<Arc<Server>>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let host = &server.ranks.all()[server.ranks.named(&headers)?.unwrap_or_default()];
    let (truth, started_unix_s) = host.truth().await;
    let block = |block: &KvBlock| {
        json!({
            "hash": block.hash, "parent": block.parent, "tokens": block.content.tokens.to_vec(), "copies": block.copies,
            "group": block.group, "medium": payload::medium(block.tier),
        })
    };
    let body = json!({
        "position": truth.position,
        // Positions with equal tokens belong to the same engine process.
        "token": format!("{started_unix_s:.3}"),
        "block_tokens": host.config().block_tokens,
        "blocks": truth.blocks.iter().map(block).collect::<Vec<_>>(),
    });
    Ok(Json(body).into_response())
}

/// Applies a fault to all ranks.
async fn fault(State(server): State<Arc<Server>>, body: Body) -> Result<Response, ApiError> {
    let fault: Fault = serde_json::from_slice(&body?)
        .map_err(|error| ApiError::bad("body", &format!("the body is not a fault: {error}")))?;
    let failed = server
        .ranks
        .all()
        .iter()
        .filter(|host| !host.apply(fault))
        .count();
    if failed > 0 {
        let message = "the cache was not cleared, because the engine is busy: try again later";
        return Err(ApiError::new(StatusCode::CONFLICT, Some("kind"), message));
    }
    Ok(Json(json!({"ok": true})).into_response())
}
