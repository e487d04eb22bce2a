//! [`Plugin`]: the routing state of a gateway, without I/O. Requests take no lock on it and cannot fail because of it
//! (I11). [`Covey`](crate::Covey) is built on it, and so is the simulator.
//!
//! ```text
//! key    = RequestKey::of_bytes(..)             hashes the prompt
//! routed = plugin.route(&key, &hints)?          selects a worker and counts the request as its load
//!          plugin.accepted(&mut ticket, &key)   the worker has the request: publishes the placement
//!          plugin.answering(&mut ticket)        the worker has computed the prompt
//!          plugin.ended(ticket, &key, output, end)      extends the placement by the output
//! ```
//! If a worker does not take the request, drop the ticket and route again with the worker in [`Hints::exclude`].
//!
//! The plugin stores no coverage besides the replica and its index (hazard 13). Without a mesh, the gateway is the only
//! replica. Upholds I6: a placement is published only after a worker has the request, never at selection (hazard 11).

mod clock;
mod detector;
mod feed;
#[cfg(feature = "net")]
mod host;
mod mesh_events;
mod outcome;
mod popular;
mod request_key;
mod route;
mod routed;
mod sink;
mod spans;
mod stats;
mod subscriptions;
#[cfg(test)]
mod tests;
mod ticket;
mod view;
mod workers;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::ReplicaId;
use covey_mesh::input::Local;

pub use self::clock::Clock;
pub use self::detector::{Detector, Diagnosis, FeedState, Mismatch, Observation};
pub use self::feed::Feed;
use self::feed::Parts;
pub use self::mesh_events::{DELAY_BOUNDS_MS, MeshEventCounters, MeshEventCounts};
pub use self::outcome::{End, Outcome, Skipped};
pub use self::request_key::RequestKey;
pub use self::routed::{Hints, NoWorker, Routed, RunnerUp, Shadow};
pub use self::sink::Sink;
pub use self::stats::PluginStats;
pub use self::subscriptions::Subscriptions;
pub use self::ticket::Ticket;
pub use self::view::{VIEW_AGE_MAX, View};
pub use self::workers::DRAINED;
use crate::index::Reading;
use crate::policy::{Policy, mix};

/// Time after which the load registers of other gateways include the requests that a worker has just reported.
pub const REGISTERS_SETTLE: Duration = Duration::from_millis(50);

/// Configuration of a plugin.
#[derive(Clone, Debug, Default)]
pub struct PluginConfig {
    /// Policy for selecting workers.
    pub policy: Policy,
    /// Seed for sampling. Equal seeds, calls and times give equal choices.
    pub seed: u64,
    /// Source of the time.
    pub clock: Clock,
}

/// Routing state of a gateway.
pub struct Plugin {
    policy: Policy,
    seed: u64,
    turns: AtomicU64,
    parts: Parts,
    sink: OnceLock<Box<dyn Sink>>,
    popular: popular::Popular,
    counters: stats::Counters,
}

impl Plugin {
    /// Creates a plugin without workers. Until [`Self::connect`] is called, ops are dropped and counted.
    #[must_use]
    pub fn new(config: &PluginConfig) -> Self {
        Self {
            policy: config.policy,
            seed: config.seed,
            turns: AtomicU64::new(0),
            parts: Parts::new(config.clock.clone()),
            sink: OnceLock::new(),
            popular: popular::Popular::default(),
            counters: stats::Counters::default(),
        }
    }

    /// Sets the receiver of local ops. Only the first call has an effect. It is separate from [`Self::new`] because
    /// starting a mesh needs the plugin's host.
    pub fn connect(&self, sink: impl Sink + 'static) {
        let _already = self.sink.set(Box::new(sink));
    }

    /// Returns the writer that applies the outputs of the node of `replica_id` to the index. The index is empty and stale until
    /// that node is clean. Writers of earlier replica IDs have no effect from now on.
    #[must_use]
    pub fn feed(&self, replica_id: ReplicaId) -> Feed {
        Feed::new(&self.parts, replica_id)
    }

    /// Sets the component that reads engine events. Call it before the mesh is started. Only the first call has an effect.
    pub fn subscribe_with(&self, subscriptions: Arc<dyn Subscriptions>) {
        let _already = self.parts.subscriptions.set(subscriptions);
    }

    /// Returns the policy.
    #[must_use]
    pub const fn policy(&self) -> Policy {
        self.policy
    }

    /// Returns the current version of the index, for metrics.
    #[must_use]
    pub fn reading(&self) -> Reading {
        self.parts.index.load()
    }

    /// Returns the observations of the mesh node, over all its replica IDs.
    #[must_use]
    pub fn mesh_events(&self) -> MeshEventCounts {
        self.parts.mesh_events.snapshot()
    }

    /// Returns the counters.
    #[must_use]
    pub fn stats(&self) -> PluginStats {
        self.counters.snapshot()
    }

    /// Returns whether the view is stale: the mesh thread has been silent for more than [`VIEW_AGE_MAX`], or the replica is
    /// not complete. Requests are then routed on load.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        let is_joining = self.sink.get().is_some_and(|sink| sink.is_joining());
        is_joining || !self.parts.view.is_complete() || self.view_age() > VIEW_AGE_MAX
    }

    /// Returns the time since the last turn of the mesh thread; zero without a sink.
    fn view_age(&self) -> Duration {
        self.sink
            .get()
            .map_or(Duration::ZERO, |sink| sink.silent_for())
    }

    /// Records that the worker has the request, and publishes the placement. Only the first call of a ticket has an effect.
    ///
    /// Call it when the head of a stream arrives: engines send it before they compute, so that other gateways find a long
    /// prompt while it is computed. Do not call it if the worker rejected the request or the connection broke (hazard 11).
    pub fn accepted(&self, ticket: &mut Ticket, key: &RequestKey) {
        if ticket.accept() {
            self.place(ticket, key, Arc::clone(key.chain()));
        }
    }

    /// Records that the worker also has `key`, such as the name of a stored response.
    pub fn stored_there(&self, ticket: &Ticket, key: &RequestKey) {
        self.place(ticket, key, Arc::clone(key.chain()));
    }

    /// Records whether the worker failed the request: an error of the engine, or a broken connection. A worker that fails
    /// several requests in a row is ejected for some seconds. Returns the duration of a new ejection.
    #[must_use]
    pub fn record(&self, ticket: &Ticket, is_failure: bool) -> Option<Duration> {
        self.parts
            .workers
            .record(ticket.cell(), is_failure, self.parts.clock.now_us())
    }

    /// Records that another worker computes the prompt, so that it does not count as load of this one.
    pub fn relieved(&self, ticket: &mut Ticket) {
        ticket.relieve();
        self.load_changed();
    }

    /// Records that the worker has computed the prompt, so that its tokens leave the queue. Only the first call of a ticket
    /// has an effect.
    pub fn answering(&self, ticket: &mut Ticket) {
        if ticket.answer(self.parts.clock.now_us()) {
            self.load_changed();
        }
    }

    /// Records the end of a request. `output` is the text that follows the prompt in the next turn. The placement is
    /// extended by it, unless no part of the response arrived or the end is [`End::Failed`].
    pub fn ended(&self, ticket: Ticket, key: &RequestKey, output: &[u8], end: End) {
        self.ended_with(ticket, key, end, |key| key.extended(output));
    }

    /// Does the same with another way to extend the chain, such as [`RequestKey::extended_by`]. `extended` is called only
    /// if something is published.
    pub fn ended_with(
        &self,
        ticket: Ticket,
        key: &RequestKey,
        end: End,
        extended: impl FnOnce(&RequestKey) -> Arc<[BlockHash]>,
    ) {
        let claims = match end {
            End::Completed | End::Aborted => ticket.is_answering(),
            End::Failed => false,
        };
        if claims {
            self.place(&ticket, key, extended(key));
        }
        if end == End::Completed {
            let (us, excess) = ticket.stay(self.parts.clock.now_us());
            self.parts.workers.served(us, excess);
        }
        drop(ticket);
        self.load_changed();
    }

    fn load_changed(&self) {
        if let Some(sink) = self.sink.get() {
            sink.load_changed();
        }
    }

    fn place(&self, ticket: &Ticket, key: &RequestKey, chain: Arc<[BlockHash]>) {
        if chain.is_empty() {
            return;
        }
        let placed = self.submit(Local::Place {
            worker: ticket.worker().clone(),
            keyspace: Arc::clone(key.keyspace()),
            incarnation: ticket.incarnation().clone(),
            chain,
        });
        if placed {
            self.counters.placement();
        }
    }

    fn submit(&self, local: Local) -> bool {
        let taken = self.sink.get().is_some_and(|sink| sink.submit(local));
        if !taken {
            self.counters.dropped();
        }
        taken
    }

    /// Returns the number of earlier requests, and a random number for this one.
    fn next_turn(&self) -> (u64, u64) {
        let turn = self.turns.fetch_add(1, Ordering::Relaxed);
        (turn, mix(self.seed ^ mix(turn)))
    }
}
