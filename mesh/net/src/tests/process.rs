//! A simulated gateway process: the real driver as a task, and a supervisor that does the work of the watchdog.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::{GatewayName, ReplicaId};
use covey_crdt::timestamp::WallMs;
use covey_mesh::mesh_event::{DropReason, MeshEvent};
use covey_mesh::node::NodeConfig;
use covey_mesh::output::Output;
use covey_mesh::status::Status;
use parking_lot::Mutex;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, sleep, timeout};
use tracing::{Instrument, info_span};

use super::network::Network;
use super::platform::{Directory, ReportQuality, VirtualMembership, VirtualPlatform};
use super::rng::SeededRng;
use super::socket::Gates;
use crate::driver::{Driver, End, Setup};
use crate::mesh::Mesh;
use crate::platform::{Platform, new_replica_id};
use crate::shared::{Shared, Stop, ThreadState};
use crate::start::open_resources;
use crate::{Host, MeshConfig, NetConfig, derive_hash_key};

pub(super) const SECRET: [u8; 32] = [42; 32];
const POLL: Duration = Duration::from_millis(100);
/// Delay before a stalled driver is replaced.
const BACKOFF: Duration = Duration::from_millis(50);

/// Replica IDs in which the node dropped a local op, for example because its worker was unknown.
pub(super) type LossyReplicaIds = Arc<Mutex<BTreeSet<ReplicaId>>>;

/// Resources shared by all processes of a simulation.
#[derive(Clone)]
pub(super) struct Simulation {
    pub(super) seed: u64,
    pub(super) network: Network,
    pub(super) directory: Directory,
    pub(super) start: Instant,
    pub(super) lossy: LossyReplicaIds,
}

/// Configuration of a process.
#[derive(Clone)]
pub(super) struct ProcessConfig {
    pub(super) name: String,
    pub(super) address: SocketAddr,
    pub(super) seeds: Vec<SocketAddr>,
    pub(super) secret: [u8; 32],
    /// Changes any other settings.
    pub(super) adjust: fn(&mut NodeConfig, &mut NetConfig),
    pub(super) wall_offset_ms: i64,
    pub(super) report_quality: ReportQuality,
    /// How often this gateway has restarted. Each run gets different random numbers.
    pub(super) restarts: u64,
    /// A fixed initial replica ID, for simulating a cloned process.
    pub(super) replica_id: Option<ReplicaId>,
}

/// A running process.
pub(super) struct Process {
    pub(super) config: ProcessConfig,
    pub(super) mesh: Mesh,
    pub(super) platform: Arc<VirtualPlatform>,
    pub(super) shared: Arc<Shared>,
    simulation: Simulation,
    supervisor: JoinHandle<()>,
}

struct TestHost {
    replica_id: ReplicaId,
    lossy: LossyReplicaIds,
}

impl Host for TestHost {
    fn on(&mut self, output: Output) {
        // A repeated probe loses nothing.
        if matches!(output, Output::MeshEvent(MeshEvent::Dropped { reason: why }) if why != DropReason::Incarnation)
        {
            self.lossy.lock().insert(self.replica_id);
        }
    }

    fn replica_id_changed(&mut self, replica_id: ReplicaId) {
        self.replica_id = replica_id;
    }
}

impl Process {
    /// Starts a process. Its port must be free.
    pub(super) fn start(simulation: &Simulation, config: ProcessConfig) -> Self {
        let (setup, platform) = Self::setup(simulation, &config);
        let resources = setup.resources.as_ref().expect("the mesh is on");
        let shared = Arc::clone(&setup.shared);
        let mesh = Mesh::new(Arc::clone(&shared), Some(Arc::clone(&resources.address)));
        simulation
            .directory
            .add(config.address, Arc::clone(&shared));

        let supervisor = spawn_local(
            Supervisor {
                setup,
                platform: Arc::clone(&platform),
            }
            .run(),
        );
        Self {
            config,
            mesh,
            platform,
            shared,
            simulation: simulation.clone(),
            supervisor,
        }
    }

    /// Creates the resources of a process without running it.
    pub(super) fn setup(
        simulation: &Simulation,
        config: &ProcessConfig,
    ) -> (Setup, Arc<VirtualPlatform>) {
        let rng = SeededRng::new(
            simulation.seed,
            &format!("{} {}", config.name, config.restarts),
        );
        let platform = Arc::new(VirtualPlatform {
            network: simulation.network.clone(),
            directory: simulation.directory.clone(),
            address: config.address,
            wall_offset_ms: config.wall_offset_ms,
            report_quality: Mutex::new(config.report_quality),
            gates: Mutex::default(),
            start: simulation.start,
            rng: Mutex::new(rng),
        });

        let mesh_config = mesh_config(config, &simulation.lossy);
        let membership = Arc::clone(&platform);
        let make_membership = move |config| {
            Arc::new(VirtualMembership {
                platform: Arc::clone(&membership),
                config,
            }) as Arc<_>
        };
        let net = mesh_config.net.as_ref().expect("the mesh is on");
        let resources =
            open_resources(&*platform, net, Box::new(make_membership)).expect("the port is free");

        let replica_id = config
            .replica_id
            .unwrap_or_else(|| new_replica_id(&*platform, WallMs(0)));
        let state = Arc::new(ThreadState::new(replica_id, &config.name, platform.mono()));
        let shared = Arc::new(Shared::new(
            Arc::clone(&platform) as Arc<dyn Platform>,
            Arc::clone(&state),
        ));

        (
            Setup {
                config: Arc::new(mesh_config),
                resources: Some(Arc::new(resources)),
                shared,
                state,
            },
            platform,
        )
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.config.address
    }

    /// Returns a status that is at most as old as the previous call.
    pub(super) fn status(&self) -> Arc<Status> {
        let run = self.shared.current.load();
        if run.status.request() {
            self.shared.wake.notify_one();
        }
        run.status.last()
    }

    /// Kills the process without notifying its peers.
    pub(super) fn crash(self) -> ProcessConfig {
        self.simulation.network.unbind(self.config.address);
        self.simulation.directory.remove(self.config.address);
        self.supervisor.abort();
        self.config
    }

    /// Shuts the process down gracefully.
    pub(super) async fn leave(self) -> ProcessConfig {
        self.simulation.directory.remove(self.config.address);
        self.shared.request_stop(Stop::Graceful);
        timeout(Duration::from_secs(3), self.supervisor)
            .await
            .expect("a shutdown is bounded")
            .expect("no panic");
        self.simulation.network.unbind(self.config.address);
        self.config
    }

    /// Stalls the driver loop until the returned gates are opened. If `is_whole` is set, QUIC stalls too.
    pub(super) fn stall(&self, is_whole: bool) -> Gates {
        let gates = self.platform.gates();
        gates.turns.close();
        if is_whole {
            gates.quic.close();
        }
        gates
    }

    /// Returns the names of the linked peers, sorted, and the age of each link in milliseconds.
    pub(super) fn linked(&self) -> Vec<(String, u64)> {
        let mut linked: Vec<_> = self
            .mesh
            .links()
            .iter()
            .map(|link| (link.name.clone(), link.age.as_millis() as u64))
            .collect();
        linked.sort();
        linked
    }
}

fn mesh_config(config: &ProcessConfig, lossy: &LossyReplicaIds) -> MeshConfig {
    let lossy = Arc::clone(lossy);
    let make_host = move |replica_id| {
        Box::new(TestHost {
            replica_id,
            lossy: Arc::clone(&lossy),
        }) as Box<dyn Host>
    };
    let mut node = NodeConfig {
        key_id: derive_hash_key(&config.secret).id(),
        expect_peers: !config.seeds.is_empty(),
        ..NodeConfig::new(GatewayName::new(&config.name).expect("a name"))
    };
    let seeds = config.seeds.iter().map(ToString::to_string).collect();
    let mut net = NetConfig::new(config.address, seeds, Arc::from(config.secret));
    (config.adjust)(&mut node, &mut net);
    MeshConfig::new(node, Some(net), Arc::new(make_host))
}

/// Runs the driver like a mesh thread: the tasks of a replica ID end with it.
async fn run_driver(setup: Setup, gates: Gates) -> End {
    let mut driver = Driver::new(&setup);
    loop {
        match driver.run_with_replica_id().await {
            End::NewReplicaId { .. } => gates.quic.end(),
            end @ (End::Stopped | End::Replaced) => return end,
        }
    }
}

/// A running driver. When it is dropped, all its tasks end, as they do with the runtime of a thread.
struct RunningDriver(JoinHandle<End>, Gates);

impl std::ops::Drop for RunningDriver {
    fn drop(&mut self) {
        self.0.abort();
        self.1.quic.end();
    }
}

struct Supervisor {
    setup: Setup,
    platform: Arc<VirtualPlatform>,
}

impl Supervisor {
    /// Runs the driver until it stops, and replaces it whenever it stalls.
    async fn run(mut self) {
        let mut stalled: Vec<RunningDriver> = Vec::new();
        loop {
            let gates = self.platform.renew_gates();
            let setup = Setup {
                config: Arc::clone(&self.setup.config),
                resources: self.setup.resources.clone(),
                shared: Arc::clone(&self.setup.shared),
                state: Arc::clone(&self.setup.state),
            };
            let span = info_span!("gateway", name = %setup.config.node.name);
            let task = run_driver(setup, gates.clone()).instrument(span);
            let mut driver = RunningDriver(spawn_local(gates.turns.guard(task)), gates);

            let has_stalled = self.watch(&mut driver).await;
            self.setup.state.replace();
            if !has_stalled {
                return;
            }

            self.setup.shared.counters.restarts_stalled.add(1);
            stalled.push(driver);
            stalled.retain(|driver| !driver.0.is_finished());
            sleep(BACKOFF).await;

            let replica_id = new_replica_id(&*self.platform, WallMs(0));
            let state = ThreadState::new(
                replica_id,
                self.setup.config.node.name.as_str(),
                self.platform.mono(),
            );
            self.setup.state = Arc::new(state);
            self.setup
                .shared
                .current
                .store(Arc::clone(&self.setup.state));
        }
    }

    /// Waits until the driver ends or stalls. Returns whether it has stalled.
    async fn watch(&self, driver: &mut RunningDriver) -> bool {
        loop {
            if let Ok(ended) = timeout(POLL, &mut driver.0).await {
                assert_eq!(ended.expect("the driver does not panic"), End::Stopped);
                return false;
            }
            let now = self.platform.mono();
            if self.setup.state.heartbeat_age(now) >= self.setup.config.stall_after {
                return true;
            }
        }
    }
}
