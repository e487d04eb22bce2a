//! The configuration, inputs and outputs of a [`Subscriber`](super::Subscriber). The [parent module](super) explains
//! feeds, generations, replays and hand-offs.

use bytes::Bytes;
pub use covey_crdt::change::FeedView;
use covey_crdt::hash::HashKey;
use covey_crdt::id::{Incarnation, ModelName, ReplicaId, WorkerId};
use covey_crdt::stored::StoredOp;
pub use covey_crdt::subscriber::FeedHealth;
use covey_crdt::subscriber::Role;
use covey_crdt::time::MonoTime;
use xxhash_rust::xxh3::xxh3_64;

use super::super::decode::decode;
use super::super::event::Event;

/// The settings for subscribing to one engine.
#[derive(Clone, Debug)]
pub struct SubscriberConfig {
    /// The worker whose events are tracked.
    pub worker: WorkerId,
    /// The model that the engine serves. Block hashes depend on its name.
    pub model: ModelName,
    /// The mesh's key for block hashes.
    pub key: HashKey,
    /// This gateway's replica ID.
    pub replica_id: ReplicaId,
    /// The expected data-parallel rank, or `None` to use the first one reported. Events from other ranks are rejected.
    pub rank: Option<u32>,
    /// Whether the engine has a replay endpoint.
    pub has_replay: bool,
}

/// The events in one message from the engine.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Batch {
    /// The sequence number, which each engine process counts from 0.
    pub seq: u64,
    /// A hash of the payload. Two batches with the same sequence number but different hashes come from different engine
    /// processes.
    pub fingerprint: u64,
    /// When the engine created the batch, in Unix seconds according to its clock.
    pub ts: f64,
    /// The engine's data-parallel rank, if reported.
    pub rank: Option<u32>,
    /// The events.
    pub events: Vec<Event>,
    /// The number of events that were skipped because they are invalid, or have an unknown type or owner.
    pub refused: u64,
    /// Whether part of the batch could not be decoded, so that cache changes may be missing.
    pub is_damaged: bool,
    /// The payload size.
    pub bytes: usize,
}

impl Batch {
    /// Decodes the payload of a message.
    #[must_use]
    pub fn decode(seq: u64, payload: &[u8]) -> Self {
        let decoded = decode(payload);
        Self {
            seq,
            fingerprint: xxh3_64(payload),
            ts: decoded.ts,
            rank: decoded.rank,
            events: decoded.events,
            refused: decoded.refused + decoded.unknown,
            is_damaged: decoded.is_broken || decoded.refused > 0,
            bytes: payload.len(),
        }
    }
}

/// How a replay ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplayEnd {
    /// The engine sent all requested batches that it still has, followed by the end marker.
    Complete,
    /// The connection failed or timed out.
    Interrupted,
}

/// An event that a subscriber handles.
#[derive(Clone, Debug)]
pub enum Input {
    /// The subscription was established.
    Connected,
    /// The subscription's connection was lost.
    Disconnected,
    /// The engine published a batch.
    Message(Box<Batch>),
    /// The engine replayed a batch.
    Replayed {
        /// The ID of the replay request.
        request_id: u64,
        /// The batch.
        batch: Box<Batch>,
    },
    /// A replay ended.
    ReplayEnded {
        /// The ID of the replay request.
        request_id: u64,
        /// Whether the replay was complete.
        outcome: ReplayEnd,
    },
    /// The worker's replicated incarnation. Send this at startup and after every change.
    Incarnation(Incarnation),
    /// The worker's replicated feed. Send this at startup and after every change.
    Feed(Option<FeedView>),
    /// The mesh cannot publish the current generation's ops, so the subscriber must start a new generation.
    StartGeneration,
    /// This gateway's role for the feed. Until it is set, the gateway is not the publisher.
    Role(Role),
    /// The gateway has taken a new replica ID.
    ReplicaId(ReplicaId),
    /// The response to a hand-off request: another gateway's exported state, or `None` if no gateway has one.
    HandedOff(Option<Bytes>),
    /// The deadline from [`Subscriber::next_deadline`](super::Subscriber::next_deadline) has passed.
    Elapsed,
}

/// An action that a subscriber requests.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "dropping an output loses an op or a request"]
pub enum Output {
    /// Request a replay from the engine over a new connection, and cancel any earlier replay.
    RequestReplay {
        /// The ID to pass back with the replayed batches.
        request_id: u64,
        /// The first sequence number to replay.
        from: u64,
    },
    /// Request another gateway's state, and respond with [`Input::HandedOff`].
    RequestHandOff,
    /// Close and reopen the subscription, because the engine restarted.
    Reconnect,
    /// Publish an op.
    Publish(StoredOp),
    /// Remove the worker's placements, because the engine restarted with an empty cache.
    Reset,
    /// Probe the worker's boot ID to find out whether it has restarted.
    Probe,
    /// The subscriber's health has changed.
    State(SubscriberState),
    /// Log an event for operators.
    SubscriberEvent(SubscriberEvent),
}

/// A subscriber's health.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SubscriberState {
    /// How closely the subscriber's state is known to match the engine's cache.
    pub health: FeedHealth,
    /// When `health` last changed.
    pub since: MonoTime,
}

/// The reason for starting a new generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum GenerationReason {
    /// The subscriber joined late, and the engine's first batches are no longer available.
    Late,
    /// Batches are missing, and neither the engine nor a gateway has them.
    Gap,
    /// The engine restarted.
    Restart,
    /// The engine's full event history is available again.
    Recovered,
    /// Another gateway started a higher generation. Either this gateway is the publisher and overrides it with a
    /// complete state (P11), or no gateway could hand off that generation's state.
    Outrun,
    /// The previous generation cannot be continued, because earlier ops were lost or another gateway published a
    /// different state at the same position.
    Stranded,
    /// An operator raised the worker's incarnation, although the engine did not restart.
    Raised,
    /// The engine's block size differs from what its first events suggested.
    BlockSize,
}

impl GenerationReason {
    /// Returns the name used in logs.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// A noteworthy event, reported for logging.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubscriberEvent {
    /// A new generation was started.
    Generation {
        /// The reason for the new generation.
        reason: GenerationReason,
        /// The next batch's sequence number.
        position: u64,
    },
    /// Batches are missing.
    Gap {
        /// The first missing sequence number.
        from: u64,
        /// The first sequence number after the gap.
        to: u64,
    },
    /// The subscriber adopted another gateway's state.
    HandedOff {
        /// The next batch's sequence number.
        position: u64,
    },
    /// Another gateway's state was rejected as malformed or outdated.
    HandOffRefused,
}

/// Running totals since the subscriber was created.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Applied batches.
    pub batches: u64,
    /// Applied events.
    pub events: u64,
    /// Events that could not be read, or that have an unknown type or owner.
    pub refused_events: u64,
    /// Batches whose events were rejected because they came from a different data-parallel rank.
    pub refused_ranks: u64,
    /// Batches that the engine published twice.
    pub duplicates: u64,
    /// Gaps in the sequence numbers.
    pub gaps: u64,
    /// Replay requests.
    pub replays: u64,
    /// States that were adopted from other gateways.
    pub hand_offs: u64,
    /// Generations that were started.
    pub generations: u64,
    /// Engine restarts that were detected from the event stream.
    pub restarts: u64,
    /// Connections after the first one.
    pub reconnects: u64,
}
