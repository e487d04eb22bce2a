//! Starts gateways on the loopback interface, and waits with a limit for conditions.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use covey_crdt::change::Change;
use covey_crdt::hash::HashKey;
use covey_crdt::id::{GatewayName, ReplicaId, WorkerId};
use covey_mesh::input::{Load, PendingHashes};
use covey_mesh::mesh_event::MeshEvent;
use covey_mesh::net::{Host, Mesh, MeshConfig, NetConfig, derive_hash_key, start};
use covey_mesh::node::NodeConfig;
use covey_mesh::output::Output;
use parking_lot::Mutex;

pub(crate) const SECRET: [u8; 32] = [42; 32];

/// Calls that a host has received, and faults that it must cause.
#[derive(Default)]
pub(crate) struct Seen {
    pub(crate) replica_ids: Mutex<Vec<ReplicaId>>,
    pub(crate) changes: Mutex<Vec<Change>>,
    pub(crate) loads: Mutex<Vec<(ReplicaId, WorkerId, Option<Load>)>>,
    pub(crate) mesh_events: Mutex<Vec<MeshEvent>>,
    pub(crate) publishes: AtomicU64,
    pub(crate) load: Mutex<Vec<(WorkerId, Load)>>,
    pub(crate) pending: Mutex<Vec<(WorkerId, PendingHashes)>>,
    pub(crate) peer_pending: Mutex<BTreeMap<(ReplicaId, WorkerId), PendingHashes>>,
    /// The next publication panics.
    pub(crate) panic: AtomicBool,
    /// The next publication takes this many milliseconds.
    pub(crate) stall_ms: AtomicU64,
    /// Publications do not end while this is set.
    pub(crate) is_blocked: AtomicBool,
    /// The host that published last, by its first replica ID.
    pub(crate) publisher: Mutex<Option<ReplicaId>>,
}

struct TestHost {
    replica_id: ReplicaId,
    seen: Arc<Seen>,
}

impl Host for TestHost {
    fn on(&mut self, output: Output) {
        let seen = &self.seen;
        match output {
            Output::Changed(change) => seen.changes.lock().push(change),
            Output::Load {
                replica_id,
                worker,
                load,
            } => seen.loads.lock().push((replica_id, worker, load)),
            Output::Pending {
                replica_id,
                worker,
                hashes,
            } => {
                _ = seen
                    .peer_pending
                    .lock()
                    .insert((replica_id, worker), hashes)
            }
            Output::MeshEvent(event) => seen.mesh_events.lock().push(event),
            Output::Feed(_)
            | Output::Send { .. }
            | Output::Close { .. }
            | Output::NewReplicaId { .. } => {}
        }
    }

    fn publish(&mut self) -> Option<Duration> {
        if self.seen.panic.swap(false, Ordering::SeqCst) {
            panic!("the test makes the host panic");
        }
        while self.seen.is_blocked.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(1));
        }
        let stall_ms = self.seen.stall_ms.swap(0, Ordering::SeqCst);
        if stall_ms > 0 {
            std::thread::sleep(Duration::from_millis(stall_ms));
        } else {
            self.seen.publishes.fetch_add(1, Ordering::SeqCst);
            *self.seen.publisher.lock() = Some(self.replica_id);
        }
        None
    }

    fn sample_load(&self, out: &mut Vec<(WorkerId, Load)>) {
        out.extend(self.seen.load.lock().iter().cloned());
    }

    fn sample_pending(&self) -> Vec<(WorkerId, PendingHashes)> {
        self.seen.pending.lock().clone()
    }
}

/// A mesh member. It stops when it is dropped.
pub(crate) struct Gateway {
    pub(crate) mesh: Mesh,
    pub(crate) seen: Arc<Seen>,
}

impl Gateway {
    pub(crate) fn address(&self) -> SocketAddr {
        self.mesh.bound_address().expect("the mesh is on")
    }

    /// Returns the names of the linked peers, sorted.
    pub(crate) fn linked(&self) -> Vec<String> {
        let mut names: Vec<String> = self
            .mesh
            .metrics()
            .links
            .into_iter()
            .map(|link| link.name)
            .collect();
        names.sort();
        names
    }
}

pub(crate) fn net(seeds: &[SocketAddr]) -> NetConfig {
    NetConfig {
        listen: SocketAddr::from(([127, 0, 0, 1], 0)),
        advertise: None,
        seeds: seeds.iter().map(ToString::to_string).collect(),
        secret: Arc::from(SECRET),
        accepted_secrets: Vec::new(),
    }
}

pub(crate) fn config(name: &str, key: &HashKey, net: Option<NetConfig>) -> (MeshConfig, Arc<Seen>) {
    let seen = Arc::new(Seen::default());
    let node = NodeConfig {
        cluster: "test".into(),
        key_id: key.id(),
        expect_peers: net.as_ref().is_some_and(|net| !net.seeds.is_empty()),
        ..NodeConfig::new(GatewayName::new(name).expect("a name"))
    };
    let hosts = Arc::clone(&seen);
    let make_host = move |replica_id| {
        hosts.replica_ids.lock().push(replica_id);
        Box::new(TestHost {
            replica_id,
            seen: Arc::clone(&hosts),
        }) as Box<dyn Host>
    };
    (MeshConfig::new(node, net, Arc::new(make_host)), seen)
}

pub(crate) fn gateway_with(name: &str, net: NetConfig) -> Gateway {
    let key = derive_hash_key(&net.secret);
    let (config, seen) = config(name, &key, Some(net));
    Gateway {
        mesh: start(config).expect("starts"),
        seen,
    }
}

pub(crate) fn gateway(name: &str, seeds: &[SocketAddr]) -> Gateway {
    gateway_with(name, net(seeds))
}

/// Waits until `reached` returns `true`, and panics after `bound`. Returns the elapsed time.
#[track_caller]
pub(crate) fn wait_for(what: &str, bound: Duration, mut reached: impl FnMut() -> bool) -> Duration {
    let started = Instant::now();
    while !reached() {
        assert!(started.elapsed() < bound, "not within {bound:?}: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
    started.elapsed()
}

pub(crate) const SOON: Duration = Duration::from_secs(10);
