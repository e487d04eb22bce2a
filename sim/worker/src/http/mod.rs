//! [`Worker`]: the engine model behind an HTTP server, with vLLM's API, metrics and KV events.
//!
//! | route | purpose |
//! |---|---|
//! | `/v1/chat/completions`, `/v1/completions`, `/v1/messages`, `/v1/responses` | inference, with or without streaming |
//! | the first two routes with `/render` appended | the prompt's token IDs |
//! | `/v1/messages/count_tokens` | the prompt's length |
//! | `/v1/models`, `/kv_event_sources`, `/health`, `/metrics` | discovery and monitoring |
//! | `/v1/load_lora_adapter`, `/sleep`, `/reset_prefix_cache` and related routes | vLLM's operator commands |
//! | `/covey/transfer/{id}` | KV transfers for prefill/decode (P/D) disaggregation |
//! | `/covey/truth` | the cache contents as of the latest KV event batch |
//! | `/covey/fault` | fault injection: restarts the engines or clears their caches |
//!
//! By default, a response consists of `max_tokens` nonsense words derived from the prompt. A client that needs to know
//! the response in advance can put `{"covey_script": {"answer": "text"}}` or `{"metadata": {"covey_script": "text"}}`
//! into the request body.
//!
//! With `--data-parallel-size`, the worker runs several engines, called *ranks*. Sampling, log probabilities and
//! multiple choices are not supported.

mod args;
mod cache_args;
mod completion;
mod control;
mod driver;
mod error;
mod handlers;
mod kv;
mod manual_clock;
mod messages_api;
mod metrics;
mod models;
mod outcome;
mod ranks;
mod reply;
mod response_text;
mod responses_api;
mod route;
mod template;
mod tokenize;
mod transfer;

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::rejection::BytesRejection;
use axum::serve::ListenerExt;
use covey_crdt::limits::LANES_MAX;
use covey_prompt::LoadTokenizer;
use futures_util::future::{join_all, try_join_all};
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

pub use self::args::WorkerArgs;
pub use self::cache_args::CacheArgs;
pub use self::completion::chat_job;
pub use self::driver::History;
pub use self::error::ApiError;
pub use self::kv::{BindError, KvArgs};
pub use self::manual_clock::ManualClock;
pub use self::template::IMAGE_TOKENS;
pub use self::transfer::Mode;

use self::driver::Driver;
use self::kv::{Commands, Publisher};
use self::models::Models;
use self::ranks::Ranks;
use self::tokenize::Tokenization;
use self::transfer::Transfers;
use crate::stub;

/// Prefix of the worker's first output line. The HTTP address follows.
pub const READY: &str = "worker listens on http://";
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A worker whose sockets are bound, but which is not serving yet.
pub struct Worker {
    listener: TcpListener,
    server: Arc<Server>,
    has_fixed_responses: bool,
    /// Each rank's KV event publisher and its input channel. Empty if KV events are disabled.
    publishers: Vec<(Publisher, Commands)>,
}

/// Why a worker failed to start or stopped serving. The operator usually has to correct the arguments.
#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    /// The HTTP listener failed.
    #[error("the worker cannot serve on {address}: {cause}")]
    Listen {
        /// The listener's address.
        address: SocketAddr,
        /// The operating system's error.
        cause: io::Error,
    },
    /// A KV event socket could not be bound.
    #[error(transparent)]
    KvEvents(#[from] BindError),
    /// A tokenizer file is missing or invalid.
    #[error("--tokenizer: {0}")]
    Tokenizer(LoadTokenizer),
    /// There are no attention groups, or more than a gateway can track.
    #[error("--groups must specify 1 to {LANES_MAX} groups")]
    GroupCount,
}

/// State shared by the HTTP handlers.
struct Server {
    models: Models,
    /// The response body for `/kv_event_sources`.
    event_sources: Value,
    /// False between `/sleep` and `/wake_up`.
    is_awake: watch::Sender<bool>,
    /// Set once a graceful shutdown begins.
    is_draining: AtomicBool,
    id: String,
    ranks: Ranks,
    /// Overrides the cache size in `/metrics`.
    reported_cache_tokens: Option<u64>,
    omits_cached_tokens: bool,
    tokenizer: Tokenization,
    transfers: Transfers,
}

/// A request body, or the error from reading it. Handlers convert that error to vLLM's format.
type Body = Result<Bytes, BytesRejection>;

impl Worker {
    /// Creates the engines, and binds the HTTP listener and the KV event sockets.
    ///
    /// # Errors
    /// If an address cannot be bound, the attention groups are invalid, or the tokenizer cannot be loaded.
    pub async fn bind(args: &WorkerArgs) -> Result<Self, WorkerError> {
        let listener = TcpListener::bind(args.listen)
            .await
            .map_err(listen_error(args.listen))?;
        let address = listener.local_addr().map_err(listen_error(args.listen))?;
        let tokenizer =
            Tokenization::load(args.tokenizer.as_deref()).map_err(WorkerError::Tokenizer)?;
        let config = args.engine_config()?;

        let publishers = args
            .kv
            .bind(args.block_tokens, args.data_parallel_size)
            .await?;
        let event_sources = publishers
            .iter()
            .enumerate()
            .map(|(rank, publisher)| (rank.to_string(), publisher.source()))
            .collect();
        let (drivers, channels): (Vec<_>, Vec<_>) = (0..args.data_parallel_size)
            .map(|_| Driver::new(config.clone()))
            .unzip();
        for driver in &drivers {
            driver.set_stream_interval(args.stream_interval);
        }

        let context_tokens = args.max_model_len.unwrap_or(config.request_tokens_max());
        let server = Server {
            models: Models::new(&args.model, context_tokens),
            event_sources,
            is_awake: watch::Sender::new(true),
            is_draining: AtomicBool::new(false),
            id: args.id.clone(),
            ranks: Ranks::new(drivers),
            reported_cache_tokens: args.reported_cache_tokens,
            omits_cached_tokens: args.omit_cached_tokens,
            tokenizer,
            transfers: Transfers::new(args.disaggregation_mode, address),
        };

        Ok(Self {
            listener,
            server: Arc::new(server),
            has_fixed_responses: args.fixed_responses,
            publishers: publishers.into_iter().zip(channels).collect(),
        })
    }

    /// Returns rank 0's KV event address, for example `tcp://127.0.0.1:5557`.
    #[must_use]
    pub fn kv_events(&self) -> Option<&str> {
        let (publisher, _) = self.publishers.first()?;
        Some(&publisher.events_address)
    }

    /// Returns the address on which rank 0 replays missed KV events.
    #[must_use]
    pub fn replay(&self) -> Option<&str> {
        let (publisher, _) = self.publishers.first()?;
        publisher.replay_address.as_deref()
    }

    /// Starts recording rank 0's KV events. Unlike a subscription, the recording never loses a batch.
    pub fn keep_history(&self) -> History {
        self.server.ranks.first().keep_history()
    }

    /// Switches rank 0 from the system clock to a clock that the caller advances.
    #[must_use]
    pub fn manual_clock(&self) -> ManualClock {
        ManualClock::new(&self.server.ranks.all()[0])
    }

    /// Returns the HTTP address.
    ///
    /// # Errors
    /// If the operating system cannot report the listener's address.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Serves until the future is dropped.
    ///
    /// # Errors
    /// If the listener fails, or a KV event socket cannot be rebound after a simulated restart.
    pub async fn serve(self) -> io::Result<()> {
        self.serve_until(std::future::pending()).await
    }

    /// Runs the HTTP server, the engines and the publishers. Once `shutdown` completes, closes the port and returns
    /// after the last response is sent.
    async fn serve_until(
        self,
        shutdown: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<()> {
        let server = Arc::clone(&self.server);
        let engines = join_all(server.ranks.all().iter().map(|driver| driver.run()));
        let publishers = try_join_all(
            self.publishers
                .into_iter()
                .map(|(publisher, commands)| publisher.run(commands)),
        );

        let listener = self.listener.tap_io(crate::disable_nagle);
        let mut routes = handlers::routes(self.server);
        if self.has_fixed_responses {
            routes = stub::inference_routes(stub::Delivery::Immediate).fallback_service(routes);
        }

        tokio::select! {
            result = axum::serve(listener, routes).with_graceful_shutdown(shutdown) => result,
            _ = engines => Ok(()),
            Err(error) = publishers => Err(io::Error::other(error)),
        }
    }

    /// Prints the bound addresses, one per line, so that a parent process can learn the ports.
    fn print_addresses(&self) -> io::Result<()> {
        let mut text = format!("{READY}{}\n", self.address()?);
        if let Some(address) = self.kv_events() {
            text += &format!("kv-events on {address}\n");
        }
        if let Some(address) = self.replay() {
            text += &format!("replay on {address}\n");
        }

        io::stdout().write_all(text.as_bytes())
    }
}

fn listen_error(address: SocketAddr) -> impl FnOnce(io::Error) -> WorkerError {
    move |cause| WorkerError::Listen { address, cause }
}

/// Runs `covey-sim worker`: prints the addresses, then serves until a shutdown signal arrives or, with
/// `--exit-with-stdin`, until standard input is closed.
///
/// # Errors
/// If the worker cannot start, or one of its sockets fails.
pub async fn run(args: &WorkerArgs) -> Result<(), WorkerError> {
    let worker = Worker::bind(args).await?;
    worker
        .print_addresses()
        .map_err(listen_error(args.listen))?;

    let drained = drain_on_signal(Arc::clone(&worker.server));
    let drain_timed_out = async {
        shutdown_signal().await;
        sleep(Duration::from_secs(args.shutdown_timeout.into())).await;
    };

    tokio::select! {
        result = worker.serve_until(drained) => result.map_err(listen_error(args.listen)),
        () = drain_timed_out => Ok(()),
        () = stdin_closed(), if args.exit_with_stdin => Ok(()),
    }
}

/// Waits for a shutdown signal, starts rejecting new requests, and returns once the engines are idle.
async fn drain_on_signal(server: Arc<Server>) {
    shutdown_signal().await;
    server.is_draining.store(true, Ordering::Relaxed);

    while !server.ranks.are_idle() {
        sleep(DRAIN_POLL_INTERVAL).await;
    }
}

/// Waits for SIGINT, SIGTERM or SIGHUP.
pub async fn shutdown_signal() {
    let listen = |kind| signal(kind).expect("the runtime should support signal handlers");
    let mut interrupt = listen(SignalKind::interrupt());
    let mut terminate = listen(SignalKind::terminate());
    let mut hangup = listen(SignalKind::hangup());

    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        _ = hangup.recv() => {}
    }
}

/// Waits until standard input is closed. Reads on a separate thread, because terminals cannot be read asynchronously.
async fn stdin_closed() {
    let (sender, closed) = oneshot::channel::<()>();
    std::thread::spawn(move || {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        drop(sender);
    });

    let _ = closed.await;
}
