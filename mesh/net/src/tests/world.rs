//! A simulated mesh: its processes, the block chains that were submitted to them, and the invariant checks.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::{BootId, Incarnation, ModelName, ReplicaId, WorkerId};
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_mesh::class::Class;
use covey_mesh::input::Local;
use covey_mesh::limits::{FEED_LOG_BYTES_MAX, LOG_BYTES_MAX};
use covey_mesh::status::{Phase, Status};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::network::{Network, Paths};
use super::now;
use super::platform::{Directory, ReportQuality};
use super::process::{LossyReplicaIds, Process, ProcessConfig, SECRET, Simulation};
use crate::derive_hash_key;
use crate::links::send_queue::SendQueue;

const POLL: Duration = Duration::from_millis(50);
/// Limit of the three send queues of a link.
const QUEUED_BYTES_MAX: usize = SendQueue::bytes_max(Class::Push)
    + SendQueue::bytes_max(Class::Control)
    + SendQueue::bytes_max(Class::Repair);
/// Distance between the first hashes of two chains.
const CHAIN_STRIDE: u64 = 1_000;

/// A chain that was submitted to a gateway.
struct Placed {
    replica_id: ReplicaId,
    blocks: u64,
}

/// The state of one simulation.
pub(super) struct World {
    pub(super) simulation: Simulation,
    /// Processes by number; `None` if not running.
    pub(super) processes: Vec<Option<Process>>,
    /// Configurations of the processes that are not running.
    pub(super) down: BTreeMap<usize, ProcessConfig>,
    placed: Vec<Placed>,
    /// Number of additional workers, each reported by one gateway.
    workers: u64,
    /// For each version vector, the first digest reported with it and the gateway that reported it.
    digests: BTreeMap<String, (String, String)>,
    carrier: JoinHandle<()>,
}

impl Drop for World {
    fn drop(&mut self) {
        self.carrier.abort();
    }
}

/// Returns the address of a gateway.
pub(super) fn address(index: usize) -> SocketAddr {
    SocketAddr::from((
        [10, 0, 0, u8::try_from(index + 1).expect("few gateways")],
        7_946,
    ))
}

impl World {
    /// Creates a network without processes.
    pub(super) fn new(seed: u64, paths: Paths) -> Self {
        let start = now();
        let network = Network::new(seed, paths, start);
        let carrier = tokio::spawn(network.clone().carry());
        let simulation = Simulation {
            seed,
            network,
            directory: Directory::default(),
            start,
            lossy: LossyReplicaIds::default(),
        };
        Self {
            simulation,
            processes: Vec::new(),
            down: BTreeMap::new(),
            placed: Vec::new(),
            workers: 0,
            digests: BTreeMap::new(),
            carrier,
        }
    }

    /// Starts gateways that have each other as seeds.
    pub(super) fn with_gateways(seed: u64, paths: Paths, gateways: usize) -> Self {
        let mut world = Self::new(seed, paths);
        for index in 0..gateways {
            let seeds: Vec<usize> = (0..gateways).filter(|other| *other != index).collect();
            world.start(gateway(index, &seeds));
        }
        world
    }

    /// Starts another gateway. Returns its number.
    pub(super) fn start(&mut self, config: ProcessConfig) -> usize {
        let process = Process::start(&self.simulation, config);
        assert!(process.mesh.submit(probe()));
        self.processes.push(Some(process));
        self.processes.len() - 1
    }

    /// Restarts a gateway that is not running.
    pub(super) fn restart(&mut self, index: usize) {
        if let Some(mut config) = self.down.remove(&index) {
            config.restarts += 1;
            let process = Process::start(&self.simulation, config);
            assert!(process.mesh.submit(probe()));
            self.processes[index] = Some(process);
        }
    }

    pub(super) fn crash(&mut self, index: usize) {
        if let Some(process) = self.processes[index].take() {
            self.down.insert(index, process.crash());
        }
    }

    pub(super) async fn leave(&mut self, index: usize) {
        if let Some(process) = self.processes[index].take() {
            self.down.insert(index, process.leave().await);
        }
    }

    pub(super) fn running(&self) -> impl Iterator<Item = &Process> {
        self.processes.iter().flatten()
    }

    /// Returns whether all gateways are linked and their replicas are clean, equal and complete.
    pub(super) fn has_converged(&self) -> bool {
        self.agrees() && self.has_placed()
    }

    pub(super) fn process(&self, index: usize) -> &Process {
        self.processes[index].as_ref().expect("it is running")
    }

    /// Returns the time since the start of the simulation.
    pub(super) fn elapsed(&self) -> Duration {
        now() - self.simulation.start
    }

    /// Places a new chain through a gateway. Returns `false` if the gateway's queue is full.
    pub(super) fn place(&mut self, index: usize, blocks: u64) -> bool {
        let Some(process) = &self.processes[index] else {
            return false;
        };
        let first = self.placed.len() as u64 * CHAIN_STRIDE;
        let replica_id = process.mesh.replica_id();
        let taken = process.mesh.submit(place(worker("w"), first, blocks));
        if taken {
            self.placed.push(Placed { replica_id, blocks });
        }
        taken
    }

    /// Reports a new worker through a gateway.
    pub(super) fn add_worker(&mut self, index: usize) {
        self.workers += 1;
        let probed = probed(worker(&format!("w{}", self.workers)));
        assert!(
            self.process(index).mesh.submit(probed),
            "the queue has room"
        );
    }

    /// Advances the time and checks the invariants.
    pub(super) async fn pass(&mut self, time: Duration) {
        let until = now() + time;
        while now() < until {
            sleep(POLL.min(until - now())).await;
            self.check();
        }
    }

    /// Advances the time until `reached` returns `true`, and panics after `bound`. Returns the elapsed time.
    pub(super) async fn until(
        &mut self,
        what: &str,
        bound: Duration,
        reached: impl Fn(&Self) -> bool,
    ) -> Duration {
        let began = now();
        while !reached(self) {
            assert!(
                now() - began < bound,
                "seed {}: not within {bound:?}: {what}\n{}",
                self.simulation.seed,
                self.describe()
            );
            sleep(POLL).await;
            self.check();
        }
        now() - began
    }

    /// Checks the invariants that hold at any time: equal clean vectors have equal digests (I1), queues and logs are
    /// bounded (I9), and no network has failed.
    pub(super) fn check(&mut self) {
        let seed = self.simulation.seed;
        for process in self.processes.iter().flatten() {
            let status = process.status();
            if let (Phase::Clean, Some(digest)) = (status.phase, &status.digest) {
                let report = || (digest.clone(), status.name.clone());
                let (first, by) = self
                    .digests
                    .entry(status.vector.clone())
                    .or_insert_with(report);
                assert_eq!(
                    first, digest,
                    "I1, seed {seed}: {by} and {} at vector {}",
                    status.name, status.vector
                );
            }

            assert!(
                status.log_bytes <= (LOG_BYTES_MAX + FEED_LOG_BYTES_MAX) as u64,
                "I9, seed {seed}: {status:?}"
            );
            for link in process.mesh.links().iter() {
                assert!(
                    link.queued_bytes <= QUEUED_BYTES_MAX as u64,
                    "I9, seed {seed}: {link:?}"
                );
            }
            assert_eq!(
                process.mesh.counters().restarts_failed.get(),
                0,
                "seed {seed}: a network failed"
            );
        }
    }

    /// Returns whether all replicas are clean and equal, and all gateways are linked with each other.
    pub(super) fn agrees(&self) -> bool {
        let others = self.running().count() - 1;
        let all: Vec<Arc<Status>> = self.running().map(|process| process.status()).collect();
        all.iter().all(|status| {
            status.phase == Phase::Clean
                && status.digest == all[0].digest
                && status.vector == all[0].vector
        }) && self
            .running()
            .all(|process| process.linked().len() == others)
    }

    /// Returns whether every replica has all workers and a plausible number of blocks. Blocks may be missing only if
    /// the replica ID that placed them has ended or has dropped an op.
    pub(super) fn has_placed(&self) -> bool {
        let lossy = self.simulation.lossy.lock();
        let replica_ids = self
            .running()
            .map(|process| process.mesh.replica_id())
            .filter(|replica_id| !lossy.contains(replica_id));
        let replica_ids: Vec<ReplicaId> = replica_ids.collect();

        let kept: u64 = self
            .placed
            .iter()
            .filter(|placed| replica_ids.contains(&placed.replica_id))
            .map(|placed| placed.blocks)
            .sum();
        let all: u64 = self.placed.iter().map(|placed| placed.blocks).sum();

        self.running()
            .map(|process| process.status())
            .all(|status| {
                (kept..=all).contains(&status.blocks)
                    && (self.workers == 0 || status.workers == 1 + self.workers)
            })
    }

    /// Describes all processes for a failure message.
    pub(super) fn describe(&self) -> String {
        let mut text = format!(
            "at {:?}, {:?}\n",
            self.elapsed(),
            self.simulation.network.counts()
        );
        for process in self.running() {
            let status = process.status();
            let counters = process.mesh.counters();
            text += &format!(
                "{} {:?} digest {:?} vector {} blocks {} repairing {} links {:?} members {} dials {} failed {:?} \
                 refused {:?} dropped {:?} new replica IDs {} stalled {}\n",
                status.name,
                status.phase,
                status.digest,
                status.vector,
                status.blocks,
                status.repairing,
                process.linked(),
                counters.members_live.get(),
                counters.dials.get(),
                counters.dials_failed,
                counters.handshakes_refused,
                counters.frames_dropped,
                counters.new_replica_ids.get(),
                counters.restarts_stalled.get(),
            );
        }
        text
    }
}

/// Returns the configuration of a gateway.
pub(super) fn gateway(index: usize, seeds: &[usize]) -> ProcessConfig {
    ProcessConfig {
        name: format!("g{index}"),
        address: address(index),
        seeds: seeds.iter().map(|seed| address(*seed)).collect(),
        secret: SECRET,
        adjust: |_, _| {},
        wall_offset_ms: 0,
        report_quality: ReportQuality::good(),
        restarts: 0,
        replica_id: None,
    }
}

fn worker(name: &str) -> WorkerId {
    WorkerId::new(name, 0).expect("a name")
}

fn boot_id() -> BootId {
    BootId::new("boot-1").expect("a boot ID")
}

/// Returns a probe result that registers the worker used by all placements.
pub(super) fn probe() -> Local {
    probed(worker("w"))
}

fn probed(worker: WorkerId) -> Local {
    Local::Probed {
        worker,
        started_at: Incarnation::unknown(),
        boot_id: boot_id(),
        capacity_tokens: Some(1 << 28),
    }
}

fn place(worker: WorkerId, first: u64, blocks: u64) -> Local {
    assert!(blocks <= CHAIN_STRIDE);
    let model = ModelName::new("m").expect("a name");
    let keyspace =
        Keyspace::new(model, Unit::Bytes, 256, derive_hash_key(&SECRET).id()).expect("a keyspace");
    let chain: Vec<BlockHash> = (first..first + blocks).map(BlockHash).collect();
    Local::Placement {
        worker,
        keyspace: Arc::new(keyspace),
        incarnation: Incarnation::unknown().next(boot_id()),
        chain: chain.into(),
        prompt_blocks: 0,
    }
}
