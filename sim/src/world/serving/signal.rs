//! The simulation events on the request path.

/// Something that happens to requests, routers or engines.
#[derive(Clone, Copy, Debug)]
pub(in crate::world) enum Signal {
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
    pub(in crate::world) const fn trace(self) -> u64 {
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
