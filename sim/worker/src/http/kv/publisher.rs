//! The sockets of an engine: PUB for batches and ROUTER for replays. As in vLLM, one task serves both, so nothing is
//! published during a replay.

use std::collections::VecDeque;
use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use serde_json::{Value, json};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use zeromq::{PubSocket, RouterSocket, Socket, SocketRecv, SocketSend, ZmqMessage};

use covey_engine::KvBatch;
use covey_engine::payload;

/// Timeout for sending one message of a replay.
const REPLAY_SEND_TIMEOUT: Duration = Duration::from_secs(1);
/// Time to bind the previous addresses after a restart, and the interval of the attempts.
const REBIND_TIMEOUT: Duration = Duration::from_secs(5);
const REBIND_EVERY: Duration = Duration::from_millis(20);
/// Sequence number of the last message of a replay: -1.
const REPLAY_END: u64 = u64::MAX;

/// Input of a publisher.
#[derive(Debug)]
pub(in crate::http) enum Order {
    /// Publish a batch.
    Batch {
        /// Time of the engine's clock in seconds of Unix time.
        unix_s: f64,
        /// The batch.
        batch: KvBatch,
    },
    /// The engine has restarted.
    Restart,
}

pub(in crate::http) type Orders = mpsc::UnboundedReceiver<Order>;

#[derive(Clone, Copy, Debug)]
pub(super) struct Config {
    pub(super) rank: u32,
    pub(super) block_tokens: u32,
    pub(super) delay: Duration,
    pub(super) replay_steps: usize,
}

/// Bound sockets.
pub(in crate::http) struct Publisher {
    config: Config,
    /// Address of the events, with the selected port.
    pub(in crate::http) events: String,
    /// Address of the replays.
    pub(in crate::http) replay: Option<String>,
    publish: PubSocket,
    router: Option<RouterSocket>,
}

impl Publisher {
    /// Binds both addresses.
    ///
    /// # Errors
    /// If an address is invalid or in use.
    pub(super) async fn bind(
        config: Config,
        events: &str,
        replay: Option<&str>,
    ) -> Result<Self, String> {
        let (events, replay) = (events.to_owned(), replay.map(str::to_owned));
        on_socket_thread(async move { Self::open(config, &events, replay.as_deref()).await }).await
    }

    async fn open(config: Config, events: &str, replay: Option<&str>) -> Result<Self, String> {
        let (mut publish, mut router) = (PubSocket::new(), None);
        let events = bind(&mut publish, events).await?;
        let replay = match replay {
            Some(replay) => Some(bind(router.insert(RouterSocket::new()), replay).await?),
            None => None,
        };
        Ok(Self {
            config,
            events,
            replay,
            publish,
            router,
        })
    }

    /// Returns its entry in `/kv_event_sources`.
    pub(in crate::http) fn source(&self) -> Value {
        json!({
            "enable_kv_cache_events": true, "publisher": "zmq", "endpoint": self.events,
            "replay_endpoint": self.replay, "buffer_steps": self.config.replay_steps, "topic": "",
        })
    }

    /// Publishes until all senders of orders are dropped.
    ///
    /// # Errors
    /// If an address cannot be bound again after a restart.
    pub(in crate::http) async fn run(mut self, mut orders: Orders) -> Result<(), String> {
        on_socket_thread(async move {
            while self.run_until_restart(&mut orders).await {
                self = self.rebind().await?;
            }
            Ok(())
        })
        .await
    }

    /// Binds the same addresses with new sockets, so that subscribers have to reconnect.
    async fn rebind(self) -> Result<Self, String> {
        let Self {
            config,
            events,
            replay,
            publish,
            router,
        } = self;
        let _ = publish.close().await;
        if let Some(router) = router {
            let _ = router.close().await;
        }
        let deadline = Instant::now() + REBIND_TIMEOUT;
        loop {
            match Self::open(config, &events, replay.as_deref()).await {
                Err(_) if Instant::now() < deadline => sleep(REBIND_EVERY).await,
                bound => return bound,
            }
        }
    }

    /// Publishes the batches of an engine. Returns `true` if the engine restarts, and `false` if all senders of orders
    /// are dropped.
    async fn run_until_restart(&mut self, orders: &mut Orders) -> bool {
        let mut delayed: VecDeque<(Instant, u64, Bytes)> = VecDeque::new();
        let mut kept: VecDeque<(u64, Bytes)> = VecDeque::new();
        loop {
            let due = delayed.front().map(|(due, _, _)| *due);
            tokio::select! {
                order = orders.recv() => match order {
                    Some(Order::Batch { unix_s, batch }) => {
                        let Config { rank, block_tokens, delay, .. } = self.config;
                        let payload = Bytes::from(payload::encode(unix_s, rank, block_tokens, &batch.events));
                        delayed.push_back((Instant::now() + delay, batch.seq, payload));
                    }
                    Some(Order::Restart) => return true,
                    None => return false,
                },
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
                Some(request) = receive(&mut self.router) => self.send_replay(&request, &kept).await,
            }
            while let Some((_, seq, payload)) =
                delayed.pop_front_if(|(due, _, _)| *due <= Instant::now())
            {
                // A subscriber that is disconnected or too slow loses batches.
                let _ = self.publish.send(message(None, seq, &payload)).await;
                kept.push_back((seq, payload));
                if kept.len() > self.config.replay_steps {
                    kept.pop_front();
                }
            }
        }
    }

    /// Sends the kept batches from a sequence number on. Like engines, it ignores requests in other forms than
    /// `[client, "", 8 bytes]`.
    async fn send_replay(&mut self, request: &[Bytes], kept: &VecDeque<(u64, Bytes)>) {
        let (Some(router), [client, empty, start]) = (&mut self.router, request) else {
            return;
        };
        let Some(start) = <[u8; 8]>::try_from(&start[..])
            .ok()
            .filter(|_| empty.is_empty())
        else {
            return;
        };
        let first = kept.partition_point(|(seq, _)| *seq < u64::from_be_bytes(start));
        let end = (REPLAY_END, Bytes::new());
        for (seq, payload) in kept.range(first..).chain([&end]) {
            let sent = timeout(
                REPLAY_SEND_TIMEOUT,
                router.send(message(Some(client), *seq, payload)),
            );
            let Ok(Ok(())) = sent.await else { return };
        }
    }
}

/// Runs a task on the one thread of all sockets, until it ends or the future is dropped.
///
/// zeromq 0.7 waits for the locks of its peers both by blocking and asynchronously (`refresh_single_peer_cache`). With
/// several threads, a lock can pass to a task whose thread is blocked on it. With one, the locks are not contended.
async fn on_socket_thread<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> T {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build();
        runtime.expect("a thread can start")
    });
    let mut tasks = JoinSet::new();
    tasks.spawn_on(task, RUNTIME.handle());
    tasks.join_all().await.remove(0)
}

/// Binds a socket. Returns the address with the selected port.
async fn bind(socket: &mut impl Socket, address: &str) -> Result<String, String> {
    let bound = socket.bind(&address.replace("//*:", "//0.0.0.0:")).await;
    Ok(bound
        .map_err(|error| format!("cannot bind {address}: {error}"))?
        .to_string())
}

/// Returns the next request for a replay; `None` if the connection failed.
async fn receive(router: &mut Option<RouterSocket>) -> Option<Vec<Bytes>> {
    match router {
        Some(router) => router.recv().await.ok().map(ZmqMessage::into_vec),
        None => std::future::pending().await,
    }
}

/// Returns the frames of a batch: an empty topic, the sequence number and the payload. Replays start with the client
/// and an empty frame.
fn message(client: Option<&Bytes>, seq: u64, payload: &Bytes) -> ZmqMessage {
    let head = client
        .into_iter()
        .flat_map(|client| [client.clone(), Bytes::new()]);
    let batch = [
        Bytes::new(),
        Bytes::copy_from_slice(&seq.to_be_bytes()),
        payload.clone(),
    ];
    ZmqMessage::try_from(head.chain(batch).collect::<Vec<_>>()).expect("the message has frames")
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
            .replay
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
