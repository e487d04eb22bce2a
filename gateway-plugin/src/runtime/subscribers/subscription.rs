//! [`Subscription`]: the task for the events of one worker. It offers the feed to the mesh node, and
//! runs a subscriber while the node assigns the feed to this gateway.

use std::future::pending;
use std::sync::Arc;

use covey_crdt::change::FeedView;
use covey_crdt::id::{Incarnation, ReplicaId, WorkerId};
use covey_events::subscriber::{Input, Output, SubscriberConfig, SubscriberEvent, Why};
use covey_mesh::feed::{FeedHealth, FeedReport, Role};
use covey_mesh::input::Local;
use covey_mesh_net::Mesh;
use covey_router::Router;
use covey_router::fleet::FeedState;
use tokio::sync::Notify;
use tracing::{info, warn};

use super::board::FeedBoard;
use super::inbox::{Inbox, Target, Unread};
use super::outbox::Outbox;
use super::runner::{Runner, RunnerReport};
use crate::supervisor::supervise;

/// What all subscriptions share.
pub(in crate::runtime) struct Context {
    pub(super) router: Arc<Router>,
    pub(super) inbox: Arc<Inbox>,
    outbox: Outbox,
    board: Arc<FeedBoard>,
}

impl Context {
    pub(in crate::runtime) fn new(
        router: &Arc<Router>,
        mesh: &Mesh,
        inbox: Arc<Inbox>,
        board: &Arc<FeedBoard>,
    ) -> Self {
        Self {
            router: Arc::clone(router),
            inbox,
            outbox: Outbox::new(mesh.clone()),
            board: Arc::clone(board),
        }
    }
}

/// The state of the task for one worker.
pub(super) struct Subscription {
    context: Arc<Context>,
    worker: WorkerId,
    target: Option<Target>,
    replica_id: ReplicaId,
    /// The last values from the inbox; `None` if they have not changed since the task started.
    incarnation: Option<Incarnation>,
    feed: Option<Option<FeedView>>,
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

    /// Runs until the worker has no target. `wake` signals messages in the inbox.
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

        let withdrawal = Local::CanReadEvents {
            worker: self.worker.clone(),
            can: false,
        };
        self.context.outbox.submit(withdrawal).await;
        self.context.inbox.reset(&self.worker);
    }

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

    /// If the target or the node has changed, stops the subscriber and lets the node assign the feed
    /// again.
    async fn set_target(&mut self, target: Option<Target>, is_new_node: bool) {
        if is_new_node {
            (self.incarnation, self.feed) = (None, None);
        } else if target == self.target {
            return;
        }
        self.stop();
        let can_read = |can| Local::CanReadEvents {
            worker: self.worker.clone(),
            can,
        };
        // The node sends a role only if it changes, so the old one must end first.
        if self.target.is_some() {
            self.context.outbox.submit(can_read(false)).await;
        }
        if target.is_some() {
            self.context.outbox.submit(can_read(true)).await;
        }
        self.target = target;
    }

    async fn apply(&mut self, unread: Unread) {
        if unread.was_stopped && self.runner.is_some() {
            info!(worker = %self.worker, "another gateway reads this worker's events");
            self.stop();
        }
        if let Some(replica_id) = unread.replica_id {
            self.replica_id = replica_id;
            self.handle(Input::ReplicaId(replica_id));
        }
        // Before the feed, which belongs to the newest incarnation.
        if let Some(incarnation) = unread.incarnation {
            self.incarnation = Some(incarnation.clone());
            self.handle(Input::Incarnation(incarnation));
        }
        if let Some(feed) = unread.feed {
            self.feed = Some(feed.clone());
            self.handle(Input::Feed(feed));
        }
        if let Some(role) = unread.role.filter(|role| role.ingests()) {
            self.take_role(role);
        }
        if let Some(state) = unread.handed_off {
            self.handle(Input::HandedOff(state));
        }
        if unread.needs_generation {
            self.handle(Input::Restart);
        }
        // The ops that lead to a state are submitted before that state.
        self.flush().await;
        for to in unread.exports {
            let (worker, state) = (
                self.worker.clone(),
                self.runner.as_ref().and_then(Runner::export),
            );
            self.context
                .outbox
                .submit(Local::HandOff { to, worker, state })
                .await;
        }
    }

    fn take_role(&mut self, role: Role) {
        let Some(target) = &self.target else { return };
        self.context.board.set_role(&self.worker, role);
        if self.runner.is_some() {
            return self.handle(Input::Role(role));
        }
        let Target {
            model,
            source,
            rank,
        } = target.clone();
        info!(
            worker = %self.worker, %model, events = %source.events, role = role.name(),
            "reading this worker's events"
        );
        let config = SubscriberConfig {
            worker: self.worker.clone(),
            model,
            key: self.context.router.config().mesh.hash_key,
            replica_id: self.replica_id,
            rank: rank.map(u32::from),
            has_replay: source.replay.is_some(),
        };
        self.runner = Some(Runner::start(config, source));
        self.handle(Input::Role(role));
        self.pass_incarnation();
        let in_index = || self.context.router.link().feed(&self.worker);
        self.handle(Input::Feed(self.feed.clone().unwrap_or_else(in_index)));
    }

    /// Passes the worker's incarnation, if it has a record. The subscriber ignores repetitions.
    fn pass_incarnation(&mut self) {
        let in_index = || self.context.router.link().incarnation(&self.worker);
        let incarnation = self.incarnation.clone().unwrap_or_else(in_index);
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

    /// Executes the outputs of the subscriber. While this waits for the mesh thread, no event is read.
    async fn flush(&mut self) {
        while let Some(output) = self.runner.as_mut().and_then(Runner::poll_output) {
            if let Some(input) = self.execute(output) {
                self.context.outbox.submit(input).await;
            }
        }
        if let Some(report) = self.runner.as_mut().and_then(Runner::poll_report) {
            let input = self.record_report(report);
            self.context.outbox.submit(input).await;
            // The index lags behind the node. It can have lacked a record from before this task.
            self.pass_incarnation();
        }
    }

    /// Returns the input for the node, if the output needs one.
    fn execute(&self, output: Output) -> Option<Local> {
        let worker = &self.worker;
        match output {
            Output::Publish(op) => return Some(Local::FeedOp(Box::new(op))),
            Output::AskHandOff => {
                return Some(Local::RequestHandOff {
                    worker: worker.clone(),
                });
            }
            Output::Reset => {
                info!(%worker, "the engine restarted: its placements are removed");
                return Some(Local::Reset {
                    worker: worker.clone(),
                });
            }
            Output::Probe => self
                .context
                .router
                .worker(worker)?
                .want(covey_router::fleet::Probe::Metrics),
            Output::SubscriberEvent(event) => log(worker, event),
            Output::Ask { .. } | Output::Reconnect | Output::State(_) => {}
        }
        None
    }

    /// Shows a report to the router and to operators. Returns it as an input for the node.
    fn record_report(&self, report: RunnerReport) -> Local {
        let health = report.state.health;
        let state = if health == FeedHealth::Exact {
            FeedState::Complete
        } else {
            FeedState::Partial
        };
        self.record_state(state, report.block_tokens);
        let for_node = FeedReport {
            health,
            since_ms: report.state_ms,
            proven_ms: Some(report.proven_ms),
            lag_ms: report.lag_ms,
            position: report.key.as_ref().map_or(0, |key| key.position),
        };
        self.context.board.set_report(&self.worker, report);
        Local::FeedReport {
            worker: self.worker.clone(),
            report: for_node,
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
        SubscriberEvent::Generation { why, position } => log_generation(worker, why, position),
        SubscriberEvent::Gap { from, to } => {
            info!(%worker, from, to, "events are missing: requesting them again");
        }
        SubscriberEvent::HandedOff { position } => {
            info!(%worker, position, "received the state of the events from another gateway");
        }
        SubscriberEvent::HandOffRefused => {
            warn!(%worker, "the state that another gateway sent cannot be used");
        }
    }
}

fn log_generation(worker: &WorkerId, why: Why, position: u64) {
    let text = match why {
        Why::Restart => "the engine restarted: a new generation of its events starts",
        Why::Raised => {
            "an operator removed the worker's coverage: a new generation of its events starts"
        }
        Why::BlockSize => {
            "the engine has larger blocks than its first events: a new generation starts"
        }
        Why::Recovered => "all events of the engine are available again: a new generation starts",
        Why::Late | Why::Gap => {
            "events are not available, after a restart or a gap: a new generation starts"
        }
        Why::Outrun | Why::Stranded => {
            let text = "another generation of the events was replicated: starting a higher one";
            return warn!(%worker, position, why = why.name(), "{text}");
        }
    };
    info!(%worker, position, why = why.name(), "{text}");
}
