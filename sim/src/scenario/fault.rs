//! Faults and the time at which they occur.

use serde::{Deserialize, Serialize};

/// A partition: the pairs of gateways between which no frames arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Cut {
    /// Between two groups of gateways.
    Split {
        /// One group, as bits.
        side: u64,
    },
    /// Between one gateway and all others.
    Isolate {
        /// The gateway.
        node: usize,
    },
    /// From one gateway to another, but not in the other direction.
    OneWay {
        /// The sender.
        from: usize,
        /// The receiver.
        to: usize,
    },
    /// Between two gateways, in both directions.
    Pair {
        /// One gateway.
        one: usize,
        /// The other gateway.
        other: usize,
    },
    /// From all others to one gateway.
    Inbound {
        /// The gateway.
        node: usize,
    },
    /// From one gateway to all others.
    Outbound {
        /// The gateway.
        node: usize,
    },
}

impl Cut {
    /// Returns whether frames from one gateway to another are stopped.
    #[must_use]
    pub const fn stops(self, from: usize, to: usize) -> bool {
        match self {
            Self::Split { side } => has_node(side, from) != has_node(side, to),
            Self::Isolate { node } => from == node || to == node,
            Self::OneWay {
                from: one,
                to: other,
            } => one == from && other == to,
            Self::Pair { one, other } => {
                (one == from && other == to) || (one == to && other == from)
            }
            Self::Inbound { node } => to == node,
            Self::Outbound { node } => from == node,
        }
    }
}

/// A fault. The recovery phase ends all faults that still last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Fault {
    /// A partition.
    Cut {
        /// The stopped directions.
        cut: Cut,
        /// Duration in milliseconds.
        for_ms: u64,
    },
    /// A partition that starts and ends repeatedly.
    Flap {
        /// The stopped directions.
        cut: Cut,
        /// Duration of each partition in milliseconds.
        on_ms: u64,
        /// Time between two partitions in milliseconds.
        off_ms: u64,
        /// Total duration in milliseconds.
        for_ms: u64,
    },
    /// Gateways are isolated one after the other and reconnected in another order.
    Stagger {
        /// The gateways, as bits.
        nodes: u64,
        /// Time between two steps in milliseconds.
        step_ms: u64,
    },
    /// All partitions end.
    Heal,
    /// A gateway process is killed.
    Crash {
        /// The gateway.
        node: usize,
    },
    /// A stopped gateway starts with an empty replica and a new replica ID.
    Restart {
        /// The gateway.
        node: usize,
    },
    /// A gateway shuts down gracefully.
    Leave {
        /// The gateway.
        node: usize,
    },
    /// A gateway process is suspended. Frames wait until it continues or its links time out.
    Pause {
        /// The gateway.
        node: usize,
        /// Duration in milliseconds.
        for_ms: u64,
    },
    /// All gateways restart, one after the other.
    RollingRestart {
        /// Time between two restarts in milliseconds.
        gap_ms: u64,
        /// Time between the stop and the start of a gateway in milliseconds.
        down_ms: u64,
        /// Whether they shut down gracefully.
        leave: bool,
    },
    /// A gateway continues from an older copy of its state: its machine is restored from a snapshot.
    Restore {
        /// The gateway.
        node: usize,
        /// Time between the snapshot and its restoration in milliseconds.
        after_ms: u64,
    },
    /// A gateway is replaced by a copy of another one, including its replica ID: a machine is cloned.
    Clone {
        /// The gateway that is replaced.
        node: usize,
        /// The gateway that is copied.
        of: usize,
    },
    /// A gateway restarts with the name of another one.
    SameName {
        /// The gateway.
        node: usize,
        /// The owner of the name.
        of: usize,
    },
    /// A gateway sends frames with a newer wire version.
    NewerVersion {
        /// The gateway.
        node: usize,
        /// Duration in milliseconds.
        for_ms: u64,
    },
    /// A wall clock jumps.
    Step {
        /// The gateway.
        node: usize,
        /// Size of the jump in milliseconds.
        ms: i64,
    },
    /// A wall clock stands still.
    Freeze {
        /// The gateway.
        node: usize,
        /// Duration in milliseconds.
        for_ms: u64,
        /// Whether the clock jumps to the right time afterwards.
        catches_up: bool,
    },
    /// The membership service reports a live gateway as down to one other gateway.
    Suspect {
        /// The gateway that receives the report.
        node: usize,
        /// The suspected gateway.
        of: usize,
        /// Duration in milliseconds.
        for_ms: u64,
    },
    /// The membership service alternately reports a gateway as down and up to all others.
    MemberFlap {
        /// The reported gateway.
        node: usize,
        /// Time between two reports in milliseconds.
        every_ms: u64,
        /// Total duration in milliseconds.
        for_ms: u64,
    },
    /// The membership service reports a replica ID that has ended as up.
    StaleMember {
        /// The gateway. Its last ended replica ID is reported.
        node: usize,
    },
    /// An engine restarts and has a new boot ID.
    WorkerRestart {
        /// The worker.
        worker: usize,
    },
    /// Engines are killed. Their requests fail, and they refuse connections until they start again with empty caches.
    WorkersDown {
        /// The first worker.
        worker: usize,
        /// Number of workers.
        count: usize,
        /// Time until they start again in milliseconds.
        for_ms: u64,
    },
    /// A worker starts that has not existed before.
    Add {
        /// The worker.
        worker: usize,
    },
    /// An operator drains a worker, until [`Self::Undrain`] or a restart of its engine.
    Drain {
        /// The worker.
        worker: usize,
        /// Time for which its conversations can continue, in milliseconds.
        grace_ms: u64,
    },
    /// An operator ends a drain.
    Undrain {
        /// The worker.
        worker: usize,
    },
    /// One of the gateways that probe a worker cannot connect to it.
    BlockOwner {
        /// The worker.
        worker: usize,
        /// Duration.
        for_ms: u64,
    },
    /// Both gateways that probe a worker are suspended. Unlike a crash, that does not close their links.
    FreezeOwners {
        /// The worker.
        worker: usize,
        /// Duration.
        for_ms: u64,
    },
    /// The steps of an engine take longer, also after a restart. Slowdowns add up.
    SlowDown {
        /// The worker.
        worker: usize,
        /// Additional time; negative at the end of the fault.
        percent: i64,
    },
    /// More sessions start in all workloads. Surges add up.
    Surge {
        /// Additional load; negative at the end of the fault.
        percent: i64,
    },
    /// The subscription of a gateway to the events of a worker breaks.
    Unsubscribe {
        /// The gateway.
        node: usize,
        /// The worker.
        worker: usize,
    },
    /// Only some gateways list a worker from now on. This outlasts the faults, unless none of these gateways is
    /// healthy.
    ListedBy {
        /// The worker.
        worker: usize,
        /// The gateways, as bits.
        nodes: u64,
    },
    /// An engine restarts with the boot ID of an earlier process.
    WorkerOldBootId {
        /// The worker.
        worker: usize,
        /// Number of the earlier process, starting at 0.
        process: u64,
    },
    /// Two engines answer at one worker address.
    WorkerFlap {
        /// The worker.
        worker: usize,
        /// Duration in milliseconds.
        for_ms: u64,
    },
    /// Discovery removes a worker and finds it again.
    Remove {
        /// The worker.
        worker: usize,
        /// Time until it is found again in milliseconds.
        for_ms: u64,
    },
    /// A deployment replaces workers by new ones with new addresses.
    Deploy {
        /// The first worker that is replaced.
        worker: usize,
        /// Number of workers.
        count: usize,
        /// Whether discovery reports the removal of the old ones. Otherwise, they are only no longer listed.
        is_reported: bool,
    },
    /// An engine reports another capacity.
    Capacity {
        /// The worker.
        worker: usize,
        /// The capacity in tokens. An increase must have no effect until the engine restarts.
        tokens: u64,
    },
    /// An operator discards the placements of a worker.
    Reset {
        /// The operator's gateway.
        node: usize,
        /// The worker.
        worker: usize,
    },
    /// An operator sets or removes a label of a worker.
    Label {
        /// The operator's gateway.
        node: usize,
        /// The worker.
        worker: usize,
        /// Whether the worker has the label from now on.
        is_set: bool,
    },
    /// An operator discards all coverage of a worker, but its engine continues.
    Raise {
        /// The operator's gateway.
        node: usize,
        /// The worker.
        worker: usize,
    },
}

/// A fault and its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Event {
    /// Virtual milliseconds after the start.
    pub at_ms: u64,
    /// The fault.
    pub fault: Fault,
}

/// Returns whether a set of gateways contains one. The last of its 64 bits also stands for all further gateways.
pub(crate) const fn has_node(nodes: u64, node: usize) -> bool {
    let bit = if node < 64 { node } else { 63 };
    nodes >> bit & 1 == 1
}
