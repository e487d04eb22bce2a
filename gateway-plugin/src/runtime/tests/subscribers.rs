//! KV events, from the engine's socket to the replica.

use bytes::Bytes;
use covey_mesh_net::COMMANDS_MAX;
use serde_json::json;
use zeromq::{PubSocket, Socket as _, SocketSend as _, ZmqMessage};

use super::*;

/// The event socket of an engine.
pub(super) struct Publisher {
    socket: PubSocket,
    seq: u64,
}

impl Publisher {
    /// Binds a socket, and lets the engine report it.
    pub(super) async fn of(engine: &FakeEngine) -> Self {
        let mut socket = PubSocket::new();
        let endpoint = socket.bind("tcp://127.0.0.1:0").await.expect("a port");
        engine.set(
            "/kv_event_sources",
            200,
            json!({"0": {"endpoint": endpoint.to_string()}}),
        );
        Self { socket, seq: 0 }
    }

    /// Publishes a batch with one new block.
    async fn publish(&mut self) {
        let event = json!(["BlockStored", [self.seq + 1], null, [self.seq, 1, 2, 3], 4]);
        let payload = rmp_serde::to_vec(&json!([0.0, [event]])).expect("plain data");
        let frames = vec![
            Bytes::new(),
            Bytes::copy_from_slice(&self.seq.to_be_bytes()),
            payload.into(),
        ];
        self.socket
            .send(ZmqMessage::try_from(frames).expect("frames"))
            .await
            .expect("sent");
        self.seq += 1;
    }

    /// Publishes batches until the worker's feed has blocks of a model.
    pub(super) async fn publish_until(&mut self, covey: &Covey, worker: &Worker, model: &str) {
        let keyspace = || covey.router().link().feed(worker.id())?.keyspace;
        let publishing = async {
            while keyspace().is_none_or(|keyspace| keyspace.model.as_str() != model) {
                self.publish().await;
                sleep(Duration::from_millis(20)).await;
            }
        };
        let result = timeout(Duration::from_secs(30), publishing).await;
        result.unwrap_or_else(|_| panic!("no blocks of {model}: {:?}", covey.subscribers()));
    }
}

#[tokio::test]
async fn events_follow_the_model_and_the_endpoint_of_their_worker() {
    let engine = FakeEngine::start().await;
    let mut publisher = Publisher::of(&engine).await;
    let models = vec![crate::ModelName::new("other").expect("a name")];
    let mut config = config(&engine);
    config.models = models;
    let (covey, worker) = start(config).await;
    publisher.publish_until(&covey, &worker, "a").await;
    let mut publisher = Publisher::of(&engine).await;
    engine.serve(&["b"]);
    engine.set("/metrics", 200, "process_start_time_seconds 2\n");
    publisher.publish_until(&covey, &worker, "b").await;
}

#[tokio::test]
async fn a_slow_mesh_thread_makes_the_subscriber_wait_and_no_op_is_lost() {
    let engine = FakeEngine::start().await;
    let mut publisher = Publisher::of(&engine).await;
    let (covey, worker) = start(config(&engine)).await;
    publisher.publish_until(&covey, &worker, "a").await;
    let feed = || covey.router().link().feed(worker.id()).expect("a feed");
    until("the first batches", || feed().key.position == publisher.seq).await;
    let before = feed();

    let (pause, resumed) = std::sync::mpsc::channel::<()>();
    let paused = covey.mesh().run_on_thread(move |_| _ = resumed.recv());
    paused.expect("room in the queue");
    while covey.mesh().queued() < COMMANDS_MAX / 2 {
        publisher.publish().await;
        tokio::task::yield_now().await;
    }
    let queued = covey.mesh().queued();
    for _ in 0..500 {
        publisher.publish().await;
        tokio::task::yield_now().await;
    }
    assert!(
        covey.mesh().queued() < queued + 100,
        "the queue has room for placements"
    );
    drop(pause);

    until("all batches", || feed().key.position == publisher.seq).await;
    assert_eq!(feed().key.generation, before.key.generation);
    assert_eq!(
        (feed().blocks - before.blocks) as u64,
        publisher.seq - before.key.position
    );
    assert_eq!(covey.mesh().counters().commands_dropped.get(), 0);
}
