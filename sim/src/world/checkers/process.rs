//! [`ProcessChecker`] follows the process on one host, and checks the rules that concern that process alone.

use std::collections::BTreeMap;

use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::timestamp::MeshMs;
use covey_mesh::input::{Input, Link, Load, Member, MonoTime};
use covey_mesh::limits::{CLOCK_SKEW_MAX, REPLICA_AHEAD_MAX};
use covey_mesh::node::Node;
use covey_mesh::status::Phase;
use covey_mesh::time::millis;

use crate::check::invariants::i22_removals::WorkerList;
use crate::check::invariants::i23_commands::Drains;
use crate::check::invariants::i24_essentials::KnownEssentials;
use crate::check::invariants::i25_maintenance::KnownDisabled;
use crate::check::invariants::{
    self, Bounds, HighWater, PeerPending, ReadIndex, ReplicaSnapshot, Violation,
};
use crate::world::hosts::Host;

/// The maximum interval between a gateway's maintenance passes, which trim its operation logs.
const MAINTENANCE_PERIOD_US: u64 = 250_000;

/// The bytes added to a gateway's logs during the current and previous maintenance periods. The memory bound check
/// allows for these bytes, because they may not have been trimmed yet.
#[derive(Clone, Copy, Debug, Default)]
struct LogGrowth {
    period: u64,
    current_bytes: usize,
    previous_bytes: usize,
}

impl LogGrowth {
    /// Counts newly logged bytes. `now` is read from the gateway's monotonic clock.
    const fn add(&mut self, now: MonoTime, bytes: usize) {
        let period = now.us / MAINTENANCE_PERIOD_US;
        if period != self.period {
            let is_consecutive = period == self.period + 1;
            self.previous_bytes = if is_consecutive {
                self.current_bytes
            } else {
                0
            };
            self.current_bytes = 0;
            self.period = period;
        }

        self.current_bytes += bytes;
    }

    /// Returns an upper bound on the bytes logged since the last maintenance pass.
    const fn recent(self) -> usize {
        self.previous_bytes + self.current_bytes
    }
}

/// What a process has been told. A snapshot of its machine includes this.
#[derive(Clone, Default)]
pub(crate) struct ProcessMemory {
    /// The workers that the process was told to list.
    pub(crate) worker_list: WorkerList,
    /// The load that each peer has announced for each worker.
    pub(crate) peer_loads: BTreeMap<(ReplicaId, WorkerId), Load>,
    pub(crate) peer_pending: PeerPending,
    /// The latest mesh time that the node has had since its replica was empty.
    latest_time: MeshMs,
}

/// The state of a node before it handles an input.
pub(crate) struct Turn {
    now: MonoTime,
    written_ops: u64,
    retained_bytes: usize,
    /// The peer that the input reports as down.
    lost_peer: Option<ReplicaId>,
}

/// The ground truth about a host's current process.
#[derive(Default)]
pub(crate) struct ProcessChecker {
    pub(crate) memory: ProcessMemory,
    /// Distinguishes processes that share a replica ID after a clone or restore.
    pub(crate) number: u32,
    pub(crate) high_water: HighWater,
    /// The drains and stored responses that the process has known.
    pub(crate) essentials: KnownEssentials,
    /// The workers that the process has known to be disabled.
    pub(crate) disabled: KnownDisabled,
    /// The saved drains that the process must have once it has joined.
    pub(crate) expected_drains: Option<Drains>,
    /// The prefix index for checking lookups. `None` without full checks, or after resuming from a snapshot.
    pub(crate) index: Option<ReadIndex>,
    /// Frames and bytes sent under the current replica ID, by class.
    pub(crate) sent: [(u64, u64); 3],
    /// Until this time, the router may still announce the prompts of abandoned requests.
    pub(crate) keeps_pending_until_us: u64,
    /// A summary of the replica after the last input.
    pub(crate) replica_snapshot: Option<(ReplicaId, ReplicaSnapshot)>,
    /// The value of `replica_snapshot` at the last full check.
    pub(crate) checked_snapshot: Option<(ReplicaId, ReplicaSnapshot)>,
    log_growth: LogGrowth,
}

impl ProcessChecker {
    /// Begins to follow a process that has not taken its first turn on this host yet.
    pub(crate) fn follow(&mut self, node: &Node, number: u32, memory: ProcessMemory) {
        *self = Self {
            memory,
            number,
            replica_snapshot: self.replica_snapshot,
            checked_snapshot: self.checked_snapshot,
            log_growth: self.log_growth,
            ..Self::default()
        };
        self.observe(node);
    }

    /// Records the node's drains, stored responses and disabled workers.
    pub(crate) fn observe(&mut self, node: &Node) {
        self.essentials.observe(node.replica());
        self.disabled.observe(node.replica());
    }

    pub(crate) fn on_new_replica_id(&mut self, node: &Node) {
        self.number = 0;
        self.sent = Default::default();

        let has_discarded_replica = node.vector().replica_ids().len() == 0;
        if has_discarded_replica {
            self.memory.latest_time = MeshMs::default();
            self.high_water = HighWater::default();
        }
    }

    /// Captures what the checks need before the node consumes its input.
    pub(crate) fn begin_turn(&mut self, node: &Node, now: MonoTime, input: &Input) -> Turn {
        self.memory.latest_time = self.memory.latest_time.max(node.time(now));

        let mut turn = Turn {
            now,
            written_ops: node.vector().seq(node.replica_id()),
            retained_bytes: node.retained_bytes(),
            lost_peer: None,
        };
        if let Input::Link(Link::Down(peer)) | Input::Member(Member::Down(peer)) = input {
            turn.lost_peer = Some(*peer);
        }
        turn
    }

    /// Checks a node that has just handled an input. It must write no ops while it is joining (rule R7), and it must have its
    /// saved drains as soon as it has joined (I23).
    pub(crate) fn check_input(&mut self, name: &str, node: &Node, turn: &Turn) -> Vec<Violation> {
        let logged_bytes = node.retained_bytes().saturating_sub(turn.retained_bytes);
        self.log_growth.add(turn.now, logged_bytes);

        if node.phase() == Phase::Joining {
            // The count can also drop to 0, if the node's ID is pruned from the vector (rule P10).
            let has_written = node.vector().seq(node.replica_id()) > turn.written_ops;
            let violation =
                || Violation::new("R7", format!("{name} wrote an op before it had joined"));
            return Vec::from_iter(has_written.then(violation));
        }

        // A node without a deadline has halted.
        let drains = self
            .expected_drains
            .take_if(|_| node.next_deadline().is_some());
        drains.map_or_else(Vec::new, |drains| drains.check(name, node.replica()))
    }

    /// Checks that a node has dropped the pending prompts of a peer that it lost in this turn.
    pub(crate) fn check_withdrawn(&self, name: &str, turn: &Turn) -> Option<Violation> {
        let lost_peer = turn.lost_peer?;
        let mut peers = self.memory.peer_pending.peers();
        peers.find(|peer| *peer == lost_peer)?;
        let message = format!("{name} keeps the pending prompts of a lost peer");
        Some(Violation::new("withdrawal", message))
    }

    /// Records a peer's load on a worker.
    pub(crate) fn on_load(&mut self, (peer, worker): (ReplicaId, WorkerId), load: Load) {
        if let Some(index) = &mut self.index {
            index.load(peer, &worker, load);
        }
        self.memory.peer_loads.insert((peer, worker), load);
    }

    /// Checks that a node stays within its memory bounds (I9).
    pub(crate) fn check_bounds(&self, host: &Host, node: &Node, bounds: &Bounds) -> Vec<Violation> {
        invariants::check_bounds(host.name.as_str(), node, bounds, self.log_growth.recent())
    }

    /// Checks that a node has accepted no timestamp from the future (rule P14), and keeps none for long after its time
    /// has stepped back (rule R8).
    pub(crate) fn check_timestamps(&self, now_us: u64, host: &Host) -> Option<Violation> {
        let node = host.active_node()?;
        let time = host.mesh_time(now_us);
        let accepted_ms = time.max(self.memory.latest_time).0 + millis(CLOCK_SKEW_MAX);
        let limit_ms = accepted_ms.min(time.0 + millis(REPLICA_AHEAD_MAX)) + 10;
        let newest_per_holder = node.replica().holders().map(|(worker, _, placed)| {
            let last = placed.segments(None).last();
            let newest = last.map_or(placed.watermark().timestamp, |segment| segment.timestamp);
            (newest.hlc.ms(), worker)
        });

        let (ms, worker) = newest_per_holder.max().filter(|(ms, _)| *ms > limit_ms)?;
        let name = &host.name;
        let message = format!(
            "{name} has a timestamp of {ms} ms on {worker}, above the limit of {limit_ms} ms"
        );
        Some(Violation::new("P14", message))
    }
}
