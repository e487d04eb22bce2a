//! A [`Slot`] is the simulated machine that a gateway runs on. It outlives process restarts, and holds the mesh node,
//! router, clock and disk, along with bookkeeping for the invariant checks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use covey_crdt::id::{GatewayName, ReplicaId, WorkerId};
use covey_crdt::timestamp::MeshMs;
use covey_mesh::input::{Input, Load, Local, MonoTime, Register};
use covey_mesh::node::Node;

use super::disks::Disk;
use super::serving::Gateway;
use super::shutdowns::Shutdown;
use crate::check::invariants::i22_removals::WorkerList;
use crate::check::invariants::i24_essentials::KnownEssentials;
use crate::check::invariants::i25_maintenance::KnownDisabled;
use crate::check::invariants::{HighWater, LocalPending, PeerPending, ReadIndex, ReplicaSnapshot};
use crate::kernel::Clock;

/// The maximum interval between a gateway's maintenance passes, which trim its operation logs.
const MAINTENANCE_PERIOD_US: u64 = 250_000;

/// The bytes added to a gateway's logs during the current and previous maintenance periods. The memory bound check
/// allows for these bytes, because they may not have been trimmed yet.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LogGrowth {
    period: u64,
    current_bytes: usize,
    previous_bytes: usize,
}

impl LogGrowth {
    /// Counts newly logged bytes. `now` is read from the gateway's monotonic clock.
    pub(super) const fn add(&mut self, now: MonoTime, bytes: usize) {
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
    pub(super) const fn recent(self) -> usize {
        self.previous_bytes + self.current_bytes
    }
}

/// A snapshot of a running gateway, like a virtual machine snapshot.
pub(super) struct MachineSnapshot {
    pub(super) node: Node,
    pub(super) mono: MonoTime,
    pub(super) latest_time: MeshMs,
    pub(super) worker_list: WorkerList,
    pub(super) local_loads: BTreeMap<WorkerId, Load>,
    pub(super) local_registers: BTreeMap<String, Register>,
    pub(super) peer_loads: BTreeMap<(ReplicaId, WorkerId), Load>,
    pub(super) local_pending: LocalPending,
    pub(super) peer_pending: PeerPending,
    /// The peers that the node believed to be connected.
    pub(super) linked: Vec<ReplicaId>,
}

/// A gateway's simulated machine.
pub(super) struct Slot {
    /// The gateway's original name.
    pub(super) first_name: GatewayName,
    /// The gateway's current name, which a fault may have changed.
    pub(super) name: GatewayName,
    /// The mesh state machine, or `None` while the process is down.
    pub(super) node: Option<Node>,
    /// The router, or `None` if this gateway does not run one.
    pub(super) gateway: Option<Gateway>,
    /// The number of replica IDs generated so far.
    pub(super) replica_ids: u64,
    /// The most recently retired replica ID.
    pub(super) retired_replica_id: Option<ReplicaId>,
    /// Distinguishes processes that share a replica ID after a clone or restore.
    pub(super) process: u32,
    /// The oscillator's count when the monotonic clock read 0.
    pub(super) mono_zero_us: u64,
    pub(super) clock: Clock,
    /// The drains and stored responses that the current process has known.
    pub(super) essentials: KnownEssentials,
    /// The workers that this process has known to be disabled.
    pub(super) disabled: KnownDisabled,
    /// The latest mesh time that the node has had since its replica was empty.
    pub(super) latest_time: MeshMs,
    pub(super) timer_us: Option<u64>,
    /// When the current suspension ends.
    pub(super) paused_until_us: Option<u64>,
    /// Inputs that arrived during the suspension.
    pub(super) postponed: VecDeque<Input>,
    pub(super) shutdown: Option<Shutdown>,
    pub(super) copy: Option<Box<MachineSnapshot>>,
    pub(super) disk: Disk,
    /// Peers to which the node must not push.
    pub(super) blocked: BTreeSet<ReplicaId>,
    /// Whether outgoing frames carry a wire version that peers cannot parse.
    pub(super) is_newer: bool,
    pub(super) high_water: HighWater,
    /// The workers that the current process was told to list.
    pub(super) worker_list: WorkerList,
    pub(super) local_loads: BTreeMap<WorkerId, Load>,
    /// The registers that the current process's router has written, by name.
    pub(super) local_registers: BTreeMap<String, Register>,
    /// Load registers of peers as the host received them.
    pub(super) peer_loads: BTreeMap<(ReplicaId, WorkerId), Load>,
    pub(super) local_pending: LocalPending,
    pub(super) peer_pending: PeerPending,
    /// The prefix index for checking lookups. `None` without full checks, or after resuming from a snapshot.
    pub(super) index: Option<ReadIndex>,
    /// Frames and bytes sent to healthy peers in the quiet phase.
    pub(super) idle_traffic: (u64, u64),
    /// Frames and bytes sent since the process started, by class.
    pub(super) sent: [(u64, u64); 3],
    /// The bytes recently added to the node's logs.
    pub(super) log_growth: LogGrowth,
    /// A summary of the replica after the last input.
    pub(super) replica_snapshot: Option<(ReplicaId, ReplicaSnapshot)>,
    /// The value of `replica_snapshot` at the last full check.
    pub(super) checked_snapshot: Option<(ReplicaId, ReplicaSnapshot)>,
}

impl Slot {
    /// Reads the monotonic clock at the true time `now_us`.
    pub(super) const fn mono_time(&self, now_us: u64) -> MonoTime {
        MonoTime {
            us: self.clock.oscillator_us(now_us) - self.mono_zero_us,
        }
    }

    /// Returns the true time at which the monotonic clock reaches `deadline`.
    pub(super) const fn due_us(&self, deadline: MonoTime) -> u64 {
        self.clock.true_time_us(self.mono_zero_us + deadline.us)
    }

    /// Creates a machine whose gateway has not started yet.
    pub(super) fn new(name: GatewayName, clock: Clock) -> Self {
        Self {
            first_name: name.clone(),
            name,
            node: None,
            gateway: None,
            replica_ids: 0,
            retired_replica_id: None,
            process: 0,
            mono_zero_us: 0,
            clock,
            essentials: KnownEssentials::default(),
            disabled: KnownDisabled::default(),
            latest_time: MeshMs::default(),
            timer_us: None,
            paused_until_us: None,
            postponed: VecDeque::new(),
            shutdown: None,
            copy: None,
            disk: Disk::default(),
            blocked: BTreeSet::new(),
            is_newer: false,
            high_water: HighWater::default(),
            worker_list: WorkerList::default(),
            local_loads: BTreeMap::new(),
            local_registers: BTreeMap::new(),
            peer_loads: BTreeMap::new(),
            local_pending: LocalPending::new(),
            peer_pending: PeerPending::default(),
            index: None,
            idle_traffic: (0, 0),
            sent: [(0, 0); 3],
            log_growth: LogGrowth::default(),
            replica_snapshot: None,
            checked_snapshot: None,
        }
    }

    pub(super) const fn is_paused(&self) -> bool {
        self.paused_until_us.is_some()
    }

    /// Returns the mesh node, unless the gateway is stopped or suspended.
    pub(super) const fn active_node(&self) -> Option<&Node> {
        if self.is_paused() {
            None
        } else {
            self.node.as_ref()
        }
    }

    /// Queues a discovery, link or membership input until the suspended gateway resumes. Other inputs are dropped,
    /// because a suspended process routes no requests and fires no timers. Incoming frames wait in the network.
    pub(super) fn postpone(&mut self, input: Input) {
        let is_discovery = matches!(
            input,
            Input::Local(Local::Listed { .. } | Local::Removed { .. })
        );
        let is_connectivity = matches!(
            input,
            Input::Link(_) | Input::Member(_) | Input::ReplicaIdTaken
        );

        if is_discovery || is_connectivity {
            self.postponed.push_back(input);
        }
    }
}
