//! The events that drive a simulation, and the trace hash that verifies that a run is deterministic.
//!
//! Gateways (`node`, `one`, `other`) and workers are identified by index. Most events are hashed through their `Debug`
//! output, so renaming a variant or field changes the trace hashes.

use covey_crdt::id::{BootId, Incarnation, ReplicaId, WorkerId};
use covey_mesh::input::Member;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::signal::{Signal, SubscriberSignal};
use crate::network::{Frame, Route};
use crate::scenario::{Cut, Plan};

/// The multiplier for Fibonacci hashing: 2^64 divided by the golden ratio.
const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;

/// A worker's reply to a probe.
#[derive(Clone, Debug)]
pub(crate) struct ProbeReply {
    pub(crate) node: usize,
    /// Replica ID of the gateway that sent the probe.
    pub(crate) replica_id: ReplicaId,
    pub(crate) worker: WorkerId,
    /// The worker's incarnation, as the gateway knew it when it sent the probe.
    pub(crate) started_at: Incarnation,
    pub(crate) boot_id: BootId,
    pub(crate) capacity_tokens: Option<u64>,
}

/// Something that is scheduled to happen at a virtual time.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    /// The next frame of a route arrives.
    Deliver {
        route: Route,
        connection: u32,
    },
    /// A node's timer fires.
    Timer {
        node: usize,
    },
    /// A gateway process starts.
    Start {
        node: usize,
    },
    Link(LinkEvent),
    /// The plan's `nth` fault is injected.
    Fault {
        nth: usize,
    },
    /// A later step of a fault. Ignored after the fault phase.
    FollowUp(FollowUp),
    /// A permanently slow gateway stalls again. `broken` indexes the plan's defective gateways.
    Stall {
        broken: usize,
    },
    /// A suspended gateway resumes.
    Resume {
        node: usize,
    },
    /// A gateway writes the next section of its replica.
    Save {
        node: usize,
    },
    /// A node receives a generated placement.
    Request,
    /// An event on the request path.
    Serving(Signal),
    /// An engine publishes a batch of events.
    Engine {
        worker: usize,
    },
    /// A KV event subscriber receives an input.
    Subscriber(Box<SubscriberSignal>),
    /// A gateway probes its workers.
    Probe {
        node: usize,
    },
    ProbeReply(Box<ProbeReply>),
    /// A gateway's load changes.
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

/// Something that happens to a link, or to what a gateway believes about a peer.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LinkEvent {
    /// A gateway tries to connect to another one.
    Dial { one: usize, other: usize },
    /// A handshake between two replica IDs is complete.
    Connected {
        one: usize,
        other: usize,
        replica_ids: (ReplicaId, ReplicaId),
    },
    /// The idle timeout expires on a link that went silent at `since_us`.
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
    Member { node: usize, member: Member },
    /// The membership service reports a replica ID as down, unless it is still in use.
    MemberDown { node: usize, replica_id: ReplicaId },
    /// A gateway learns that another process uses its replica ID, if this is still the case.
    ReplicaIdTaken { node: usize, replica_id: ReplicaId },
    /// A send queue is checked to apply or release backpressure.
    CheckBlocked { node: usize, to: usize },
}

/// A later step of a fault, such as healing a partition or restarting a stopped gateway.
#[derive(Clone, Debug)]
pub(crate) enum FollowUp {
    Cut {
        cut: Cut,
        for_ms: u64,
    },
    DegradationEnds {
        number: u64,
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
    /// A graceful shutdown checks whether it can proceed.
    Shutdown {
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
    /// A gateway reverts to the wire version that its peers use.
    OldVersion {
        node: usize,
    },
    MemberFlap {
        node: usize,
        is_up: bool,
        every_ms: u64,
        until_us: u64,
    },
    /// A worker's address stops flapping between two engines.
    OneEngine {
        worker: usize,
    },
    /// A gateway learns that service discovery removed a worker.
    Removed {
        node: usize,
        worker: WorkerId,
    },
    /// Service discovery lists a worker again.
    Returned {
        worker: usize,
    },
    WorkerUp {
        worker: usize,
    },
}

impl Event {
    /// Returns the index of the gateway where the event occurs, or `None` if it is not tied to one gateway.
    pub(crate) fn gateway(&self, plan: &Plan) -> Option<usize> {
        match self {
            Self::Deliver { route, .. } => Some(route.to),
            Self::Timer { node }
            | Self::Start { node }
            | Self::Resume { node }
            | Self::Save { node }
            | Self::Probe { node }
            | Self::Load { node } => Some(*node),
            Self::Link(
                LinkEvent::Dial { one: node, .. }
                | LinkEvent::Connected { one: node, .. }
                | LinkEvent::LinkTimeout { one: node, .. }
                | LinkEvent::LinkClosed { one: node, .. }
                | LinkEvent::LinkDown { node, .. }
                | LinkEvent::MemberDown { node, .. }
                | LinkEvent::ReplicaIdTaken { node, .. }
                | LinkEvent::Member { node, .. }
                | LinkEvent::CheckBlocked { node, .. },
            ) => Some(*node),
            Self::Stall { broken } => Some(plan.broken[*broken].node),
            Self::ProbeReply(reply) => Some(reply.node),
            Self::Subscriber(event) => Some(event.node),
            Self::Fault { .. }
            | Self::FollowUp(_)
            | Self::Request
            | Self::Serving(_)
            | Self::Engine { .. }
            | Self::Check { .. }
            | Self::Recovery => None,
        }
    }

    /// Folds this event into the running trace hash. For a delivery, `next_frame` is the frame being delivered.
    ///
    /// Frequent events are packed into one word, with a high bit to distinguish their kind. Rare events take the slower
    /// path of hashing their `Debug` output.
    #[expect(clippy::wildcard_enum_match_arm, reason = "other events are rare")]
    pub(crate) fn trace(&self, next_frame: Option<&Frame>, now_us: u64, previous_hash: u64) -> u64 {
        let state = (previous_hash ^ now_us)
            .wrapping_mul(GOLDEN_RATIO)
            .rotate_left(31);
        let mix = |word: u64| state ^ word;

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
            Self::Link(event) => xxh3_64_with_seed(format!("{event:?}").as_bytes(), mix(0)),
            _ => xxh3_64_with_seed(format!("{self:?}").as_bytes(), mix(0)),
        }
    }
}

impl From<FollowUp> for Event {
    fn from(next: FollowUp) -> Self {
        Self::FollowUp(next)
    }
}

impl From<LinkEvent> for Event {
    fn from(event: LinkEvent) -> Self {
        Self::Link(event)
    }
}

impl From<Signal> for Event {
    fn from(signal: Signal) -> Self {
        Self::Serving(signal)
    }
}
