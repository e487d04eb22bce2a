//! The faults that a plan can inject. Gateways (*nodes*) and workers are identified by their zero-based numbers.
//!
//! Variant and field names appear in saved scenarios, so renaming one breaks those files.

use serde::{Deserialize, Serialize};

use super::{Cut, PathOverride};

/// What goes wrong between a gateway and a worker whose engine keeps running.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PathFault {
    /// New connections are refused, while requests in flight continue.
    Refused,
    /// New connections are refused, and existing ones break.
    Reset,
    /// All packets are dropped, so requests hang and probes time out.
    Dropped,
    /// A proxy answers all requests and probes with status 403.
    Forbidden,
    /// Inference requests get this HTTP status, while probes succeed.
    Status(u16),
}

/// An injected fault. Faults that are still active end when the run's recovery phase begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Fault {
    /// A partition.
    Cut {
        /// The blocked links.
        cut: Cut,
        /// Duration in milliseconds.
        for_ms: u64,
    },
    /// Some paths become slower or lose packets.
    Degrade {
        /// The paths and their properties during the fault.
        change: PathOverride,
        /// Duration in milliseconds.
        for_ms: u64,
    },
    /// A partition that starts and ends repeatedly.
    Flap {
        /// The blocked links.
        cut: Cut,
        /// Duration of each partition in milliseconds.
        on_ms: u64,
        /// Time between two partitions in milliseconds.
        off_ms: u64,
        /// Total duration in milliseconds.
        for_ms: u64,
    },
    /// Gateways are isolated one by one, and reconnected in a different order.
    Stagger {
        /// The gateways, as a bitmask.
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
    /// A stopped gateway starts with an empty replica and a new replica ID. A gateway that is still shutting down starts
    /// once it has exited.
    Restart {
        /// The gateway.
        node: usize,
    },
    /// A gateway shuts down gracefully: it drains its requests, and then leaves the mesh.
    Leave {
        /// The gateway.
        node: usize,
    },
    /// A gateway process is suspended. Frames are buffered until it resumes or its links time out.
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
        /// Whether the gateways shut down gracefully.
        leave: bool,
    },
    /// A gateway's machine is restored from a snapshot, which rolls back its state.
    Restore {
        /// The gateway.
        node: usize,
        /// Time between the snapshot and its restoration in milliseconds.
        after_ms: u64,
    },
    /// A gateway is replaced by a clone of another gateway's machine, including its replica ID.
    Clone {
        /// The gateway that is replaced.
        node: usize,
        /// The gateway that is copied.
        of: usize,
    },
    /// A gateway restarts under another gateway's name.
    SameName {
        /// The gateway.
        node: usize,
        /// The gateway whose name is duplicated.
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
    /// A wall clock stops.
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
    /// The membership service reports a retired replica ID as up.
    StaleMember {
        /// The gateway whose most recently retired replica ID is reported.
        node: usize,
    },
    /// An engine restarts with a new boot ID.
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
    /// Engines compute nothing, as during a weight update. They still accept requests and pass health checks.
    WorkersPaused {
        /// The first worker.
        worker: usize,
        /// Number of workers.
        count: usize,
        /// Duration in milliseconds.
        for_ms: u64,
    },
    /// Engines go on computing, but their metrics stand still, as behind an exporter that caches them.
    MetricsFrozen {
        /// The first worker.
        worker: usize,
        /// Number of workers.
        count: usize,
        /// Duration in milliseconds.
        for_ms: u64,
    },
    /// Any engine that runs too many requests at once runs out of memory, crashes and restarts.
    MemoryShortage {
        /// The largest number of running requests that an engine survives.
        running_max: usize,
        /// Duration in milliseconds.
        for_ms: u64,
    },
    /// A new worker joins the fleet.
    Add {
        /// The worker.
        worker: usize,
    },
    /// An operator drains a worker, until [`Self::Undrain`] or a restart of its engine.
    Drain {
        /// The worker.
        worker: usize,
        /// How long existing conversations can continue, in milliseconds.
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
        /// Duration in milliseconds.
        for_ms: u64,
    },
    /// Some gateways have trouble with some workers.
    WorkerPath {
        /// The gateways, as a bitmask.
        nodes: u64,
        /// The first worker.
        worker: usize,
        /// Number of workers.
        count: usize,
        /// What the gateways experience.
        effect: PathFault,
        /// Duration in milliseconds.
        for_ms: u64,
    },
    /// Both gateways that probe a worker are suspended. Unlike a crash, this leaves their links open.
    FreezeOwners {
        /// The worker.
        worker: usize,
        /// Duration in milliseconds.
        for_ms: u64,
    },
    /// An engine's steps take longer, even after a restart. Overlapping slowdowns add up.
    SlowDown {
        /// The worker.
        worker: usize,
        /// The increase in step time. A negative value ends an earlier slowdown.
        percent: i64,
    },
    /// The load rises in all workloads. Overlapping surges add up.
    Surge {
        /// The increase in load. A negative value ends an earlier surge.
        percent: i64,
    },
    /// A gateway loses its subscription to a worker's KV events.
    Unsubscribe {
        /// The gateway.
        node: usize,
        /// The worker.
        worker: usize,
    },
    /// Service discovery reports a worker to only some gateways. This persists after the fault phase, unless none of
    /// those gateways is healthy.
    ListedBy {
        /// The worker.
        worker: usize,
        /// The gateways, as a bitmask.
        nodes: u64,
    },
    /// An engine restarts with the boot ID of an earlier process.
    WorkerOldBootId {
        /// The worker.
        worker: usize,
        /// Number of the earlier process, starting at 0.
        process: u64,
    },
    /// Two engines respond at the same worker address.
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
    /// A deployment replaces workers with new ones at new addresses.
    Deploy {
        /// The first worker that is replaced.
        worker: usize,
        /// Number of workers.
        count: usize,
        /// Whether discovery explicitly reports the old workers as removed, rather than just no longer listing them.
        is_reported: bool,
    },
    /// An engine reports a different cache size.
    Capacity {
        /// The worker.
        worker: usize,
        /// The capacity in tokens. An increase must have no effect until the engine restarts.
        tokens: u64,
    },
    /// An operator discards a worker's placements, the records of which prompts were routed to it.
    Reset {
        /// The operator's gateway.
        node: usize,
        /// The worker.
        worker: usize,
    },
    /// An operator sets or removes a worker label.
    Label {
        /// The operator's gateway.
        node: usize,
        /// The worker.
        worker: usize,
        /// Whether the worker has the label from now on.
        is_set: bool,
    },
    /// An operator discards everything the mesh knows about a worker's cache, while the engine keeps running.
    Raise {
        /// The operator's gateway.
        node: usize,
        /// The worker.
        worker: usize,
    },
}

impl Fault {
    /// Returns for how many milliseconds the fault lasts. It is 0 for a fault that only another event can end.
    #[must_use]
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the others have no duration"
    )]
    pub const fn duration_ms(self) -> u64 {
        match self {
            Self::Cut { for_ms, .. }
            | Self::Degrade { for_ms, .. }
            | Self::Flap { for_ms, .. }
            | Self::Pause { for_ms, .. }
            | Self::NewerVersion { for_ms, .. }
            | Self::Freeze { for_ms, .. }
            | Self::Suspect { for_ms, .. }
            | Self::MemberFlap { for_ms, .. }
            | Self::WorkersDown { for_ms, .. }
            | Self::WorkersPaused { for_ms, .. }
            | Self::MetricsFrozen { for_ms, .. }
            | Self::MemoryShortage { for_ms, .. }
            | Self::BlockOwner { for_ms, .. }
            | Self::WorkerPath { for_ms, .. }
            | Self::FreezeOwners { for_ms, .. }
            | Self::WorkerFlap { for_ms, .. }
            | Self::Remove { for_ms, .. } => for_ms,
            _ => 0,
        }
    }

    /// Returns whether the fault changes only the workers or the load, so that it can occur with any number of gateways.
    #[must_use]
    pub const fn spares_gateways(self) -> bool {
        matches!(
            self,
            Self::WorkerRestart { .. }
                | Self::WorkersDown { .. }
                | Self::WorkersPaused { .. }
                | Self::MetricsFrozen { .. }
                | Self::MemoryShortage { .. }
                | Self::Add { .. }
                | Self::Drain { .. }
                | Self::Undrain { .. }
                | Self::SlowDown { .. }
                | Self::Surge { .. }
        )
    }
}

/// A scheduled fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Event {
    /// Virtual milliseconds after the start.
    pub at_ms: u64,
    /// The fault.
    pub fault: Fault,
}
