//! Configuration, inputs and outputs of a [`Subscriber`](super::Subscriber).

use bytes::Bytes;
pub use covey_crdt::change::FeedView;
use covey_crdt::hash::HashKey;
use covey_crdt::id::{Incarnation, ModelName, ReplicaId, WorkerId};
use covey_crdt::stored::StoredOp;
pub use covey_mesh::feed::FeedHealth;
use covey_mesh::feed::Role;
use covey_mesh::input::MonoTime;
use xxhash_rust::xxh3::xxh3_64;

use super::super::decode::decode;
use super::super::event::Event;

/// Configuration of a subscriber.
#[derive(Clone, Debug)]
pub struct SubscriberConfig {
    /// The worker of the engine.
    pub worker: WorkerId,
    /// Model of the keyspace.
    pub model: ModelName,
    /// Hash key of the mesh.
    pub key: HashKey,
    /// Replica ID of the gateway.
    pub replica_id: ReplicaId,
    /// Data-parallel rank of the engine; `None` to use that of the first batch. Events of other ranks are rejected.
    pub rank: Option<u32>,
    /// Whether the engine has an endpoint for replays.
    pub has_replay: bool,
}

/// A batch of events.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Batch {
    /// The engine's number of the batch.
    pub seq: u64,
    /// Hash of the payload. Batches with equal numbers and different hashes belong to different processes of the
    /// engine.
    pub print: u64,
    /// Time of the batch by the engine's clock, in seconds since 1970.
    pub ts: f64,
    /// Data-parallel rank of the engine, if reported.
    pub rank: Option<u32>,
    /// The events.
    pub events: Vec<Event>,
    /// Number of events that could not be read, or that have an unknown type or owner.
    pub refused: u64,
    /// Whether a part of the batch could not be read.
    pub is_damaged: bool,
    /// Size of the payload in bytes.
    pub bytes: usize,
}

impl Batch {
    /// Decodes the payload of a message.
    #[must_use]
    pub fn decode(seq: u64, payload: &[u8]) -> Self {
        let decoded = decode(payload);
        Self {
            seq,
            print: xxh3_64(payload),
            ts: decoded.ts,
            rank: decoded.rank,
            events: decoded.events,
            refused: decoded.refused + decoded.unknown,
            is_damaged: decoded.is_broken || decoded.refused > 0,
            bytes: payload.len(),
        }
    }
}

/// Result of a replay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplayEnd {
    /// The engine has sent all batches.
    Marked,
    /// The connection failed, or the engine was silent for too long.
    Cut,
}

/// An event that a subscriber handles.
#[derive(Clone, Debug)]
pub enum Input {
    /// The subscription was established.
    Connected,
    /// The connection of the subscription was lost.
    Lost,
    /// The engine published a batch.
    Message(Box<Batch>),
    /// The engine replayed a batch.
    Replayed {
        /// Number of the request.
        ask: u64,
        /// The batch.
        batch: Box<Batch>,
    },
    /// A replay ended.
    ReplayEnded {
        /// Number of the request.
        ask: u64,
        /// Result.
        how: ReplayEnd,
    },
    /// Incarnation of the worker in the replica, at the start and after each change.
    Incarnation(Incarnation),
    /// Feed of the worker in the replica, at the start and after each change.
    Feed(Option<FeedView>),
    /// The ops of the current generation cannot be published. A new one is needed.
    Restart,
    /// Role of the gateway for the feed. Without this input, the gateway is not the publisher.
    Role(Role),
    /// New replica ID of the gateway.
    ReplicaId(ReplicaId),
    /// Exported state of another gateway; `None` if no gateway has one.
    HandedOff(Option<Bytes>),
    /// The time of [`Subscriber::next_deadline`](super::Subscriber::next_deadline) has come.
    Elapsed,
}

/// An action that a subscriber requests.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "a dropped output is a lost op or request"]
pub enum Output {
    /// Request a replay from the engine over a new connection. Earlier replays are void.
    Ask {
        /// Number of the request.
        ask: u64,
        /// Number of the first batch.
        from: u64,
    },
    /// Request the state of another gateway. [`Input::HandedOff`] is the response.
    AskHandOff,
    /// Replace the subscription, because the engine restarted.
    Reconnect,
    /// Publish an op.
    Publish(StoredOp),
    /// Remove the placements of the worker, because the engine restarted.
    Reset,
    /// Request the boot ID of the worker.
    Probe,
    /// The accuracy has changed.
    State(SubscriberState),
    /// An observation for operators.
    SubscriberEvent(SubscriberEvent),
}

/// Accuracy of the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SubscriberState {
    /// The accuracy.
    pub health: FeedHealth,
    /// Time of the last change.
    pub since: MonoTime,
}

/// Reason for a new generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Why {
    /// The first batches are not available.
    Late,
    /// Batches are missing, and neither the engine nor a gateway has them.
    Gap,
    /// The engine restarted.
    Restart,
    /// All batches of the engine are available again.
    Recovered,
    /// A higher generation was replicated, and this gateway publishes the feed with its complete state (P15), or no
    /// gateway has the state of that generation.
    Outrun,
    /// The ops of the previous generation cannot be published: ops before them were lost, or another gateway has a
    /// different state with the same key.
    Stranded,
    /// The incarnation of the worker was raised, but the engine did not restart.
    Raised,
    /// The engine has another block size than its first events showed.
    BlockSize,
}

impl Why {
    /// Returns the name used in logs.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// An observation for operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubscriberEvent {
    /// A new generation was started.
    Generation {
        /// Reason.
        why: Why,
        /// Number of the next batch.
        position: u64,
    },
    /// Batches are missing.
    Gap {
        /// Number of the first missing batch.
        from: u64,
        /// Number of the first batch after the gap.
        to: u64,
    },
    /// The state of another gateway was adopted.
    HandedOff {
        /// Number of the next batch.
        position: u64,
    },
    /// The state of another gateway could not be used.
    HandOffRefused,
}

/// Counters since the start of the subscriber.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Applied batches.
    pub batches: u64,
    /// Applied events.
    pub events: u64,
    /// Events that could not be read, or that have an unknown type or owner.
    pub refused_events: u64,
    /// Batches of other data-parallel ranks. Their events were rejected.
    pub refused_ranks: u64,
    /// Batches that the engine published twice.
    pub duplicates: u64,
    /// Gaps in the numbers of batches.
    pub gaps: u64,
    /// Requests for replays.
    pub replays: u64,
    /// States that were adopted from other gateways.
    pub hand_offs: u64,
    /// Generations that were started.
    pub generations: u64,
    /// Restarts of the engine that batches have shown.
    pub restarts: u64,
    /// Connections after the first one.
    pub reconnects: u64,
}
