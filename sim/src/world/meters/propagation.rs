//! Measures the propagation delay: the true time from an op's creation until a peer has applied it.
//!
//! The measurement follows version vectors rather than frames or timestamps. It therefore includes ops that arrive through
//! anti-entropy repair, and wrong clocks cannot distort it. An op is due at every peer that was running when it was
//! written. A gateway that starts later copies the older state, which counts towards the convergence time instead.
//!
//! Ops in KV event feeds count only when they arrive, because an engine restart legitimately discards a whole feed.

use std::collections::VecDeque;
use std::ops::Range;

use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::stored::StoredKey;
use covey_crdt::table::Table;
use covey_mesh::node::Node;

use super::delays::Delays;

/// The longest one-way delay at which gateways can connect. A younger op may simply be in transit.
const TRANSIT_US_MAX: u64 = 1_500_000;

/// The ops that are on their way, and the delays of those that have arrived.
pub(crate) struct Propagation {
    /// When each op in each gateway's log was written, in sequence order.
    written_us: Table<ReplicaId, Vec<u64>>,
    feeds: Table<WorkerId, Feed>,
    /// One entry per gateway, which is `None` while the gateway is stopped.
    receivers: Vec<Option<Receiver>>,
    intervals: Intervals,
}

/// A running gateway.
#[derive(Clone, Default)]
struct Receiver {
    /// The version vector's hash after the previous turn. Most turns do not change it.
    vector_hash: u64,
    /// The logs in which the gateway is behind.
    backlogs: Vec<Backlog>,
    /// The longest delay since the lag was last sampled.
    longest_delay_us: u64,
}

/// The end of a log, which a gateway has not applied yet.
#[derive(Clone, Copy)]
struct Backlog {
    writer: ReplicaId,
    /// The index of the first missing op.
    next: usize,
}

/// The ops in a worker's feed that some gateway still lacks.
#[derive(Default)]
struct Feed {
    newest: Option<StoredKey>,
    /// Each op's key and creation time, oldest first.
    ops: VecDeque<(StoredKey, u64)>,
    /// How many of the newest ops each gateway lacks.
    missing: Vec<usize>,
}

/// Consecutive time intervals, each with its start and the delays of the ops written in it. The first starts at zero.
#[derive(Clone)]
struct Intervals {
    list: Vec<(u64, Delays)>,
    /// When the first fault started, if it has.
    first_fault_us: Option<u64>,
}

impl Propagation {
    pub(crate) fn new(gateways: usize) -> Self {
        Self {
            written_us: Table::default(),
            feeds: Table::default(),
            receivers: vec![None; gateways],
            intervals: Intervals {
                list: vec![(0, Delays::default())],
                first_fault_us: None,
            },
        }
    }

    /// Records the ops that a gateway has written or applied in its latest turn.
    pub(crate) fn observe_turn(&mut self, gateway: usize, node: &Node, now_us: u64) {
        let vector = node.vector();
        let receiver = self.receivers[gateway].get_or_insert_default();
        if receiver.vector_hash == vector.hash() {
            return;
        }
        receiver.vector_hash = vector.hash();

        receiver.backlogs.retain_mut(|backlog| {
            // A clone shares its original's log, and a version vector does not track logs below its watermark.
            if backlog.writer == node.replica_id() || backlog.writer <= vector.watermark() {
                return false;
            }
            let applied = vector.seq(backlog.writer) as usize;
            if applied <= backlog.next {
                return true;
            }

            let log = &self.written_us[&backlog.writer];
            for &written_us in &log[backlog.next..applied.min(log.len())] {
                let delay_us = now_us - written_us;
                self.intervals.at(written_us).record(delay_us);
                receiver.longest_delay_us = receiver.longest_delay_us.max(delay_us);
            }
            backlog.next = applied;
            applied < log.len()
        });

        self.record_writes(gateway, node, now_us);
    }

    /// Notes the creation time of a gateway's new ops, and makes them due at all running peers.
    fn record_writes(&mut self, gateway: usize, node: &Node, now_us: u64) {
        let writer = node.replica_id();
        let written = node.vector().seq(writer) as usize;
        let log = self.written_us.entry(writer).or_default();
        let next = log.len();
        if written <= next {
            return;
        }
        log.resize(written, now_us);

        for (peer, receiver) in self.receivers.iter_mut().enumerate() {
            if let Some(Receiver { backlogs, .. }) = receiver
                && peer != gateway
                && backlogs.iter().all(|backlog| backlog.writer != writer)
            {
                backlogs.push(Backlog { writer, next });
            }
        }
    }

    /// Records that a gateway's copy of a worker's feed has reached `key`.
    pub(crate) fn observe_feed(
        &mut self,
        gateway: usize,
        node: &Node,
        worker: &WorkerId,
        key: &StoredKey,
        now_us: u64,
    ) {
        let feed = self.feeds.entry(worker.clone()).or_default();
        if feed.newest.as_ref() < Some(key) {
            feed.append(key, now_us, &self.receivers);
        }

        // A subscriber may have the op from the engine instead of the network.
        let is_subscribed = node.feed_role(worker).is_subscribed();
        let missing = &mut feed.missing[gateway];
        while let Some((op_key, written_us)) = feed.ops.get(feed.ops.len() - *missing)
            && op_key <= key
        {
            *missing -= 1;
            if !is_subscribed && *written_us < now_us {
                self.intervals.at(*written_us).record(now_us - written_us);
            }
        }
    }

    /// Records that a gateway has stopped, so that the ops it lacks will never reach it.
    pub(crate) fn observe_stop(&mut self, gateway: usize) {
        let Some(receiver) = self.receivers[gateway].take() else {
            return;
        };
        for backlog in receiver.backlogs {
            self.intervals
                .add_undelivered(&self.written_us[&backlog.writer][backlog.next..]);
        }
    }

    /// Starts a new interval, so that [`Self::delays`] can separate later ops from earlier ones.
    pub(crate) fn start_interval(&mut self, now_us: u64) {
        self.intervals.list.push((now_us, Delays::default()));
    }

    /// Attributes the ops that are in transit to the first fault, whose interval starts now.
    pub(crate) fn start_faults(&mut self, now_us: u64) {
        self.intervals.first_fault_us.get_or_insert(now_us);
    }

    /// Returns the delays of the ops written between two interval starts. Ops that are still due count as undelivered.
    pub(crate) fn delays(&self, written_us: &Range<u64>) -> Delays {
        let mut intervals = self.intervals.clone();
        for receiver in self.receivers.iter().flatten() {
            for backlog in &receiver.backlogs {
                intervals.add_undelivered(&self.written_us[&backlog.writer][backlog.next..]);
            }
        }

        let mut merged = Delays::default();
        for (start_us, delays) in &intervals.list {
            if written_us.contains(start_us) {
                merged.merge(delays);
            }
        }
        merged
    }

    /// Returns each running gateway's highest *lag* since the previous call: the age of the oldest op that it lacked. Ops
    /// that none of the running `nodes` has are lost, and do not count.
    pub(crate) fn sample_lags_s(&mut self, nodes: &[&Node], now_us: u64) -> Vec<Option<f64>> {
        let mut available = Table::<ReplicaId, usize>::default();
        let mut sample = |receiver: &mut Receiver| {
            let mut lag_us = std::mem::take(&mut receiver.longest_delay_us);
            for &Backlog { writer, next } in &receiver.backlogs {
                let available_ops = available.entry(writer).or_insert_with(|| {
                    let applied = nodes.iter().map(|node| node.vector().seq(writer));
                    applied.max().unwrap_or(0) as usize
                });
                if next < *available_ops {
                    lag_us = lag_us.max(now_us - self.written_us[&writer][next]);
                }
            }
            lag_us as f64 / 1e6
        };

        self.receivers
            .iter_mut()
            .map(|receiver| receiver.as_mut().map(&mut sample))
            .collect()
    }
}

impl Feed {
    /// Makes a new op due at all running gateways, and forgets the ops that all of them have.
    fn append(&mut self, key: &StoredKey, now_us: u64, receivers: &[Option<Receiver>]) {
        self.newest = Some(key.clone());
        self.ops.push_back((key.clone(), now_us));

        self.missing.resize(receivers.len(), 0);
        for (missing, receiver) in self.missing.iter_mut().zip(receivers) {
            *missing = if receiver.is_some() { *missing + 1 } else { 0 };
        }

        let needed = self.missing.iter().copied().max().unwrap_or(0);
        self.ops.drain(..self.ops.len() - needed);
    }
}

impl Intervals {
    fn at(&mut self, mut written_us: u64) -> &mut Delays {
        if let Some(fault_us) = self.first_fault_us
            && written_us + TRANSIT_US_MAX >= fault_us
        {
            written_us = written_us.max(fault_us);
        }

        let started = self
            .list
            .partition_point(|(start_us, _)| *start_us <= written_us);
        &mut self.list[started - 1].1
    }

    fn add_undelivered(&mut self, written_us: &[u64]) {
        for at_us in written_us {
            self.at(*at_us).undelivered += 1;
        }
    }
}
