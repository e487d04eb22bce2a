//! The faults that a plan can inject. Gateways (*nodes*) and workers are identified by their zero-based numbers.

use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

use super::{Cut, PathOverride};

/// A gateway or a worker, identified by index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Process {
    /// A gateway.
    Gateway(usize),
    /// A worker's engine.
    Worker(usize),
}

/// What goes wrong between a gateway and a worker whose engine keeps running.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathFault {
    /// New connections are refused, while requests in flight continue.
    #[serde(rename = "refused")]
    Refused,
    /// New connections are refused, and existing ones break.
    #[serde(rename = "reset")]
    Reset,
    /// All packets are dropped, so requests hang and probes time out.
    #[serde(rename = "dropped")]
    Dropped,
    /// A proxy answers all requests and probes with status 403.
    #[serde(rename = "forbidden")]
    Forbidden,
    /// Inference requests get this HTTP status, while probes succeed.
    #[serde(rename = "status")]
    Status(u16),
}

/// An injected fault. Faults that are still active end when the run's recovery phase begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, IntoStaticStr)]
#[serde(deny_unknown_fields)]
#[strum(serialize_all = "kebab-case")]
pub enum Fault {
    /// A partition.
    #[serde(rename = "cut")]
    Cut {
        /// The blocked links.
        #[serde(rename = "cut")]
        cut: Cut,
        /// Duration in milliseconds.
        #[serde(rename = "for_ms")]
        for_ms: u64,
    },
    /// Some paths become slower or lose packets.
    #[serde(rename = "degrade")]
    Degrade {
        /// The paths and their properties during the fault.
        #[serde(rename = "change")]
        change: PathOverride,
        /// Duration in milliseconds.
        #[serde(rename = "for_ms")]
        for_ms: u64,
    },
    /// A partition that starts and ends repeatedly.
    #[serde(rename = "flap")]
    Flap {
        /// The blocked links.
        #[serde(rename = "cut")]
        cut: Cut,
        /// Duration of each partition in milliseconds.
        #[serde(rename = "on_ms")]
        on_ms: u64,
        /// Time between two partitions in milliseconds.
        #[serde(rename = "off_ms")]
        off_ms: u64,
        /// Total duration in milliseconds.
        #[serde(rename = "for_ms")]
        for_ms: u64,
    },
    /// Gateways are isolated one by one, and reconnected in a different order.
    #[serde(rename = "stagger")]
    Stagger {
        /// The gateways, as a bitmask.
        #[serde(rename = "nodes")]
        nodes: u64,
        /// Time between two steps in milliseconds.
        #[serde(rename = "step_ms")]
        step_ms: u64,
    },
    /// All partitions end.
    #[serde(rename = "heal")]
    Heal,
    /// A gateway process is killed.
    #[serde(rename = "crash")]
    Crash {
        /// The gateway.
        #[serde(rename = "node")]
        node: usize,
    },
    /// A stopped gateway starts with an empty replica and a new replica ID. A gateway that is still shutting down starts
    /// once it has exited.
    #[serde(rename = "restart")]
    Restart {
        /// The gateway.
        #[serde(rename = "node")]
        node: usize,
    },
    /// A gateway shuts down gracefully: it drains its requests, and then leaves the mesh.
    #[serde(rename = "leave")]
    Leave {
        /// The gateway.
        #[serde(rename = "node")]
        node: usize,
    },
    /// A gateway process is suspended. Frames are buffered until it resumes or its links time out.
    #[serde(rename = "pause")]
    Pause {
        /// The gateway.
        #[serde(rename = "node")]
        node: usize,
        /// Duration in milliseconds.
        #[serde(rename = "for_ms")]
        for_ms: u64,
    },
    /// All gateways restart, one after the other.
    #[serde(rename = "rolling-restart")]
    RollingRestart {
        /// Time between two restarts in milliseconds.
        #[serde(rename = "gap_ms")]
        gap_ms: u64,
        /// Time between the stop and the start of a gateway in milliseconds.
        #[serde(rename = "down_ms")]
        down_ms: u64,
        /// Whether the gateways shut down gracefully.
        #[serde(rename = "leave")]
        leave: bool,
    },
    /// A gateway's machine is restored from a snapshot, which rolls back its state.
    #[serde(rename = "restore")]
    Restore {
        /// The gateway.
        #[serde(rename = "node")]
        node: usize,
        /// Time between the snapshot and its restoration in milliseconds.
        #[serde(rename = "after_ms")]
        after_ms: u64,
    },
    /// A gateway is replaced by a clone of another gateway's machine, including its replica ID.
    #[serde(rename = "clone")]
    Clone {
        /// The gateway that is replaced.
        #[serde(rename = "node")]
        node: usize,
        /// The gateway that is copied.
        #[serde(rename = "of")]
        of: usize,
    },
    /// A gateway restarts under another gateway's name.
    #[serde(rename = "same-name")]
    SameName {
        /// The gateway.
        #[serde(rename = "node")]
        node: usize,
        /// The gateway whose name is duplicated.
        #[serde(rename = "of")]
        of: usize,
    },
    /// A gateway sends frames with a newer wire version.
    #[serde(rename = "newer-version")]
    NewerVersion {
        /// The gateway.
        #[serde(rename = "node")]
        node: usize,
        /// Duration in milliseconds.
        #[serde(rename = "for_ms")]
        for_ms: u64,
    },
    /// A wall clock jumps.
    #[serde(rename = "step")]
    Step {
        /// The gateway.
        #[serde(rename = "node")]
        node: usize,
        /// Size of the jump in milliseconds.
        #[serde(rename = "ms")]
        ms: i64,
    },
    /// A wall clock stops.
    #[serde(rename = "freeze")]
    Freeze {
        /// The gateway.
        #[serde(rename = "node")]
        node: usize,
        /// Duration in milliseconds.
        #[serde(rename = "for_ms")]
        for_ms: u64,
        /// Whether the clock jumps to the right time afterwards.
        #[serde(rename = "catches_up")]
        catches_up: bool,
    },
    /// The membership service reports a live gateway as down to one other gateway.
    #[serde(rename = "suspect")]
    Suspect {
        /// The gateway that receives the report.
        #[serde(rename = "node")]
        node: usize,
        /// The suspected gateway.
        #[serde(rename = "of")]
        of: usize,
        /// Duration in milliseconds.
        #[serde(rename = "for_ms")]
        for_ms: u64,
    },
    /// The membership service alternately reports a gateway as down and up to all others.
    #[serde(rename = "member-flap")]
    MemberFlap {
        /// The reported gateway.
        #[serde(rename = "node")]
        node: usize,
        /// Time between two reports in milliseconds.
        #[serde(rename = "every_ms")]
        every_ms: u64,
        /// Total duration in milliseconds.
        #[serde(rename = "for_ms")]
        for_ms: u64,
    },
    /// The membership service reports a retired replica ID as up.
    #[serde(rename = "stale-member")]
    StaleMember {
        /// The gateway whose most recently retired replica ID is reported.
        #[serde(rename = "node")]
        node: usize,
    },
    /// An engine restarts with a new boot ID.
    #[serde(rename = "worker-restart")]
    WorkerRestart {
        /// The worker.
        #[serde(rename = "worker")]
        worker: usize,
    },
    /// Engines are killed. Their requests fail, and they refuse connections until they start again with empty caches.
    #[serde(rename = "workers-down")]
    WorkersDown {
        /// The first worker.
        #[serde(rename = "worker")]
        worker: usize,
        /// Number of workers.
        #[serde(rename = "count")]
        count: usize,
        /// Time until they start again in milliseconds.
        #[serde(rename = "for_ms")]
        for_ms: u64,
    },
    /// Engines compute nothing, as during a weight update. They still accept requests and pass health checks.
    #[serde(rename = "workers-paused")]
    WorkersPaused {
        /// The first worker.
        #[serde(rename = "worker")]
        worker: usize,
        /// Number of workers.
        #[serde(rename = "count")]
        count: usize,
        /// Duration in milliseconds.
        #[serde(rename = "for_ms")]
        for_ms: u64,
    },
    /// Engines go on computing, but their metrics stand still, as behind an exporter that caches them.
    #[serde(rename = "metrics-frozen")]
    MetricsFrozen {
        /// The first worker.
        #[serde(rename = "worker")]
        worker: usize,
        /// Number of workers.
        #[serde(rename = "count")]
        count: usize,
        /// Duration in milliseconds.
        #[serde(rename = "for_ms")]
        for_ms: u64,
    },
    /// Any engine that runs too many requests at once runs out of memory, crashes and restarts.
    #[serde(rename = "memory-shortage")]
    MemoryShortage {
        /// The largest number of running requests that an engine survives.
        #[serde(rename = "running_max")]
        running_max: usize,
        /// Duration in milliseconds.
        #[serde(rename = "for_ms")]
        for_ms: u64,
    },
    /// A new worker joins the fleet.
    #[serde(rename = "add")]
    Add {
        /// The worker.
        #[serde(rename = "worker")]
        worker: usize,
    },
    /// An operator drains a worker, until [`Self::Undrain`] or a restart of its engine.
    #[serde(rename = "drain")]
    Drain {
        /// The worker.
        #[serde(rename = "worker")]
        worker: usize,
        /// How long existing conversations can continue, in milliseconds.
        #[serde(rename = "grace_ms")]
        grace_ms: u64,
    },
    /// An operator ends a drain.
    #[serde(rename = "undrain")]
    Undrain {
        /// The worker.
        #[serde(rename = "worker")]
        worker: usize,
    },
    /// One of the gateways that probe a worker cannot connect to it.
    #[serde(rename = "block-owner")]
    BlockOwner {
        /// The worker.
        #[serde(rename = "worker")]
        worker: usize,
        /// Duration in milliseconds.
        #[serde(rename = "for_ms")]
        for_ms: u64,
    },
    /// Some gateways have trouble with some workers.
    #[serde(rename = "worker-path")]
    WorkerPath {
        /// The gateways, as a bitmask.
        #[serde(rename = "nodes")]
        nodes: u64,
        /// The first worker.
        #[serde(rename = "worker")]
        worker: usize,
        /// Number of workers.
        #[serde(rename = "count")]
        count: usize,
        /// What the gateways experience.
        #[serde(rename = "effect")]
        effect: PathFault,
        /// Duration in milliseconds.
        #[serde(rename = "for_ms")]
        for_ms: u64,
    },
    /// Both gateways that probe a worker are suspended. Unlike a crash, this leaves their links open.
    #[serde(rename = "freeze-owners")]
    FreezeOwners {
        /// The worker.
        #[serde(rename = "worker")]
        worker: usize,
        /// Duration in milliseconds.
        #[serde(rename = "for_ms")]
        for_ms: u64,
    },
    /// An engine's steps take longer, even after a restart. Overlapping slowdowns add up.
    #[serde(rename = "slow-down")]
    SlowDown {
        /// The worker.
        #[serde(rename = "worker")]
        worker: usize,
        /// The increase in step time. A negative value ends an earlier slowdown.
        #[serde(rename = "percent")]
        percent: i64,
    },
    /// The load rises in all workloads. Overlapping surges add up.
    #[serde(rename = "surge")]
    Surge {
        /// The increase in load. A negative value ends an earlier surge.
        #[serde(rename = "percent")]
        percent: i64,
    },
    /// A gateway loses its subscription to a worker's KV events.
    #[serde(rename = "unsubscribe")]
    Unsubscribe {
        /// The gateway.
        #[serde(rename = "node")]
        node: usize,
        /// The worker.
        #[serde(rename = "worker")]
        worker: usize,
    },
    /// Service discovery reports a worker to only some gateways. This persists after the fault phase, unless none of
    /// those gateways is healthy.
    #[serde(rename = "listed-by")]
    ListedBy {
        /// The worker.
        #[serde(rename = "worker")]
        worker: usize,
        /// The gateways, as a bitmask.
        #[serde(rename = "nodes")]
        nodes: u64,
    },
    /// An engine restarts with the boot ID of an earlier process.
    #[serde(rename = "worker-old-boot-id")]
    WorkerOldBootId {
        /// The worker.
        #[serde(rename = "worker")]
        worker: usize,
        /// Number of the earlier process, starting at 0.
        #[serde(rename = "process")]
        process: u64,
    },
    /// Two engines respond at the same worker address.
    #[serde(rename = "worker-flap")]
    WorkerFlap {
        /// The worker.
        #[serde(rename = "worker")]
        worker: usize,
        /// Duration in milliseconds.
        #[serde(rename = "for_ms")]
        for_ms: u64,
    },
    /// Discovery removes a worker and finds it again.
    #[serde(rename = "remove")]
    Remove {
        /// The worker.
        #[serde(rename = "worker")]
        worker: usize,
        /// Time until it is found again in milliseconds.
        #[serde(rename = "for_ms")]
        for_ms: u64,
    },
    /// A deployment replaces workers with new ones at new addresses.
    #[serde(rename = "deploy")]
    Deploy {
        /// The first worker that is replaced.
        #[serde(rename = "worker")]
        worker: usize,
        /// Number of workers.
        #[serde(rename = "count")]
        count: usize,
        /// Whether discovery explicitly reports the old workers as removed, rather than just no longer listing them.
        #[serde(rename = "is_reported")]
        is_reported: bool,
    },
    /// An engine reports a different cache size.
    #[serde(rename = "capacity")]
    Capacity {
        /// The worker.
        #[serde(rename = "worker")]
        worker: usize,
        /// The capacity in tokens. An increase must have no effect until the engine restarts.
        #[serde(rename = "tokens")]
        tokens: u64,
    },
    /// An operator discards a worker's placements, the records of which prompts were routed to it.
    #[serde(rename = "reset")]
    Reset {
        /// The operator's gateway.
        #[serde(rename = "node")]
        node: usize,
        /// The worker.
        #[serde(rename = "worker")]
        worker: usize,
    },
    /// An operator sets or removes a worker label.
    #[serde(rename = "label")]
    Label {
        /// The operator's gateway.
        #[serde(rename = "node")]
        node: usize,
        /// The worker.
        #[serde(rename = "worker")]
        worker: usize,
        /// Whether the worker has the label from now on.
        #[serde(rename = "is_set")]
        is_set: bool,
    },
    /// An operator disables or enables a worker.
    #[serde(rename = "disable")]
    Disable {
        /// The operator's gateway.
        #[serde(rename = "node")]
        node: usize,
        /// The worker.
        #[serde(rename = "worker")]
        worker: usize,
        /// Whether the worker is disabled from now on.
        #[serde(rename = "is_set")]
        is_set: bool,
    },
    /// An operator discards everything the mesh knows about a worker's cache, while the engine keeps running.
    #[serde(rename = "raise")]
    Raise {
        /// The operator's gateway.
        #[serde(rename = "node")]
        node: usize,
        /// The worker.
        #[serde(rename = "worker")]
        worker: usize,
    },
}

impl Fault {
    /// Returns the fault that stops a gateway, by a graceful shutdown or by a crash.
    pub(super) const fn stop(node: usize, is_graceful: bool) -> Self {
        if is_graceful {
            Self::Leave { node }
        } else {
            Self::Crash { node }
        }
    }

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
    #[serde(rename = "at_ms")]
    pub at_ms: u64,
    /// The fault.
    #[serde(rename = "fault")]
    pub fault: Fault,
}
