//! The events of a simulated run.

use covey_crdt::id::{BootId, Incarnation, ReplicaId, WorkerId};
use covey_mesh::input::Member;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::feeds::SubscriberSignal;
use super::serving::signal::Signal;
use crate::kernel::network::{Frame, Route};
use crate::scenario::Cut;

/// The reply of a worker to a probe.
#[derive(Clone, Debug)]
pub(super) struct ProbeReply {
    pub(super) node: usize,
    /// Replica ID of the gateway that sent the probe.
    pub(super) replica_id: ReplicaId,
    pub(super) worker: WorkerId,
    /// Replicated incarnation when the probe was sent.
    pub(super) started_at: Incarnation,
    pub(super) boot_id: BootId,
    pub(super) capacity_tokens: u64,
}

/// An event.
#[derive(Clone, Debug)]
pub(super) enum Event {
    /// The next frame of a route arrives.
    Deliver {
        route: Route,
        connection: u32,
    },
    /// The deadline of a node has passed.
    Timer {
        node: usize,
    },
    Start {
        node: usize,
    },
    /// A gateway tries to connect to another one.
    Dial {
        one: usize,
        other: usize,
    },
    /// A handshake between two replica IDs is complete.
    Connected {
        one: usize,
        other: usize,
        replica_ids: (ReplicaId, ReplicaId),
    },
    /// A link that has been silent since this time reaches its idle timeout.
    LinkTimeout {
        one: usize,
        other: usize,
        since_us: u64,
    },
    /// All frames of a closed link have arrived.
    LinkClosed {
        one: usize,
        other: usize,
        connection: u32,
    },
    /// A gateway notices that its link with a replica ID is down.
    LinkDown {
        node: usize,
        replica_id: ReplicaId,
        number: u64,
    },
    /// The membership service sends a report.
    Member {
        node: usize,
        member: Member,
    },
    /// The membership service reports a replica ID as down, if it has ended.
    MemberDown {
        node: usize,
        replica_id: ReplicaId,
    },
    /// A gateway learns that another process uses its replica ID, if this is still the case.
    ReplicaIdTaken {
        node: usize,
        replica_id: ReplicaId,
    },
    /// A fault of the plan.
    Fault {
        nth: usize,
    },
    /// The continuation of a fault. It has no effect after the fault phase.
    FollowUp(FollowUp),
    /// A node learns that it must not push to a peer, or that it can push again.
    CheckBlocked {
        node: usize,
        to: usize,
    },
    /// A gateway that stays slow stops again.
    Stall {
        broken: usize,
    },
    /// A suspended gateway continues.
    Resume {
        node: usize,
    },
    /// A gateway writes the next section of its replica.
    Save {
        node: usize,
    },
    /// A node receives a generated placement.
    Request,
    Serving(Signal),
    /// An engine publishes a batch of events.
    Engine {
        worker: usize,
    },
    /// Something happens to a subscriber of engine events.
    Subscriber(Box<SubscriberSignal>),
    /// A gateway probes its workers.
    Probe {
        node: usize,
    },
    ProbeReply(Box<ProbeReply>),
    /// The load of a gateway changes.
    Load {
        node: usize,
    },
    /// The invariants are checked.
    Check {
        is_full: bool,
    },
    /// The fault phase ends.
    Recovery,
}

/// The continuation of a fault.
#[derive(Clone, Debug)]
pub(super) enum FollowUp {
    Cut {
        cut: Cut,
        for_ms: u64,
    },
    CutEnds {
        number: u64,
    },
    Flap {
        cut: Cut,
        on_ms: u64,
        off_ms: u64,
        until_us: u64,
    },
    Stop {
        node: usize,
        leave: bool,
    },
    Start {
        node: usize,
    },
    Stall {
        nth: usize,
    },
    Restore {
        node: usize,
    },
    ClockResumes {
        node: usize,
        catches_up: bool,
    },
    OldVersion {
        node: usize,
    },
    MemberFlap {
        node: usize,
        is_up: bool,
        every_ms: u64,
        until_us: u64,
    },
    OneEngine {
        worker: usize,
    },
    Removed {
        node: usize,
        worker: WorkerId,
    },
    Returned {
        worker: usize,
    },
    WorkerUp {
        worker: usize,
    },
}

impl Event {
    /// Returns the hash of all events up to this one. `next_frame` is the frame that a delivery is about.
    #[expect(clippy::wildcard_enum_match_arm, reason = "other events are rare")]
    pub(super) fn trace(&self, next_frame: Option<&Frame>, now_us: u64, before: u64) -> u64 {
        let mix = |word: u64| {
            (before ^ now_us)
                .wrapping_mul(0x9e37_79b9_7f4a_7c15)
                .rotate_left(31)
                ^ word
        };
        match self {
            Self::Deliver { route, .. } => {
                let route = (route.from as u64) << 32 | (route.to as u64) << 8 | route.class as u64;
                xxh3_64_with_seed(next_frame.map_or(&[], |frame| &frame.bytes), mix(route))
            }
            Self::Timer { node } => mix(*node as u64),
            Self::ProbeReply(reply) => mix(reply.node as u64 | 1 << 63),
            Self::Request => mix(1 << 62),
            Self::Serving(signal) => mix(signal.trace() | 1 << 59),
            Self::Engine { worker } => mix(*worker as u64 | 1 << 61),
            Self::Subscriber(event) => {
                let (kind, seq) = event.signal.trace();
                mix((event.node as u64) << 40
                    | (event.worker as u64) << 28
                    | seq << 4
                    | kind
                    | 1 << 60)
            }
            _ => xxh3_64_with_seed(format!("{self:?}").as_bytes(), mix(0)),
        }
    }
}
