//! The task that manages the KV event subscription for one worker.
//!
//! A worker's events are replicated through the mesh as a *feed*, so only a few gateways need to subscribe. This task
//! tells the *node* (the protocol state machine on the mesh thread) that it can read the events, and runs a subscriber
//! for as long as the node assigns it a *role*. A new subscriber can take over a peer's state in a *hand-off*.
//!
//! A feed belongs to one *incarnation*, or lifetime, of the worker's cache. It starts over in a new *generation* when
//! its sequence of events cannot be continued.

use std::future::pending;
use std::sync::Arc;

use covey_crdt::change::FeedView;
use covey_crdt::id::{Incarnation, ReplicaId, WorkerId};
use covey_events::subscriber::{
    GenerationReason, Input, Output, SubscriberConfig, SubscriberEvent,
};
use covey_mesh::input::Local;
use covey_mesh::subscriber::{FeedHealth, FeedReport, Role};
use covey_mesh_net::Mesh;
use covey_router::Router;
use covey_router::prediction::FeedState;
use covey_router::probes::Probe;
use covey_router::workers::Worker;
use tokio::sync::Notify;
use tracing::{info, warn};

use super::board::{FeedBoard, SubscriberView};
use super::connection::Source;
use super::feed::OpenFeeds;
use super::inbox::{Inbox, Target, Unread};
use super::outbox::Outbox;
use super::runner::{Runner, RunnerReport};
use crate::supervisor::supervise;

/// Resources shared by all subscriptions.
pub(crate) struct Context {
    pub(super) router: Arc<Router>,
    pub(crate) inbox: Arc<Inbox>,
    pub(crate) feeds: Arc<OpenFeeds>,
    outbox: Outbox,
    board: FeedBoard,
}

impl Context {
    pub(crate) fn new(router: &Arc<Router>, mesh: &Mesh, inbox: Arc<Inbox>) -> Self {
        Self {
            router: Arc::clone(router),
            inbox,
            outbox: Outbox::new(mesh.clone()),
            board: FeedBoard::default(),
            feeds: Arc::default(),
        }
    }

    /// Returns where a worker's events come from, if it has any.
    pub(super) fn source(&self, worker: &Worker) -> Option<Source> {
        match self.feeds.stream(worker.id()) {
            Some(stream) => Some(Source::Host(stream)),
            None if worker.spec().is_hosted => None,
            None => worker.description().events.clone().map(Source::Engine),
        }
    }

    /// Returns the status of every worker that has KV events.
    pub(crate) fn views(&self) -> Vec<SubscriberView> {
        let fleet = self.router.fleet_snapshot();
        fleet
            .workers()
            .filter(|worker| self.source(worker).is_some())
            .map(|worker| {
                self.board
                    .view(worker.id(), self.router.link().feed(worker.id()))
            })
            .collect()
    }
}

/// The state of the task for one worker.
pub(super) struct Subscription {
    context: Arc<Context>,
    worker: WorkerId,
    /// The model and endpoint to subscribe to, or `None` if the task should exit.
    target: Option<Target>,
    replica_id: ReplicaId,
    /// The latest incarnation and feed from the inbox. While these are `None`, the router's index is consulted instead.
    incarnation: Option<Incarnation>,
    feed: Option<Option<FeedView>>,
    /// The subscriber, while this gateway has a role.
    runner: Option<Runner>,
}

impl Subscription {
    const fn new(context: Arc<Context>, worker: WorkerId) -> Self {
        Self {
            context,
            worker,
            target: None,
            replica_id: ReplicaId(0),
            incarnation: None,
            feed: None,
            runner: None,
        }
    }

    /// Runs the task until the worker has no target, restarting it after a panic. `wake` signals new inbox messages.
    pub(super) async fn run_supervised(context: Arc<Context>, worker: WorkerId, wake: Arc<Notify>) {
        let mut has_started = false;
        let start = || {
            let is_restart = std::mem::replace(&mut has_started, true);
            let subscription = Self::new(Arc::clone(&context), worker.clone());
            let wake = Arc::clone(&wake);
            async move {
                if is_restart {
                    subscription.release_feed().await;
                }
                subscription.run(wake).await;
            }
        };
        supervise("KV event subscription", start).await;
    }

    /// Gives up the role of a subscription that panicked. The node sends a role only if it changes, so the new
    /// subscription would otherwise never get one.
    async fn release_feed(&self) {
        self.context.board.remove(&self.worker);
        self.record_state(FeedState::None, None);

        self.set_can_read(false).await;
        self.context.inbox.reset(&self.worker);
    }

    /// Handles inbox messages and drives the subscriber until the worker has no target.
    async fn run(mut self, wake: Arc<Notify>) {
        loop {
            let step = async {
                match &mut self.runner {
                    Some(runner) => runner.step().await,
                    None => pending().await,
                }
            };
            tokio::select! {
                biased;
                () = wake.notified() => {
                    let (target, unread) = self.context.inbox.take(&self.worker);
                    self.set_target(target, unread.is_new_node).await;
                    self.apply(unread).await;
                    if self.target.is_none() && self.context.inbox.close(&self.worker) {
                        return;
                    }
                }
                () = step => {}
            }

            self.flush().await;
        }
    }

    /// If the target changed or the node restarted, stops the subscriber and asks the node for a new role.
    async fn set_target(&mut self, target: Option<Target>, is_new_node: bool) {
        if is_new_node {
            self.incarnation = None;
            self.feed = None;
        } else if target == self.target {
            return;
        }
        self.stop();

        // The node only announces a role when it changes, so withdraw before volunteering again.
        if self.target.is_some() {
            self.set_can_read(false).await;
        }
        if target.is_some() {
            self.set_can_read(true).await;
        }
        self.target = target;
    }

    /// Tells the node whether this gateway is able to subscribe to the worker's events.
    async fn set_can_read(&self, can_read: bool) {
        let worker = self.worker.clone();
        self.context
            .outbox
            .submit(Local::CanReadEvents { worker, can_read })
            .await;
    }

    /// Applies the node's messages to the subscriber, and then serves any hand-off requests from peers.
    async fn apply(&mut self, unread: Unread) {
        if unread.was_stopped && self.runner.is_some() {
            info!(worker = %self.worker, "another gateway reads this worker's events");
            self.stop();
        }

        if let Some(replica_id) = unread.replica_id {
            self.replica_id = replica_id;
            self.handle(Input::ReplicaId(replica_id));
        }
        // The incarnation must come first, because the feed refers to it.
        if let Some(incarnation) = unread.incarnation {
            self.incarnation = Some(incarnation.clone());
            self.handle(Input::Incarnation(incarnation));
        }
        if let Some(feed) = unread.feed {
            self.feed = Some(feed.clone());
            self.handle(Input::Feed(feed));
        }

        if let Some(role) = unread.role.filter(|role| role.is_subscribed()) {
            self.take_role(role);
        }
        if let Some(state) = unread.handed_off {
            self.handle(Input::HandedOff(state));
        }
        if unread.needs_generation {
            self.handle(Input::StartGeneration);
        }

        // Publish pending updates first, so that an exported state is never ahead of the feed.
        self.flush().await;
        for to in unread.exports {
            let worker = self.worker.clone();
            let state = self.runner.as_ref().and_then(Runner::export);
            self.context
                .outbox
                .submit(Local::HandOff { to, worker, state })
                .await;
        }
    }

    /// Passes a new role to the subscriber, starting one if necessary.
    fn take_role(&mut self, role: Role) {
        let Some(target) = &self.target else { return };
        self.context.board.set_role(&self.worker, role);
        if self.runner.is_some() {
            self.handle(Input::Role(role));
            return;
        }

        let Target {
            model,
            source,
            rank,
        } = target.clone();
        info!(
            worker = %self.worker, %model, events = %source, role = role.name(),
            "reading this worker's events"
        );
        let config = SubscriberConfig {
            worker: self.worker.clone(),
            model,
            key: self.context.router.config().mesh.hash_key,
            replica_id: self.replica_id,
            rank: rank.map(u32::from),
            has_replay: source.has_replay(),
        };
        self.runner = Some(Runner::start(config, source));

        // Bring the new subscriber up to date with what the mesh already knows.
        self.handle(Input::Role(role));
        self.pass_incarnation();
        let feed = match &self.feed {
            Some(feed) => feed.clone(),
            None => self.context.router.link().feed(&self.worker),
        };
        self.handle(Input::Feed(feed));
    }

    /// Tells the subscriber the worker's incarnation, if it is known. Repeating this is harmless.
    fn pass_incarnation(&mut self) {
        let incarnation = match &self.incarnation {
            Some(incarnation) => incarnation.clone(),
            None => self.context.router.link().incarnation(&self.worker),
        };
        if incarnation != Incarnation::unknown() {
            self.handle(Input::Incarnation(incarnation));
        }
    }

    fn handle(&mut self, input: Input) {
        if let Some(runner) = &mut self.runner {
            runner.handle(input);
        }
    }

    fn stop(&mut self) {
        self.context.board.remove(&self.worker);
        if self.runner.take().is_some() {
            self.record_state(FeedState::None, None);
        }
    }

    /// Sends the subscriber's outputs and any due report to the node. No events are read while this waits, which
    /// provides backpressure.
    async fn flush(&mut self) {
        while let Some(output) = self.runner.as_mut().and_then(Runner::poll_output) {
            if let Some(input) = self.execute(output) {
                self.context.outbox.submit(input).await;
            }
        }

        if let Some(report) = self.runner.as_mut().and_then(Runner::poll_report) {
            let input = self.record_report(report);
            self.context.outbox.submit(input).await;
            // The index lags behind the node, so it may not have known the incarnation when the subscriber started.
            self.pass_incarnation();
        }
    }

    /// Handles one subscriber output, and returns the message for the node if it needs one.
    fn execute(&self, output: Output) -> Option<Local> {
        let worker = &self.worker;
        match output {
            Output::Publish(op) => return Some(Local::FeedOp(Box::new(op))),
            Output::RequestHandOff => {
                return Some(Local::RequestHandOff {
                    worker: worker.clone(),
                });
            }
            Output::Reset => {
                info!(%worker, "the engine restarted: discarding its placements");
                return Some(Local::Reset {
                    worker: worker.clone(),
                });
            }
            Output::Probe => self
                .context
                .router
                .worker(worker)?
                .request_probe(Probe::Metrics),
            Output::SubscriberEvent(event) => log(worker, event),
            Output::RequestReplay { .. } | Output::Reconnect | Output::State(_) => {}
        }
        None
    }

    /// Publishes a subscriber's report to the router and the status page, and converts it to a message for the node.
    fn record_report(&self, report: RunnerReport) -> Local {
        let health = report.state.health;
        let state = if health == FeedHealth::Exact {
            FeedState::Complete
        } else {
            FeedState::Partial
        };
        self.record_state(state, report.block_tokens);

        let feed_report = FeedReport {
            health,
            since_ms: report.state_ms,
            silence_ms: Some(report.silence_ms),
            lag_ms: report.lag_ms,
            position: report.key.as_ref().map_or(0, |key| key.position),
        };
        self.context.board.set_report(&self.worker, report);
        Local::FeedReport {
            worker: self.worker.clone(),
            report: feed_report,
        }
    }

    fn record_state(&self, state: FeedState, block_tokens: Option<u32>) {
        let router = &self.context.router;
        if let Some(worker) = router.worker(&self.worker) {
            router
                .probes()
                .record_subscriber(&worker, state, block_tokens);
        }
    }
}

fn log(worker: &WorkerId, event: SubscriberEvent) {
    match event {
        SubscriberEvent::Generation { reason, position } => {
            log_generation(worker, reason, position)
        }
        SubscriberEvent::Gap { from, to } => {
            info!(%worker, from, to, "events are missing: requesting them again");
        }
        SubscriberEvent::HandedOff { position } => {
            info!(%worker, position, "took over the KV event state from another gateway");
        }
        SubscriberEvent::HandOffRefused => {
            warn!(%worker, "the state that another gateway sent cannot be used");
        }
    }
}

/// Logs why the feed started over. A conflict with another gateway's generation is logged as a warning.
fn log_generation(worker: &WorkerId, reason: GenerationReason, position: u64) {
    let text = match reason {
        GenerationReason::Restart => "the engine restarted: starting a new feed generation",
        GenerationReason::Raised => {
            "an operator removed the worker's coverage: starting a new feed generation"
        }
        GenerationReason::BlockSize => {
            "the block size is larger than the first events suggested: starting a new generation"
        }
        GenerationReason::Recovered => {
            "the full event history is available again: starting a new generation"
        }
        GenerationReason::Late | GenerationReason::Gap => {
            "events are missing after a restart or a gap: starting a new generation"
        }
        GenerationReason::Outrun | GenerationReason::Stranded => {
            let text = "a competing feed generation was replicated: starting a higher generation";
            return warn!(%worker, position, why = reason.name(), "{text}");
        }
    };
    info!(%worker, position, why = reason.name(), "{text}");
}
