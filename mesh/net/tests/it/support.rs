//! Helpers that start gateways on the loopback interface and wait for conditions.

use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use covey_crdt::change::Change;
use covey_crdt::id::{GatewayName, ReplicaId, WorkerId};
use covey_mesh::input::{Load, PendingHashes};
use covey_mesh::mesh_event::MeshEvent;
use covey_mesh::node::NodeConfig;
use covey_mesh::output::Output;
use covey_mesh_net::{Host, Mesh, MeshConfig, NetConfig, StartError, derive_hash_key, start};
use parking_lot::Mutex;

pub(crate) const SECRET: [u8; 32] = [42; 32];
/// A generous timeout that only serves to end failed tests. Timing is tested on the simulated network instead.
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);
/// Keeps ports from being bound while a child process is spawned, because the child briefly inherits all sockets.
pub(crate) static SPAWNING: Mutex<()> = Mutex::new(());

/// The calls that a test host has received, and the faults that it should inject.
#[derive(Default)]
pub(crate) struct Seen {
    pub(crate) replica_ids: Mutex<Vec<ReplicaId>>,
    pub(crate) changes: Mutex<Vec<Change>>,
    pub(crate) loads: Mutex<Vec<(ReplicaId, WorkerId, Option<Load>)>>,
    pub(crate) mesh_events: Mutex<Vec<MeshEvent>>,
    pub(crate) load: Mutex<Vec<(WorkerId, Load)>>,
    pub(crate) pending: Mutex<Vec<(WorkerId, PendingHashes)>>,
    pub(crate) peer_pending: Mutex<BTreeMap<(ReplicaId, WorkerId), PendingHashes>>,
    /// Publications panic while this is set.
    pub(crate) panics: AtomicBool,
    /// The host of each publication, by its first replica ID.
    pub(crate) publishers: Mutex<Vec<ReplicaId>>,
    /// The next publication blocks until the sender is dropped.
    stall: Mutex<Option<mpsc::Receiver<()>>>,
    /// Hosts whose thread has ended.
    pub(crate) dropped: Mutex<Vec<ReplicaId>>,
}

struct TestHost {
    replica_id: ReplicaId,
    seen: Arc<Seen>,
}

impl Drop for TestHost {
    fn drop(&mut self) {
        self.seen.dropped.lock().push(self.replica_id);
    }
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
            Output::Register { .. } | Output::Time(_) => {}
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
        assert!(
            !self.seen.panics.load(Ordering::SeqCst),
            "requested by the test"
        );
        self.seen.publishers.lock().push(self.replica_id);
        let stall = self.seen.stall.lock().take();
        if let Some(stall) = stall {
            let _ = stall.recv();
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
    /// Makes the mesh thread panic, and waits for its successor.
    pub(crate) fn panic(&self) {
        let before = self.mesh.replica_id();
        let queued = self.mesh.run_on_thread(|_| panic!("requested by the test"));
        queued.expect("room in the queue");
        wait_for("a new replica ID", || self.mesh.replica_id() != before);
    }

    /// Stalls the mesh thread in its host until the result is dropped.
    pub(crate) fn stall(&self) -> mpsc::Sender<()> {
        let (guard, end) = mpsc::channel();
        *self.seen.stall.lock() = Some(end);
        wait_for("stalled", || self.seen.stall.lock().is_none());
        guard
    }

    pub(crate) fn turns(&self) -> usize {
        self.seen.publishers.lock().len()
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.mesh.bound_address().expect("the mesh is on")
    }

    /// Returns the names of the linked peers, sorted.
    pub(crate) fn linked(&self) -> Vec<String> {
        let mut names: Vec<String> = self
            .mesh
            .links()
            .iter()
            .map(|link| link.name.clone())
            .collect();
        names.sort();
        names
    }
}

/// Returns an address that no other test of this process gets.
///
/// The port is below the ephemeral range, so it stays free while its gateway is down. Peers that keep dialling it
/// therefore cannot reach another test's mesh.
pub(crate) fn free_address() -> SocketAddr {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let first = 20_000 + (std::process::id() % 50) as u16 * 200;
    loop {
        let address =
            SocketAddr::from(([127, 0, 0, 1], first + NEXT.fetch_add(1, Ordering::Relaxed)));
        let _no_child = SPAWNING.lock();
        if UdpSocket::bind(address).is_ok() {
            return address;
        }
    }
}

pub(crate) fn net(seeds: &[SocketAddr]) -> NetConfig {
    let seeds = seeds.iter().map(ToString::to_string).collect();
    NetConfig::new(free_address(), seeds, Arc::from(SECRET))
}

/// Starts a gateway after `change` has edited its configuration.
pub(crate) fn try_gateway(
    name: &str,
    net: Option<NetConfig>,
    change: impl FnOnce(&mut MeshConfig),
) -> Result<Gateway, StartError> {
    let node = NodeConfig {
        key_id: derive_hash_key(net.as_ref().map_or(&SECRET[..], |net| &net.secret)).id(),
        expect_peers: net.as_ref().is_some_and(|net| !net.seeds.is_empty()),
        ..NodeConfig::new(GatewayName::new(name).expect("a name"))
    };

    let seen = Arc::new(Seen::default());
    let hosts = Arc::clone(&seen);
    let make_host = move |replica_id| {
        hosts.replica_ids.lock().push(replica_id);
        let seen = Arc::clone(&hosts);
        Box::new(TestHost { replica_id, seen }) as Box<dyn Host>
    };

    let mut config = MeshConfig::new(node, net, Arc::new(make_host));
    // A busy machine must not look like a stall.
    config.stall_after = 10 * DEADLINE;
    change(&mut config);

    let _no_child = SPAWNING.lock();
    start(config).map(|mesh| Gateway { mesh, seen })
}

pub(crate) fn gateway_with(name: &str, net: NetConfig) -> Gateway {
    try_gateway(name, Some(net), |_| {}).expect("starts")
}

pub(crate) fn gateway(name: &str, seeds: &[SocketAddr]) -> Gateway {
    gateway_with(name, net(seeds))
}

/// Starts the gateway `a` without a network, and waits until its first turn has ended.
pub(crate) fn lone_gateway() -> Gateway {
    let gateway = try_gateway("a", None, |_| {}).expect("starts");
    wait_for("running", || gateway.turns() > 1);
    gateway
}

/// Waits until `reached` returns `true`.
#[track_caller]
pub(crate) fn wait_for(what: &str, mut reached: impl FnMut() -> bool) {
    let started = Instant::now();
    while !reached() {
        assert!(started.elapsed() < DEADLINE, "not reached: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Lets the gateways run for a period in which something must not happen. Use [`wait_for`] for what must happen.
pub(crate) fn let_run(at_least: Duration) {
    std::thread::sleep(at_least);
}
