//! A feed with the sockets of independent implementations of ZeroMQ.

use std::sync::Mutex;

use covey_crdt::hash::HashKey;
use covey_crdt::id::{BootId, ModelName, ReplicaId};
use rmp_serde::to_vec;
use serde_json::json;
use tokio::time::{sleep, timeout};
use zeromq::{PubSocket, RouterSocket, Socket as _, SocketRecv as _, SocketSend as _, ZmqMessage};

use super::*;
use crate::kv_events::subscriber::FeedHealth;

const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Default)]
struct Seen {
    ops: Mutex<Vec<StoredOp>>,
    phase: Mutex<Option<FeedHealth>>,
    hand_offs: Mutex<usize>,
}

impl Sink for Seen {
    fn ingested(&self, op: StoredOp) {
        self.ops.lock().expect("no panic").push(op);
    }
    fn reset(&self, _: &WorkerId) {}
    fn probe(&self, _: &WorkerId) {}
    fn ask_hand_off(&self, _: &WorkerId) {
        *self.hand_offs.lock().expect("no panic") += 1;
    }
    fn record_event(&self, _: &WorkerId, _: SubscriberEvent) {}
    fn report(&self, _: &WorkerId, report: FeedReport) {
        *self.phase.lock().expect("no panic") = Some(report.state.health);
    }
}

impl Seen {
    async fn until(&self, what: &str, is_so: impl Fn(&Self) -> bool) {
        let waited = timeout(TIMEOUT, async {
            while !is_so(self) {
                sleep(Duration::from_millis(5)).await;
            }
        });
        waited
            .await
            .unwrap_or_else(|_| panic!("not within {TIMEOUT:?}: {what}"));
    }

    fn position(&self) -> Option<u64> {
        self.ops
            .lock()
            .expect("no panic")
            .last()
            .map(|op| op.key.position)
    }
}

fn config() -> SubscriberConfig {
    SubscriberConfig {
        worker: WorkerId::new("http://engine:8000", 0).expect("a name"),
        model: ModelName::new("m").expect("a name"),
        key: HashKey::ZERO,
        replica_id: ReplicaId(1),
        rank: None,
        has_replay: true,
    }
}

fn payload(seq: u64) -> Bytes {
    let tokens: Vec<u64> = (seq * 4..seq * 4 + 4).collect();
    to_vec(&json!([
        seq as f64,
        [["BlockStored", [seq + 1], null, tokens, 4]]
    ]))
    .expect("plain data")
    .into()
}

fn message(frames: Vec<Bytes>) -> ZmqMessage {
    ZmqMessage::try_from(frames).expect("frames")
}

/// Answers a request for a replay with the batches up to `until`. Returns the number of the first one.
async fn answer(router: &mut RouterSocket, until: u64) -> u64 {
    let request = timeout(TIMEOUT, router.recv())
        .await
        .expect("a request")
        .expect("a request")
        .into_vec();
    let [identity, empty, from] = &request[..] else {
        panic!("three frames: {request:?}")
    };
    assert!(empty.is_empty());
    let from = u64::from_be_bytes(from[..].try_into().expect("8 bytes"));
    for seq in from..until {
        let number = Bytes::copy_from_slice(&seq.to_be_bytes());
        let frames = vec![
            identity.clone(),
            Bytes::new(),
            "kv".into(),
            number,
            payload(seq),
        ];
        router.send(message(frames)).await.expect("sent");
    }
    let end = vec![
        identity.clone(),
        Bytes::new(),
        Bytes::new(),
        Bytes::from_static(&[0xff; 8]),
        Bytes::new(),
    ];
    router.send(message(end)).await.expect("sent");
    from
}

fn endpoint(of: &zeromq::Endpoint) -> Endpoint {
    Endpoint::parse(&of.to_string()).expect("an endpoint")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_feed_starts_with_a_replay_and_continues_with_published_batches() {
    let (mut publisher, mut router) = (PubSocket::new(), RouterSocket::new());
    let events = endpoint(&publisher.bind("tcp://127.0.0.1:0").await.expect("bound"));
    let replay = endpoint(&router.bind("tcp://127.0.0.1:0").await.expect("bound"));
    let seen = Arc::new(Seen::default());
    let source = Source {
        events,
        replay: Some(replay),
        topic: "kv".into(),
    };
    let handle = RunnerHandle::start(config(), source, Arc::<Seen>::clone(&seen));
    handle
        .incarnation(Incarnation {
            counter: 1,
            boot_id: BootId::new("boot").expect("a boot ID"),
        })
        .await;
    seen.until("a request for the state of another gateway", |seen| {
        *seen.hand_offs.lock().expect("no panic") == 1
    })
    .await;
    assert!(handle.export().await.is_none());
    handle.handed_off(None).await;
    assert_eq!(answer(&mut router, 3).await, 0);
    seen.until("the replay", |seen| seen.position() == Some(3))
        .await;
    for seq in 3..6_u64 {
        let number = Bytes::copy_from_slice(&seq.to_be_bytes());
        publisher
            .send(message(vec!["other".into(), number.clone(), payload(99)]))
            .await
            .expect("sent");
        publisher
            .send(message(vec!["kv@pod".into(), number, payload(seq)]))
            .await
            .expect("sent");
    }
    seen.until("the published batches", |seen| seen.position() == Some(6))
        .await;
    seen.until("exact", |seen| {
        *seen.phase.lock().expect("no panic") == Some(FeedHealth::Exact)
    })
    .await;
    let state = handle.export().await.expect("a state");
    assert!(state.len() > 100);
    let positions: Vec<u64> = seen
        .ops
        .lock()
        .expect("no panic")
        .iter()
        .map(|op| op.key.position)
        .collect();
    assert_eq!(
        positions,
        [0, 1, 2, 3, 4, 5, 6],
        "every batch once, in order"
    );
}

/// Uses libzmq if `make test` has installed its Python binding.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_real_library_is_supported() {
    let Some(python) = std::env::var_os("COVEY_ZMQ_PYTHON") else {
        assert!(std::env::var_os("CI").is_none(), "CI needs pyzmq");
        eprintln!("SKIPPED: COVEY_ZMQ_PYTHON is not set; `make check-zmq` sets it");
        return;
    };
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/zmq/engine.py");
    let mut engine = tokio::process::Command::new(python);
    let engine = engine
        .arg(script)
        .stdout(std::process::Stdio::piped())
        .kill_on_drop(true);
    let mut engine = engine.spawn().expect("Python runs");
    let mut lines = tokio::io::AsyncBufReadExt::lines(tokio::io::BufReader::new(
        engine.stdout.take().expect("piped"),
    ));
    let ports = lines
        .next_line()
        .await
        .expect("readable")
        .expect("two ports");
    let (events, replay) = ports.split_once(' ').expect("two ports");
    let at = |port: &str| Endpoint::parse(&format!("tcp://127.0.0.1:{port}")).expect("an endpoint");
    let seen = Arc::new(Seen::default());
    let source = Source {
        events: at(events),
        replay: Some(at(replay)),
        topic: "kv".into(),
    };
    let handle = RunnerHandle::start(config(), source, Arc::<Seen>::clone(&seen));
    handle
        .incarnation(Incarnation {
            counter: 1,
            boot_id: BootId::new("boot").expect("a boot ID"),
        })
        .await;
    seen.until("a request for the state of another gateway", |seen| {
        *seen.hand_offs.lock().expect("no panic") == 1
    })
    .await;
    handle.handed_off(None).await;
    seen.until("all batches", |seen| seen.position() == Some(5_300))
        .await;
    seen.until("exact", |seen| {
        *seen.phase.lock().expect("no panic") == Some(FeedHealth::Exact)
    })
    .await;
    let positions: Vec<u64> = seen
        .ops
        .lock()
        .expect("no panic")
        .iter()
        .map(|op| op.key.position)
        .collect();
    assert_eq!(
        positions,
        (0..=5_300).collect::<Vec<u64>>(),
        "every batch once, in order"
    );
}
