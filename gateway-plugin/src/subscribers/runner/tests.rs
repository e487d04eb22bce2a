//! A runner with the sockets of independent implementations of ZeroMQ.

use covey_crdt::hash::HashKey;
use covey_crdt::id::{BootId, Incarnation, ModelName, ReplicaId, WorkerId};
use covey_events::subscriber::FeedHealth;
use covey_router::Endpoint;
use covey_router::KvEventSource;
use rmp_serde::to_vec;
use serde_json::json;
use tokio::time::timeout;
use zeromq::{RouterSocket, Socket as _, SocketRecv as _, SocketSend as _, XPubSocket, ZmqMessage};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(20);

/// A runner, and the positions of its ops.
struct Rig {
    runner: Runner,
    positions: Vec<u64>,
}

impl Rig {
    fn start(events: Endpoint, replay: Endpoint) -> Self {
        let source = KvEventSource {
            events,
            replay: Some(replay),
            topic: "kv".into(),
        };
        let mut runner = Runner::start(config(), Source::Engine(source));
        let boot_id = BootId::new("boot").expect("a boot ID");
        runner.handle(Input::Incarnation(Incarnation {
            counter: 1,
            boot_id,
        }));
        Self {
            runner,
            positions: Vec::new(),
        }
    }

    /// Runs until the state is exact at a position. No other gateway has a state.
    async fn run_until(&mut self, position: u64) {
        let running = async {
            while self.positions.last() != Some(&position)
                || self.runner.subscriber.state().health != FeedHealth::Exact
            {
                self.runner.step().await;
                while let Some(output) = self.runner.poll_output() {
                    match output {
                        Output::Publish(op) => self.positions.push(op.key.position),
                        Output::RequestHandOff => {
                            assert!(self.runner.export().is_none());
                            self.runner.handle(Input::HandedOff(None));
                        }
                        Output::RequestReplay { .. }
                        | Output::Reconnect
                        | Output::Reset
                        | Output::Probe
                        | Output::State(_)
                        | Output::SubscriberEvent(_) => {}
                    }
                }
                self.runner.poll_report();
            }
        };
        timeout(TIMEOUT, running).await.expect("an exact state");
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
    let (mut publisher, mut router) = (XPubSocket::new(), RouterSocket::new());
    let events = endpoint(&publisher.bind("tcp://127.0.0.1:0").await.expect("bound"));
    let replay = endpoint(&router.bind("tcp://127.0.0.1:0").await.expect("bound"));
    let mut rig = Rig::start(events, replay);
    let (from, ()) = tokio::join!(answer(&mut router, 3), rig.run_until(3));
    assert_eq!(from, 0);
    // A publisher drops messages until it has read the subscription:
    // https://zguide.zeromq.org/docs/chapter1/#Getting-the-Message-Out
    let subscription = timeout(TIMEOUT, publisher.recv()).await;
    subscription.expect("in time").expect("a subscription");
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
    rig.run_until(6).await;
    assert!(rig.runner.export().expect("a state").len() > 100);
    assert_eq!(
        rig.positions,
        [0, 0, 1, 2, 3, 4, 5, 6],
        "the empty feed, its tagged generation, then every batch once, in order"
    );
}

mod slow {
    use super::*;

    /// Uses libzmq through pyzmq, which `make check` installs.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_real_library_is_supported() {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/zmq/engine.py");
        let mut engine = tokio::process::Command::new("python3");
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
            .expect("python3 has pyzmq: run `make check`");
        let (events, replay) = ports.split_once(' ').expect("two ports");
        let at =
            |port: &str| Endpoint::parse(&format!("tcp://127.0.0.1:{port}")).expect("an endpoint");
        let mut rig = Rig::start(at(events), at(replay));
        rig.run_until(5_300).await;
        assert_eq!(
            rig.positions[1..],
            (0..=5_300).collect::<Vec<u64>>(),
            "after the untagged empty feed, every position once, in order"
        );
    }
}
