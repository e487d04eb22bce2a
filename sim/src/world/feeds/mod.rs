//! Engine events and the gateways that read them: subscriptions and replays with their faults, and the subscribers of
//! each gateway.
//!
//! The subscriber is the gateway's own code. Its sockets are replaced by delays and probabilities. Outputs of a node
//! that concern subscribers are processed after the present event, so that no node handles two inputs at the same time.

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

use crate::kernel::Random;
use crate::scenario::FeedPlan;
use crate::world::caches::{Cache, any_chain};

/// The subscriber of a gateway for one worker.
pub(super) struct SimSubscriber {
    inner: Subscriber,
    /// Number of the present connection. Events of earlier connections have no effect.
    connection: u64,
    is_connected: bool,
    timer_us: Option<u64>,
    /// Arrival time of the last message. Messages stay in order.
    last_us: u64,
}

/// Something that happens to a subscriber.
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
    /// Returns the kind and the number of the batch, for the hash of the run.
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
    /// Number of the gateway's process.
    pub(super) start: u64,
    pub(super) worker: usize,
    pub(super) connection: u64,
    pub(super) signal: Signal,
}

/// An output of a node that concerns its subscribers.
pub(super) enum Task {
    Command(FeedCommand),
    Feed(WorkerId, Option<FeedView>),
    Incarnation(WorkerId, Incarnation),
}

/// All engine events and subscribers.
pub(super) struct Feeds {
    plan: FeedPlan,
    /// Caches of all processes of each engine, also of replaced workers. The last one is the present process.
    processes: BTreeMap<WorkerId, Vec<Cache>>,
    /// Times of the batches of the present process of each engine.
    batches_us: BTreeMap<WorkerId, Vec<u64>>,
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
            batches_us: BTreeMap::new(),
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
    pub(super) fn any_chain(&mut self) -> Vec<BlockHash> {
        any_chain(&mut self.engine_steps)
    }

    /// Returns a chain that engines may hold, for a lookup.
    pub(super) fn lookup_chain(&mut self) -> Vec<BlockHash> {
        any_chain(&mut self.lookups)
    }

    fn subscriber(&mut self, node: usize, worker: usize) -> Option<&mut SimSubscriber> {
        self.subscribers.get_mut(&worker)?.get_mut(&node)
    }

    /// Returns the cache of the present process of a worker.
    fn cache(&self, worker: &WorkerId) -> Option<&Cache> {
        self.processes.get(worker)?.last()
    }

    /// Returns the time of the batch that led to a position.
    fn published_us(&self, worker: &WorkerId, position: u64) -> Option<u64> {
        self.batches_us
            .get(worker)?
            .get(usize::try_from(position.checked_sub(1)?).ok()?)
            .copied()
    }

    /// Returns the arrival time of the next message for a subscriber.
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
