//! A member with a valid certificate that breaks the rules of a link, over real sockets. Each violation closes its link
//! and is counted, and the mesh continues.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use covey_crdt::id::{GatewayName, ReplicaId};
use covey_crdt::keyspace::HashKeyId;
use covey_mesh::class::Class;
use covey_mesh::node::NodeConfig;
use quinn::crypto::rustls::HandshakeData;
use quinn::{Connection, ConnectionError, Endpoint, SendStream};
use tokio::time::timeout;

use crate::authentication::identity::{Identity, SERVER_NAME};
use crate::authentication::tls::{Tls, peer_identity};
use crate::platform::udp_port::Port;
use crate::platform::{Platform, System};
use crate::statistics::counters::NetCounters;
use crate::statistics::link_failure::LinkFailure;
use crate::transport::close_code::{CloseCode, classify_error};
use crate::transport::framing::{Hello, length_prefix};
use crate::transport::quic::{client_config, endpoint};
use crate::{Mesh, MeshConfig, NetConfig, NoHost, start};
use crate::{RefusalCause, Secrets, WireVersions};

const SECRET: [u8; 32] = [3; 32];
const KEY: HashKeyId = HashKeyId(77);
const REPLICA_ID: ReplicaId = ReplicaId(0xbad);
/// Limit of a test. It only ends one that has failed.
const DEADLINE: Duration = Duration::from_secs(120);

fn victim() -> Mesh {
    let node = NodeConfig {
        cluster: "test".into(),
        key_id: KEY,
        ..NodeConfig::new(GatewayName::new("victim").expect("a name"))
    };
    let listen = SocketAddr::from(([127, 0, 0, 1], 0));
    let net = NetConfig::new(listen, Vec::new(), Arc::from(SECRET));
    let mut config = MeshConfig::new(node, Some(net), Arc::new(|_| Box::new(NoHost)));
    // A busy machine must not look like a stall.
    config.stall_after = DEADLINE;
    start(config).expect("starts")
}

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    runtime.block_on(async { timeout(DEADLINE, test).await.expect("the test ends") });
}

async fn dial(victim: &Mesh) -> (Endpoint, Result<Connection, ConnectionError>) {
    dial_with(victim, WireVersions::local()).await
}

async fn dial_with(
    victim: &Mesh,
    versions: WireVersions,
) -> (Endpoint, Result<Connection, ConnectionError>) {
    let secrets = Secrets::new(&SECRET, &[]).expect("derives");
    let me = Identity {
        name: GatewayName::new("bad").expect("a name"),
        replica_id: REPLICA_ID,
        versions,
    };
    let platform: Arc<dyn Platform> = Arc::new(System::new());
    let tls = Tls::new(&secrets, &me, KEY, &platform).expect("configures");
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a port");
    socket.set_nonblocking(true).expect("sets");
    let socket = socket.open().expect("a socket");
    let endpoint = endpoint(socket, &*platform, &SECRET, &me.name, &tls).expect("an endpoint");
    let to = victim.bound_address().expect("the mesh is on");
    let connecting = endpoint
        .connect_with(client_config(&tls), to, SERVER_NAME)
        .expect("dials");
    let connection = connecting.await;
    (endpoint, connection)
}

/// A linked member: both hellos have been exchanged.
struct Bad {
    endpoint: Endpoint,
    connection: Connection,
    control: SendStream,
}

async fn linked(victim: &Mesh) -> Bad {
    let (endpoint, connection) = dial(victim).await;
    let connection = connection.expect("connects");
    let advertised = endpoint.local_addr().expect("an address");
    let mut control = connection.open_uni().await.expect("opens");
    let hello = Hello {
        replica_id: REPLICA_ID,
        dial: 1,
        advertised,
        cluster: 0,
        is_from_memory: false,
    }
    .encode();
    control
        .write_all(&[Class::Control as u8])
        .await
        .expect("writes");
    control
        .write_all(&length_prefix(&hello))
        .await
        .expect("writes");
    control.write_all(&hello).await.expect("writes");
    reached(victim, |_| victim.links().len() == 1).await;
    Bad {
        endpoint,
        connection,
        control,
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "sockets on loopback run on the real clock"
)]
async fn reached(victim: &Mesh, condition: impl Fn(&NetCounters) -> bool) {
    let started = Instant::now();
    while !condition(victim.counters()) {
        assert!(
            started.elapsed() < DEADLINE / 2,
            "not reached: {:?}",
            victim.counters()
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

async fn closed_for_protocol(victim: &Mesh, connection: &Connection) {
    let error = connection.closed().await;
    assert_eq!(classify_error(&error), LinkFailure::Protocol, "{error}");
    reached(victim, |counters| {
        victim.links().is_empty() && counters.frames_malformed.get() == 1
    })
    .await;
    reached(victim, |_| {
        victim.heartbeat_age() < Duration::from_millis(100)
    })
    .await;
}

#[test]
fn a_frame_of_four_gigabytes_closes_the_link_without_allocation() {
    run(async {
        let victim = victim();
        let mut bad = linked(&victim).await;
        bad.control
            .write_all(&u32::MAX.to_le_bytes())
            .await
            .expect("writes");
        closed_for_protocol(&victim, &bad.connection).await;
    });
}

#[test]
fn a_link_has_the_highest_common_wire_version_and_other_peers_are_refused_with_theirs() {
    run(async {
        let local = WireVersions::local();
        let (oldest, newest) = (local.min, local.max);
        for (min, max, common) in [
            (newest, newest + 1, Some(newest)),
            (oldest - 1, oldest, Some(oldest)),
            (newest + 1, newest + 2, None),
            (oldest - 2, oldest - 1, None),
        ] {
            let (victim, theirs) = (victim(), WireVersions { min, max });
            let (_endpoint, connection) = dial_with(&victim, theirs).await;
            let connection = connection.expect("connects");
            let data = connection.handshake_data().expect("a handshake");
            let data = data.downcast::<HandshakeData>().expect("of rustls");
            let selected = String::from_utf8(data.protocol.expect("a protocol")).expect("a text");
            if let Some(version) = common {
                assert_eq!(selected, format!("covey/{version}/000000000000004d"));
                continue;
            }
            assert_eq!(
                peer_identity(&connection).map(|peer| peer.versions),
                Some(local)
            );
            reached(&victim, |_| !victim.refusals().is_empty()).await;
            assert_eq!(victim.refusals()[0].1, RefusalCause::Version(theirs));
        }
    });
}

#[test]
fn a_second_stream_of_a_class_or_one_without_class_closes_the_link() {
    for class in [Class::Control as u8, 9] {
        run(async {
            let victim = victim();
            let bad = linked(&victim).await;
            let mut stream = bad.connection.open_uni().await.expect("opens");
            stream.write_all(&[class]).await.expect("writes");
            closed_for_protocol(&victim, &bad.connection).await;
        });
    }
}

#[test]
fn a_hello_with_another_replica_id_is_refused() {
    run(async {
        let victim = victim();
        let (endpoint, connection) = dial(&victim).await;
        let connection = connection.expect("connects");
        let advertised = endpoint.local_addr().expect("an address");
        let hello = Hello {
            replica_id: ReplicaId(1),
            dial: 1,
            advertised,
            cluster: 0,
            is_from_memory: false,
        }
        .encode();
        let mut control = connection.open_uni().await.expect("opens");
        control
            .write_all(&[&[Class::Control as u8], &length_prefix(&hello)[..], &hello].concat())
            .await
            .expect("writes");
        closed_for_protocol(&victim, &connection).await;
    });
}

#[test]
fn a_member_without_hello_is_disconnected_after_the_timeout() {
    run(async {
        let victim = victim();
        let (_endpoint, connection) = dial(&victim).await;
        let error = connection.expect("connects").closed().await;
        assert_eq!(classify_error(&error), LinkFailure::TimedOut, "{error}");
        assert!(victim.links().is_empty());
        reached(&victim, |counters| {
            counters.handshakes_refused.get(LinkFailure::TimedOut) == 1
        })
        .await;
    });
}

#[test]
fn the_newer_of_two_links_of_a_member_is_kept() {
    run(async {
        let victim = victim();
        let first = linked(&victim).await;
        let (_endpoint, second) = dial(&victim).await;
        let second = second.expect("connects");
        let hello = Hello {
            replica_id: REPLICA_ID,
            dial: 2,
            advertised: first.endpoint.local_addr().expect("an address"),
            cluster: 0,
            is_from_memory: false,
        }
        .encode();
        let mut control = second.open_uni().await.expect("opens");
        control
            .write_all(&[&[Class::Control as u8], &length_prefix(&hello)[..], &hello].concat())
            .await
            .expect("writes");
        let error = first.connection.closed().await;
        assert_eq!(classify_error(&error), LinkFailure::Duplicate, "{error}");
        assert!(second.close_reason().is_none());
        reached(&victim, |_| victim.links().len() == 1).await;
    });
}

#[test]
fn connections_of_a_panicked_thread_are_reset_by_its_successor() {
    run(async {
        let victim = victim();
        let mut bad = linked(&victim).await;
        // Skip the panic hook, because printing a backtrace on a busy machine can outlast the idle timeout.
        victim
            .run_on_thread(|_| std::panic::resume_unwind(Box::new("requested by the test")))
            .expect("room in the queue");
        reached(&victim, |counters| {
            counters.restarts_panicked.get() == 1 && victim.links().is_empty()
        })
        .await;
        // Any packet for the old connection is answered with a reset.
        let _ = bad.control.write_all(&[0; 4]).await;
        assert_eq!(bad.connection.closed().await, ConnectionError::Reset);
    });
}

/// Returns a membership message in the format of chitchat 0.13, with one uncompressed block.
fn message(kind: u8, stream: &[u8], tail: &[u8]) -> Vec<u8> {
    let length = u16::try_from(stream.len())
        .expect("a short stream")
        .to_le_bytes();
    [
        &45_139u16.to_le_bytes()[..],
        &[1, kind, 2],
        &length,
        stream,
        &[0],
        tail,
    ]
    .concat()
}

fn text(text: &str) -> Vec<u8> {
    [
        &u16::try_from(text.len())
            .expect("a short text")
            .to_le_bytes()[..],
        text.as_bytes(),
    ]
    .concat()
}

fn member_id() -> Vec<u8> {
    [
        text("bad"),
        1u64.to_le_bytes().to_vec(),
        vec![4, 127, 0, 0, 1, 9, 0],
    ]
    .concat()
}

#[test]
fn invalid_membership_messages_are_rejected_and_a_panic_of_chitchat_only_restarts_it() {
    run(async {
        let victim = victim();
        let bad = linked(&victim).await;
        let (mut send, _recv) = bad.connection.open_bi().await.expect("opens");
        let mut send_message = async |message: &[u8]| {
            send.write_all(&length_prefix(message))
                .await
                .expect("writes");
            send.write_all(message).await.expect("writes");
        };
        send_message(b"").await;
        send_message(&[0; 60_000]).await;
        reached(&victim, |counters| counters.membership_refused.get() == 1).await;
        // After the introduction of a node, a delta with a last version that is lower than the version of its keys
        // violates an assertion.
        let numbers: Vec<u8> = [1u64, 0, 0].iter().flat_map(|n| n.to_le_bytes()).collect();
        send_message(&message(0, &[member_id(), numbers].concat(), &text("test"))).await;
        let node = [vec![0], member_id(), vec![0; 16]].concat();
        let key = [
            vec![1],
            text("k"),
            text("v"),
            100u64.to_le_bytes().to_vec(),
            vec![0],
        ]
        .concat();
        let lower = [vec![2], 5u64.to_le_bytes().to_vec()].concat();
        send_message(&message(2, &[node, key, lower].concat(), &[])).await;
        reached(&victim, |counters| counters.membership_restarts.get() == 1).await;
        let counters = victim.counters();
        assert_eq!(
            (
                victim.links().len(),
                counters.restarts_failed.get(),
                counters.restarts_panicked.get()
            ),
            (1, 0, 0)
        );
        let before = counters.membership_messages_out.get();
        reached(&victim, |counters| {
            counters.membership_messages_out.get() > before
        })
        .await;
        bad.connection.close(CloseCode::Leaving.code(), b"");
    });
}
