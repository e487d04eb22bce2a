//! One gateway: its node, clock, configuration and the data of its host.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use covey_crdt::id::{GatewayName, ReplicaId, WorkerId};
use covey_mesh::input::{Input, Load, Local, MonoTime};
use covey_mesh::mesh_event::ClockState;
use covey_mesh::node::Node;

use super::disks::Disk;
use super::serving::Gateway;
use crate::check::invariants::{HighWater, OwnPending, PeerPending, ReadIndex, ReplicaMoment};
use crate::kernel::Clock;

/// Every gateway runs maintenance, which trims its logs, within this time in microseconds.
const MAINTAINED_US: u64 = 250_000;

/// Size of the ops that a gateway has retained in the present and in the previous period of [`MAINTAINED_US`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Written {
    period: u64,
    now: usize,
    before: usize,
}

impl Written {
    /// Counts the ops of a turn by the gateway's clock, which can stop.
    pub(super) const fn add(&mut self, now: MonoTime, bytes: usize) {
        let period = now.us / MAINTAINED_US;
        if period != self.period {
            self.before = if period == self.period + 1 {
                self.now
            } else {
                0
            };
            (self.period, self.now) = (period, 0);
        }
        self.now += bytes;
    }

    /// Returns the size of the ops since the last maintenance, or more.
    pub(super) const fn recent(self) -> usize {
        self.before + self.now
    }
}

/// A copy of a running gateway.
pub(super) struct MachineCopy {
    pub(super) node: Node,
    pub(super) mono: MonoTime,
    pub(super) own_loads: BTreeMap<WorkerId, Load>,
    pub(super) peer_loads: BTreeMap<(ReplicaId, WorkerId), Load>,
    pub(super) own_pending: OwnPending,
    pub(super) peer_pending: PeerPending,
    /// Replica IDs with which the node had a link.
    pub(super) linked: Vec<ReplicaId>,
}

/// A gateway.
pub(super) struct Slot {
    /// Its configured name at the start.
    pub(super) first_name: GatewayName,
    /// Its present name.
    pub(super) name: GatewayName,
    /// Its node; `None` if it does not run.
    pub(super) node: Option<Node>,
    /// Its router; `None` if it routes no requests.
    pub(super) gateway: Option<Gateway>,
    /// Number of replica IDs so far.
    pub(super) replica_ids: u64,
    /// The last replica ID that has ended.
    pub(super) ended: Option<ReplicaId>,
    /// Number of the process among those with the same replica ID.
    pub(super) process: u32,
    /// Virtual time at which its monotonic clock was 0.
    pub(super) mono_zero_us: u64,
    pub(super) clock: Clock,
    /// Clock state that the node reported last.
    pub(super) reported_clock: ClockState,
    pub(super) timer_us: Option<u64>,
    /// End of the present suspension.
    pub(super) paused_until_us: Option<u64>,
    /// Inputs that arrived during the suspension.
    pub(super) postponed: VecDeque<Input>,
    pub(super) copy: Option<Box<MachineCopy>>,
    pub(super) disk: Disk,
    /// Peers to which the node must not push.
    pub(super) blocked: BTreeSet<ReplicaId>,
    /// Whether its frames have a newer wire version.
    pub(super) is_newer: bool,
    pub(super) high_water: HighWater,
    pub(super) own_loads: BTreeMap<WorkerId, Load>,
    /// Load registers of peers as the host received them.
    pub(super) peer_loads: BTreeMap<(ReplicaId, WorkerId), Load>,
    pub(super) own_pending: OwnPending,
    pub(super) peer_pending: PeerPending,
    /// Its read index; `None` if the node continued from a copy.
    pub(super) index: Option<ReadIndex>,
    /// Frames and bytes sent to healthy peers in the quiet phase.
    pub(super) quiet_sent: (u64, u64),
    /// Frames and bytes sent since the process started, by class.
    pub(super) sent: [(u64, u64); 3],
    /// Size of the ops that were retained recently.
    pub(super) written: Written,
    /// State after the last turn, and at the last complete check.
    pub(super) moment: Option<(ReplicaId, ReplicaMoment)>,
    pub(super) checked: Option<(ReplicaId, ReplicaMoment)>,
}

impl Slot {
    pub(super) fn new(name: GatewayName, clock: Clock) -> Self {
        Self {
            first_name: name.clone(),
            name,
            node: None,
            gateway: None,
            replica_ids: 0,
            ended: None,
            process: 0,
            mono_zero_us: 0,
            clock,
            reported_clock: ClockState::Good,
            timer_us: None,
            paused_until_us: None,
            postponed: VecDeque::new(),
            copy: None,
            disk: Disk::default(),
            blocked: BTreeSet::new(),
            is_newer: false,
            high_water: HighWater::default(),
            own_loads: BTreeMap::new(),
            peer_loads: BTreeMap::new(),
            own_pending: OwnPending::new(),
            peer_pending: PeerPending::default(),
            index: None,
            quiet_sent: (0, 0),
            sent: [(0, 0); 3],
            written: Written::default(),
            moment: None,
            checked: None,
        }
    }

    pub(super) const fn is_paused(&self) -> bool {
        self.paused_until_us.is_some()
    }

    /// Stores an input for a suspended gateway. A suspended process routes no requests and has no timers. Its frames
    /// wait in the network.
    pub(super) fn postpone(&mut self, input: Input) {
        let is_discovery = matches!(
            input,
            Input::Local(Local::Listed { .. } | Local::Removed { .. })
        );
        if is_discovery
            || matches!(
                input,
                Input::Link(_) | Input::Member(_) | Input::ReplicaIdTaken
            )
        {
            self.postponed.push_back(input);
        }
    }
}
