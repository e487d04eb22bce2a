//! Simulates KV event subscriptions between engines and gateways, including lost, duplicated and replayed messages.
//!
//! A *subscriber* receives one worker's KV events and publishes them to the mesh as a *feed*. Subscribers run the real
//! gateway code, with sockets replaced by random delays and losses. Node outputs for subscribers are deferred to the
//! end of the current simulation event, so that a node is never re-entered while its outputs are being processed.

mod commands;
mod engines;
mod predictions;
mod progress;
mod subscribers;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use covey_crdt::change::FeedView;
use covey_crdt::hash::BlockHash;
use covey_crdt::id::{Incarnation, WorkerId};
use covey_events::subscriber::{Batch, ReplayEnd, Subscriber};
use covey_mesh::output::FeedCommand;

use crate::caches::{Cache, random_chain};
use crate::kernel::Random;
use crate::scenario::FeedPlan;

/// A gateway's subscriber for one worker, and its simulated connection.
pub(super) struct SimSubscriber {
    inner: Subscriber,
    /// Identifies the current connection. Messages from earlier connections are ignored.
    connection: u64,
    is_connected: bool,
    timer_us: Option<u64>,
    /// The latest arrival time so far, used to keep messages in order.
    last_us: u64,
}

/// A connection event, message or timer for a subscriber.
#[derive(Clone, Debug)]
pub(super) enum Signal {
    Connected,
    Message(Box<Batch>),
    Replayed { ask: u64, batch: Box<Batch> },
    ReplayEnded { ask: u64, how: ReplayEnd },
    ConnectionLost,
    Timer,
    Report,
}

impl Signal {
    /// Returns a tag for the variant and the batch's sequence number, for the trace hash.
    pub(super) fn trace(&self) -> (u64, u64) {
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
pub(super) struct SubscriberSignal {
    pub(super) node: usize,
    /// The origin of the gateway's monotonic clock, which identifies its process across restarts.
    pub(super) start: u64,
    pub(super) worker: usize,
    pub(super) connection: u64,
    pub(super) signal: Signal,
}

/// A deferred node output for the gateway's subscribers.
pub(super) enum Task {
    Command(FeedCommand),
    Feed(WorkerId, Option<FeedView>),
    Incarnation(WorkerId, Incarnation),
}

/// The state of all KV event publishers and subscribers.
pub(super) struct Feeds {
    plan: FeedPlan,
    /// The cache history of each worker's engine processes, oldest first. Includes replaced workers.
    processes: BTreeMap<WorkerId, Vec<Cache>>,
    /// Subscribers by worker and gateway.
    subscribers: BTreeMap<usize, BTreeMap<usize, SimSubscriber>>,
    tasks: VecDeque<(usize, Task)>,
    /// Gateways that have completed a repair since the last check.
    repaired: BTreeSet<usize>,
    connections: u64,
    engine_steps: Random,
    delivery: Random,
    lookups: Random,
}

impl Feeds {
    pub(super) fn new(seed: u64, plan: FeedPlan) -> Self {
        Self {
            plan,
            processes: BTreeMap::new(),
            subscribers: BTreeMap::new(),
            tasks: VecDeque::new(),
            repaired: BTreeSet::new(),
            connections: 0,
            engine_steps: Random::new(seed, "engine steps"),
            delivery: Random::new(seed, "event delivery"),
            lookups: Random::new(seed, "event lookups"),
        }
    }

    /// Returns a chain that engines may hold, for a request.
    pub(super) fn random_chain(&mut self) -> Vec<BlockHash> {
        random_chain(&mut self.engine_steps)
    }

    /// Returns a chain that engines may hold, for a lookup.
    pub(super) fn lookup_chain(&mut self) -> Vec<BlockHash> {
        random_chain(&mut self.lookups)
    }

    fn subscriber(&mut self, node: usize, worker: usize) -> Option<&mut SimSubscriber> {
        self.subscribers.get_mut(&worker)?.get_mut(&node)
    }

    /// Returns the cache history of a worker's current process.
    fn cache(&self, worker: &WorkerId) -> Option<&Cache> {
        self.processes.get(worker)?.last()
    }

    /// Draws the arrival time of a subscriber's next message, preserving message order.
    fn arrival_us(&mut self, now_us: u64, node: usize, worker: usize) -> u64 {
        let delay_us =
            self.plan.delay_ms * 1_000 + self.delivery.below(self.plan.jitter_ms * 1_000 + 1) + 100;
        let Some(subscriber) = self.subscriber(node, worker) else {
            return now_us + delay_us;
        };

        subscriber.last_us = (now_us + delay_us).max(subscriber.last_us + 1);
        subscriber.last_us
    }
}
