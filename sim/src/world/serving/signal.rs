//! [`Signal`]: the events of a run that concern requests.

/// Something that happens to requests, routers or engines.
#[derive(Clone, Copy, Debug)]
pub(in crate::world) enum Signal {
    /// The client of a session continues.
    Send { session: usize },
    /// The timeout of a client has passed.
    Timeout { nth: usize },
    /// The KV blocks of a prompt have reached its decode worker.
    Transferred { nth: usize },
    /// A step of an engine ends.
    Step { worker: usize },
    /// The periodic work of all routers is due.
    Tick,
    /// A gateway publishes its load.
    Sample { node: usize },
    /// A gateway compares the requests that a worker has reported with those of all gateways.
    Total {
        node: usize,
        worker: usize,
        requests: u32,
        accounted: u32,
    },
}

impl Signal {
    /// Returns a number for the hash of the run.
    pub(in crate::world) const fn trace(self) -> u64 {
        let (kind, number) = match self {
            Self::Send { session } => (0, session),
            Self::Timeout { nth } => (6, nth),
            Self::Transferred { nth } => (7, nth),
            Self::Step { worker } => (1, worker),
            Self::Tick => (2, 0),
            Self::Sample { node } => (3, node),
            Self::Total { node, worker, .. } => (5, worker << 8 | node),
        };
        (number as u64) << 4 | kind
    }
}
