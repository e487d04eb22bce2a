//! The events on the request path, and those of KV event subscribers.

use covey_events::subscriber::{Batch, ReplayEnd};

/// Something that happens to requests, routers or engines.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Signal {
    /// A session's client sends its next request or retry.
    Send { session: usize },
    /// A client's timeout expires.
    Timeout { request_id: usize },
    /// A prompt's KV blocks arrive at the decode worker.
    Transferred { request_id: usize },
    /// A request or one of its replies has crossed between two zones.
    Arrival { request_id: usize },
    /// A gateway's probe or its response has crossed between two zones.
    ProbeArrival { node: usize },
    /// An engine finishes a step.
    Step { worker: usize },
    /// All routers run their periodic work.
    Tick,
    /// A gateway publishes its load.
    Sample { node: usize },
    /// A gateway compares a worker's reported request count with the count that the gateways account for.
    Total {
        node: usize,
        worker: usize,
        requests: u32,
        accounted: u32,
    },
}

impl Signal {
    /// Packs the event into one word for the trace hash. Changing a tag changes the hashes.
    pub(crate) const fn trace(self) -> u64 {
        let (tag, subject) = match self {
            Self::Send { session } => (0, session),
            Self::Timeout { request_id } => (6, request_id),
            Self::Transferred { request_id } => (7, request_id),
            Self::Arrival { request_id } => (8, request_id),
            Self::ProbeArrival { node } => (9, node),
            Self::Step { worker } => (1, worker),
            Self::Tick => (2, 0),
            Self::Sample { node } => (3, node),
            Self::Total { node, worker, .. } => (5, worker << 8 | node),
        };
        (subject as u64) << 4 | tag
    }
}

/// A connection event, message or timer for a subscriber.
#[derive(Clone, Debug)]
pub(crate) enum FeedSignal {
    Connected,
    Message(Box<Batch>),
    Replayed { ask: u64, batch: Box<Batch> },
    ReplayEnded { ask: u64, how: ReplayEnd },
    ConnectionLost,
    Timer,
    Report,
}

impl FeedSignal {
    /// Returns a tag for the variant and the batch's sequence number, for the trace hash.
    pub(crate) fn trace(&self) -> (u64, u64) {
        match self {
            Self::Connected => (0, 0),
            Self::Message(batch) => (1, batch.seq),
            Self::Replayed { batch, .. } => (2, batch.seq),
            Self::ReplayEnded { .. } => (3, 0),
            Self::ConnectionLost => (4, 0),
            Self::Timer => (5, 0),
            Self::Report => (6, 0),
        }
    }
}

/// A signal for a subscriber.
#[derive(Clone, Debug)]
pub(crate) struct SubscriberSignal {
    pub(crate) node: usize,
    /// The origin of the gateway's monotonic clock, which identifies its process across restarts.
    pub(crate) start: u64,
    pub(crate) worker: usize,
    pub(crate) connection: u64,
    pub(crate) signal: FeedSignal,
}
