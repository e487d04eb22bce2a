//! [`Publisher`]: an engine's ZeroMQ sockets for KV events.
//!
//! A PUB socket broadcasts each event batch. A subscriber that missed batches can request a *replay* from a ROUTER
//! socket. As in vLLM, one task serves both sockets, so nothing is published during a replay.

use std::collections::VecDeque;
use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use covey_engine::KvBatch;
use covey_engine::payload;
use serde_json::{Value, json};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use zeromq::{PubSocket, RouterSocket, Socket, SocketRecv, SocketSend, ZmqMessage};

use super::BindError;

/// Timeout for sending a single replay message.
const REPLAY_SEND_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to keep trying to rebind the same addresses after a restart.
const REBIND_TIMEOUT: Duration = Duration::from_secs(5);
const REBIND_INTERVAL: Duration = Duration::from_millis(20);
/// The sequence number that ends a replay: -1 as a signed integer.
const REPLAY_END: u64 = u64::MAX;

/// A message from an engine to its publisher.
#[derive(Debug)]
pub(in crate::http) enum Command {
    /// Publish a batch.
    Batch {
        /// The engine's wall clock, in Unix seconds.
        unix_s: f64,
        batch: KvBatch,
    },
    /// The engine restarted. Forget its batches and disconnect all subscribers.
    Restart,
}

pub(in crate::http) type Commands = mpsc::UnboundedReceiver<Command>;

#[derive(Clone, Copy, Debug)]
pub(super) struct Config {
    /// The engine's data-parallel rank.
    pub(super) rank: u32,
    pub(super) block_tokens: u32,
    /// Artificial delay before each batch is published.
    pub(super) delay: Duration,
    /// Replay buffer size, in batches.
    pub(super) replay_steps: usize,
}

/// One engine's bound sockets. The addresses contain the actual ports, even if port 0 was requested.
pub(in crate::http) struct Publisher {
    config: Config,
    pub(in crate::http) events_address: String,
    pub(in crate::http) replay_address: Option<String>,
    events_socket: PubSocket,
    replay_socket: Option<RouterSocket>,
}

struct EncodedBatch {
    seq: u64,
    payload: Bytes,
}

impl Publisher {
    /// Binds the event socket and, optionally, the replay socket. Fails if an address is invalid or in use.
    pub(super) async fn bind(
        config: Config,
        events: &str,
        replay: Option<&str>,
    ) -> Result<Self, BindError> {
        let events = events.to_owned();
        let replay = replay.map(str::to_owned);
        on_socket_thread(async move { Self::open(config, &events, replay.as_deref()).await }).await
    }

    /// Implements [`Self::bind`]. Must run inside [`on_socket_thread`].
    async fn open(config: Config, events: &str, replay: Option<&str>) -> Result<Self, BindError> {
        let mut events_socket = PubSocket::new();
        let events_address = bind_socket(&mut events_socket, events).await?;

        let mut replay_socket = None;
        let mut replay_address = None;
        if let Some(replay) = replay {
            let mut socket = RouterSocket::new();
            replay_address = Some(bind_socket(&mut socket, replay).await?);
            replay_socket = Some(socket);
        }

        Ok(Self {
            config,
            events_address,
            replay_address,
            events_socket,
            replay_socket,
        })
    }

    /// Returns this publisher's entry in `/kv_event_sources`.
    pub(in crate::http) fn source(&self) -> Value {
        json!({
            "enable_kv_cache_events": true,
            "publisher": "zmq",
            "endpoint": self.events_address,
            "replay_endpoint": self.replay_address,
            "buffer_steps": self.config.replay_steps,
            "topic": "",
        })
    }

    /// Publishes until the command channel closes. Fails if an address cannot be rebound after a restart.
    pub(in crate::http) async fn run(mut self, mut commands: Commands) -> Result<(), BindError> {
        on_socket_thread(async move {
            while self.run_until_restart(&mut commands).await {
                self = self.rebind().await?;
            }
            Ok(())
        })
        .await
    }

    /// Binds new sockets to the same addresses, so that subscribers have to reconnect as after a real restart.
    async fn rebind(self) -> Result<Self, BindError> {
        let _ = self.events_socket.close().await;
        if let Some(socket) = self.replay_socket {
            let _ = socket.close().await;
        }

        let replay = self.replay_address.as_deref();
        let deadline = Instant::now() + REBIND_TIMEOUT;
        loop {
            match Self::open(self.config, &self.events_address, replay).await {
                Err(_) if Instant::now() < deadline => sleep(REBIND_INTERVAL).await,
                result => return result,
            }
        }
    }

    /// Publishes batches after the configured delay, and serves replays. Returns `true` when the engine restarts, or
    /// `false` when the command channel closes.
    async fn run_until_restart(&mut self, commands: &mut Commands) -> bool {
        let mut delayed: VecDeque<(Instant, EncodedBatch)> = VecDeque::new();
        let mut replay_buffer = VecDeque::new();

        loop {
            let next_due = delayed.front().map(|(due, _)| *due);
            tokio::select! {
                command = commands.recv() => match command {
                    Some(Command::Batch { unix_s, batch }) => {
                        let batch = self.encode(unix_s, &batch);
                        delayed.push_back((Instant::now() + self.config.delay, batch));
                    }
                    Some(Command::Restart) => return true,
                    None => return false,
                },
                () = sleep_until(next_due.unwrap_or_else(Instant::now)), if next_due.is_some() => {}
                Some(request) = next_replay_request(&mut self.replay_socket) => {
                    self.send_replay(&request, &replay_buffer).await;
                }
            }

            while let Some((_, batch)) = delayed.pop_front_if(|(due, _)| *due <= Instant::now()) {
                // Delivery is best effort: disconnected or slow subscribers lose batches.
                let _ = self.events_socket.send(message(None, &batch)).await;

                replay_buffer.push_back(batch);
                if replay_buffer.len() > self.config.replay_steps {
                    replay_buffer.pop_front();
                }
            }
        }
    }

    fn encode(&self, unix_s: f64, batch: &KvBatch) -> EncodedBatch {
        let config = &self.config;
        let payload = payload::encode(unix_s, config.rank, config.block_tokens, &batch.events);
        EncodedBatch {
            seq: batch.seq,
            payload: payload.into(),
        }
    }

    /// Resends the buffered batches from the requested sequence number onwards, followed by an end marker.
    ///
    /// A request has three frames: the client's identity, an empty delimiter, and a big-endian `u64`. Real engines
    /// ignore anything else, and so does this function.
    async fn send_replay(&mut self, request: &[Bytes], buffer: &VecDeque<EncodedBatch>) {
        let Some(socket) = &mut self.replay_socket else {
            return;
        };
        let [client, delimiter, start] = request else {
            return;
        };
        let Ok(start) = <[u8; 8]>::try_from(&start[..]) else {
            return;
        };
        if !delimiter.is_empty() {
            return;
        }

        let first = buffer.partition_point(|batch| batch.seq < u64::from_be_bytes(start));
        let end_marker = EncodedBatch {
            seq: REPLAY_END,
            payload: Bytes::new(),
        };
        for batch in buffer.range(first..).chain([&end_marker]) {
            let send = socket.send(message(Some(client), batch));
            let Ok(Ok(())) = timeout(REPLAY_SEND_TIMEOUT, send).await else {
                return;
            };
        }
    }
}

/// Runs `task` on the single thread that serves all sockets. Dropping the returned future cancels the task.
///
/// This avoids a deadlock in zeromq 0.7, which takes its peer locks both synchronously and asynchronously
/// (`refresh_single_peer_cache`). With several threads, a lock can be handed to a task whose thread is blocked on that
/// same lock. With a single thread, the locks are never contended.
async fn on_socket_thread<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> T {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
        Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("failed to start the socket thread")
    });

    // Unlike a `JoinHandle`, a `JoinSet` aborts its task when dropped.
    let mut tasks = JoinSet::new();
    tasks.spawn_on(task, RUNTIME.handle());
    tasks.join_all().await.remove(0)
}

/// Binds a socket and returns its actual address. The host `*` stands for all interfaces.
async fn bind_socket(socket: &mut impl Socket, address: &str) -> Result<String, BindError> {
    match socket.bind(&address.replace("//*:", "//0.0.0.0:")).await {
        Ok(endpoint) => Ok(endpoint.to_string()),
        Err(cause) => Err(BindError::Socket {
            address: address.to_owned(),
            cause,
        }),
    }
}

/// Returns the frames of the next replay request, or `None` on a connection error. Never completes without a socket.
async fn next_replay_request(socket: &mut Option<RouterSocket>) -> Option<Vec<Bytes>> {
    match socket {
        Some(socket) => socket.recv().await.ok().map(ZmqMessage::into_vec),
        None => std::future::pending().await,
    }
}

/// Frames a batch as `[topic, sequence number, payload]`. A replay is prefixed with the client's identity and an empty
/// delimiter.
fn message(replay_client: Option<&Bytes>, batch: &EncodedBatch) -> ZmqMessage {
    let mut frames = Vec::new();
    if let Some(client) = replay_client {
        frames.extend([client.clone(), Bytes::new()]);
    }

    let topic = Bytes::new();
    let seq = Bytes::copy_from_slice(&batch.seq.to_be_bytes());
    frames.extend([topic, seq, batch.payload.clone()]);
    ZmqMessage::try_from(frames).expect("the message should have at least one frame")
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::net::TcpStream;

    use super::*;

    /// Hazard: gateways that ask for replays at the same time deadlock all threads of the engine.
    #[tokio::test]
    async fn sockets_do_not_use_the_threads_of_the_engine() {
        let config = Config {
            rank: 0,
            block_tokens: 16,
            delay: Duration::ZERO,
            replay_steps: 1,
        };
        let any = "tcp://127.0.0.1:0";
        let publisher = Publisher::bind(config, any, Some(any))
            .await
            .expect("it binds");
        let address = publisher
            .replay_address
            .as_deref()
            .expect("an address")
            .trim_start_matches("tcp://");
        // This blocks the only thread of the test's runtime.
        let mut peer = TcpStream::connect(address).expect("it connects");
        peer.set_read_timeout(Some(Duration::from_secs(60)))
            .expect("a timeout");
        peer.read_exact(&mut [0; 1]).expect("a greeting");
    }
}
