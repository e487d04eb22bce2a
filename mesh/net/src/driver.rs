//! The loop of the mesh thread: it opens the network, waits for events, and starts a new replica ID if the node
//! requests one.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_mesh::host::Host;
use covey_mesh::input::{Input, Local, MonoTime};
use covey_mesh::mesh_event::MeshEvent;
use covey_mesh::node::Node;
use covey_mesh::output::Output;
use tokio::sync::mpsc;
use tracing::{error, info, warn};

use crate::config::MeshConfig;
use crate::context::Event;
use crate::event_log::EventLog;
use crate::links::Links;
use crate::membership::MemberChange;
use crate::network::{Base, Network};
use crate::platform::{new_replica_id, random_seed};
use crate::sampling::LoadSampler;
use crate::saver::{Saver, restore};
use crate::shared::{Condition, RunState, Shared, Stop};
use crate::transport::CloseCode;

const TICK_MS: u64 = 250;
/// Longest time without a turn while the node is idle. Routers stop using an index that has had none for a second.
const IDLE_TURN_MS: u64 = 500;
/// Limits of one turn, so that timers and the heartbeat are not delayed.
const COMMANDS_PER_TURN: usize = 512;
const EVENTS_PER_TURN: usize = 128;
/// Smallest interval between two turns that are caused by commands. A busy gateway submits thousands of them per second
/// and must not wake this thread for each one.
const COMMANDS_MS: u64 = 2;

/// Smallest interval between two openings of the network.
const REOPEN_MS: u64 = 1_000;
/// Longest time for sending queued frames at a graceful shutdown.
const FLUSH_MS: u64 = 1_000;
/// Number of threads in a row that merge the same file. If all of them fail, the file may be the cause.
const RESTORES_MAX: u64 = 3;
const FLUSH_POLL: Duration = Duration::from_millis(2);
const CLOSE_WAIT: Duration = Duration::from_millis(200);

/// Reason for the end of a replica ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// A stop was requested.
    Stopped,
    /// This thread had stalled and was replaced by another one.
    Replaced,
    /// The gateway continues with a new replica ID, and keeps its replica and its host.
    NewReplicaId {
        /// The start time of the new replica ID is later than this.
        after_ms: u64,
    },
}

/// Resources of a mesh thread.
pub(crate) struct Setup {
    pub(crate) config: Arc<MeshConfig>,
    pub(crate) base: Option<Arc<Base>>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) state: Arc<RunState>,
}

/// Runs the mesh on the calling thread until it is stopped or replaced. Each replica ID has its own runtime, which ends
/// all tasks and sockets of the replica ID. The error is for the log.
pub(crate) fn run(setup: &Setup) -> Result<(), String> {
    let mut driver = Driver::new(setup);
    driver.restore();
    loop {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        let end = runtime.block_on(driver.run_with_replica_id());
        // A name resolution that hangs must not block the thread.
        runtime.shutdown_timeout(Duration::from_millis(50));
        match end {
            End::Stopped => {
                driver.save_at_shutdown();
                return Ok(());
            }
            End::Replaced => return Ok(()),
            End::NewReplicaId { .. } => {}
        }
    }
}

/// The node with its host and network.
pub(crate) struct Driver<'a> {
    setup: &'a Setup,
    node: Node,
    host: Box<dyn Host>,
    event_log: EventLog,
    network: Option<(Network, Links)>,
    sampler: LoadSampler,
    saver: Option<Saver>,
    tick_at: MonoTime,
    /// Commands wait until this time.
    commands_at: MonoTime,
    /// Time of the next call of [`Host::publish`] without an event.
    publish_at: Option<MonoTime>,
    /// The network is not opened before this time.
    open_at: MonoTime,
    end: Option<End>,
}

/// Reason for a turn.
enum Wake {
    Event(Event),
    Member(MemberChange),
    Other,
}

impl<'a> Driver<'a> {
    /// Creates the host and a node with an empty replica.
    pub(crate) fn new(setup: &'a Setup) -> Self {
        let (platform, replica_id) = (&*setup.shared.platform, setup.state.replica_id());
        let now = platform.mono();
        let host = (setup.config.make_host)(replica_id);
        let node = Node::new(
            setup.config.node.clone(),
            replica_id,
            random_seed(platform),
            now,
            platform.wall(),
        );
        Self {
            setup,
            node,
            host,
            event_log: EventLog::default(),
            network: None,
            sampler: LoadSampler::new(now),
            saver: None,
            tick_at: now,
            commands_at: now,
            publish_at: None,
            open_at: now,
            end: None,
        }
    }

    /// Merges the saved replica before the network is opened, and starts to save.
    fn restore(&mut self) {
        let Setup {
            config,
            shared,
            state,
            ..
        } = self.setup;
        let Some(config) = &config.state else { return };
        let saver = self
            .saver
            .insert(Saver::new(config.clone(), Arc::clone(shared)));
        if shared.restores.fetch_add(1, Ordering::AcqRel) < RESTORES_MAX {
            let mut others = Vec::new();
            restore(config, shared, &mut self.node, |node| {
                while let Some(output) = node.poll_output().filter(|_| !state.is_replaced()) {
                    if let Output::Changed(change) = &output {
                        saver.record_change(change);
                        self.host.on(output);
                    } else {
                        others.push(output);
                    }
                }
                // Otherwise, the changes of the whole replica would wait for the second copy of the index.
                if !state.is_replaced() {
                    self.host.publish();
                }
                state.beat(shared.platform.mono());
                !state.is_replaced() && shared.stop() != Stop::Now
            });
            others.into_iter().for_each(|output| self.carry_out(output));
            self.carry_out_outputs();
        }
    }

    fn save_at_shutdown(&mut self) {
        let Setup { shared, state, .. } = self.setup;
        let is_graceful = || {
            state.beat(shared.platform.mono());
            shared.stop() == Stop::Graceful && !state.is_replaced()
        };
        if let Some(saver) = self.saver.as_mut().filter(|_| is_graceful()) {
            saver.finish(&self.node, is_graceful);
        }
    }

    /// Runs one replica ID. After [`End::NewReplicaId`], the new replica ID has begun and this method must be called
    /// again.
    pub(crate) async fn run_with_replica_id(&mut self) -> End {
        info!(name = %self.setup.config.node.name, replica_id = %self.node.replica_id(), "the replica starts");
        loop {
            self.open_network();
            let wake = self.wait().await;
            self.turn(wake);
            if self.is_replaced() {
                self.network = None;
                return End::Replaced;
            }
            self.setup.state.beat(self.now());
            if let Some(end) = self.end.take() {
                self.close_network(end).await;
                if let End::NewReplicaId { after_ms } = end {
                    self.adopt_replica_id(after_ms);
                }
                return end;
            }
            // The tasks of the connections run on the same thread.
            tokio::task::yield_now().await;
        }
    }

    fn now(&self) -> MonoTime {
        self.setup.shared.platform.mono()
    }

    /// Returns whether another thread has replaced this one. Shared queues and the host must not be used then.
    fn is_replaced(&self) -> bool {
        self.setup.state.is_replaced()
    }

    fn open_network(&mut self) {
        let now = self.now();
        let Some(base) = self
            .setup
            .base
            .as_ref()
            .filter(|_| self.network.is_none() && now >= self.open_at)
        else {
            return;
        };
        self.open_at = now.plus_ms(REOPEN_MS);
        match Network::start(
            base,
            &self.setup.shared,
            &self.setup.config.node,
            self.node.replica_id(),
        ) {
            Ok(network) => {
                let links = Links::new(Arc::clone(&network.context));
                self.network = Some((network, links));
            }
            Err(error) => {
                self.setup.shared.counters.restarts_failed.add(1);
                error!(error, "cannot open the network; retrying");
            }
        }
    }

    async fn wait(&mut self) -> Wake {
        let (shared, commands_at) = (&self.setup.shared, self.commands_at);
        let wake_at = shared.platform.instant(self.wake_at());
        let commands = async {
            if shared.platform.mono() < commands_at {
                tokio::time::sleep_until(shared.platform.instant(commands_at)).await;
            }
            shared.wake.notified().await;
        };
        let (events, members) = match &mut self.network {
            Some((network, _)) => (Some(&mut network.events), Some(&mut network.members)),
            None => (None, None),
        };
        // A fixed order cannot starve a source, because each turn also handles commands, events and timers. Simulations
        // need it for reproducible runs.
        tokio::select! {
            biased;
            member = next(members) => Wake::Member(member),
            event = next(events) => Wake::Event(event),
            () = commands => Wake::Other,
            () = tokio::time::sleep_until(wake_at) => Wake::Other,
        }
    }

    fn wake_at(&self) -> MonoTime {
        let shared = &self.setup.shared;
        if !shared.commands.is_empty() || !shared.queries.is_empty() {
            return self.commands_at;
        }
        let sample_at = self.sampler.next(&shared.load_signal);
        let decide_at = self
            .network
            .as_ref()
            .and_then(|(_, links)| links.next_decision());
        let timers = [
            self.node.next_deadline(),
            self.publish_at,
            self.saver.as_ref().map(Saver::next_at),
            decide_at,
            Some(sample_at),
        ];
        // The watchdog must not take an idle thread for a stalled one.
        let turn_ms = (self.setup.config.stall_after / 4)
            .as_millis()
            .clamp(1, IDLE_TURN_MS.into());
        // The tick of an idle node waits for a turn that takes place anyway.
        let tick_at = (!self.node.is_idle()).then_some(self.tick_at);
        timers
            .into_iter()
            .flatten()
            .chain(tick_at)
            .fold(self.now().plus_ms(turn_ms as u64), MonoTime::min)
    }

    /// Closes the network. At a graceful shutdown, queued frames are sent first.
    async fn close_network(&mut self, end: End) {
        let Some((network, links)) = self.network.take() else {
            return;
        };
        let is_graceful = || self.setup.shared.stop() == Stop::Graceful;
        if end == End::Stopped {
            links.close_queues();
            let until = self.now().plus_ms(FLUSH_MS);
            while is_graceful() && !links.are_drained() && self.now() < until {
                tokio::time::sleep(FLUSH_POLL).await;
                self.setup.state.beat(self.now());
            }
            if is_graceful() && !links.are_drained() {
                warn!("some peers have not received all frames before the shutdown");
            }
        }
        let code = if end == End::Stopped {
            CloseCode::Leaving
        } else {
            CloseCode::Restarting
        };
        network.close(code, CLOSE_WAIT).await;
        self.setup.state.links.store(Arc::default());
    }

    /// Continues with a new replica ID. Replica and host are kept.
    fn adopt_replica_id(&mut self, after_ms: u64) {
        let platform = &*self.setup.shared.platform;
        let replica_id = new_replica_id(platform, after_ms);
        self.node
            .adopt_replica_id(replica_id, platform.mono(), platform.wall());
        self.host.replica_id_changed(replica_id);
        self.carry_out_outputs();
        for local in self.sampler.last() {
            self.handle(Input::Local(local));
        }
        self.publish_condition();
    }
}

/// One turn of the mesh thread: it passes waiting events to the node, carries out the node's outputs and publishes the
/// result. It makes no protocol decisions.
impl Driver<'_> {
    /// Handles all waiting events up to the limits of a turn, then publishes the result.
    fn turn(&mut self, wake: Wake) {
        match wake {
            Wake::Event(event) => self.on_links(|links| links.on_event(event)),
            Wake::Member(change) => self.on_links(|links| links.on_member(change)),
            Wake::Other => {}
        }
        for _ in 0..COMMANDS_PER_TURN {
            // Remaining commands are left to the next replica ID or thread.
            if self.end.is_some() || self.is_replaced() {
                break;
            }
            let Some(local) = self.setup.shared.commands.pop() else {
                break;
            };
            self.handle(Input::Local(local));
        }
        self.commands_at = self.now().plus_ms(COMMANDS_MS);
        for _ in 0..EVENTS_PER_TURN {
            let Some((network, _)) = &mut self.network else {
                break;
            };
            let Ok(event) = network.events.try_recv() else {
                break;
            };
            self.on_links(|links| links.on_event(event));
        }
        if self.node.next_deadline().is_some_and(|at| at <= self.now()) {
            self.handle(Input::Elapsed);
        }
        self.sample_load();
        self.tick();
        self.check_stop();
        self.publish();
        let may_save = self.end.is_none() && !self.is_replaced();
        if let Some(saver) = self.saver.as_mut().filter(|_| may_save) {
            saver.poll(&self.node);
        }
    }

    /// Applies a change to the links and handles the resulting inputs.
    fn on_links(&mut self, change: impl FnOnce(&mut Links)) {
        if let Some((_, links)) = &mut self.network {
            change(links);
        }
        self.handle_link_inputs();
    }

    fn handle_link_inputs(&mut self) {
        while let Some(input) = self
            .network
            .as_mut()
            .and_then(|(_, links)| links.poll_input())
        {
            self.handle_one(input);
        }
    }

    /// Passes an input to the node, then the inputs that result from its outputs.
    fn handle(&mut self, input: Input) {
        self.handle_one(input);
        self.handle_link_inputs();
    }

    fn handle_one(&mut self, input: Input) {
        if self.end.is_some() || self.is_replaced() {
            return;
        }
        let platform = &self.setup.shared.platform;
        self.node.handle(platform.mono(), platform.wall(), input);
        self.carry_out_outputs();
    }

    fn carry_out_outputs(&mut self) {
        while let Some(output) = self.node.poll_output() {
            if !self.is_replaced() {
                self.carry_out(output);
            }
        }
    }

    fn carry_out(&mut self, output: Output) {
        match output {
            Output::Send { to, class, bytes } => {
                if let Some((_, links)) = &mut self.network {
                    links.send(to, class, bytes);
                }
            }
            Output::Close { peer } => {
                if let Some((_, links)) = &mut self.network {
                    links.close(peer);
                }
            }
            Output::Changed(ref change) => {
                if let Some(saver) = &mut self.saver {
                    saver.record_change(change);
                }
                self.host.on(output);
            }
            Output::MeshEvent(ref event) => {
                self.observe(event);
                self.host.on(output);
            }
            Output::Load { .. }
            | Output::Pending { .. }
            | Output::Register { .. }
            | Output::Feed(_) => self.host.on(output),
            Output::NewReplicaId { why, after_ms } => {
                self.setup.shared.counters.new_replica_ids.add(1);
                info!(replica_id = %self.node.replica_id(), why = why.name(), "the gateway takes a new replica ID");
                self.end = Some(End::NewReplicaId { after_ms });
            }
        }
    }

    fn observe(&mut self, event: &MeshEvent) {
        let shared = &self.setup.shared;
        self.event_log.write(event, || shared.platform.mono());
        if let MeshEvent::Applied { delay_ms } = event {
            shared.counters.propagation_ms.record(*delay_ms);
        }
        if let MeshEvent::OtherCluster { peer, theirs, .. } | MeshEvent::RefusedBy { peer, theirs } =
            event
            && let Some((_, links)) = &self.network
        {
            links.on_other_cluster(*peer, theirs);
        }
    }

    fn sample_load(&mut self) {
        if self.is_replaced() {
            return;
        }
        let (now, signal) = (self.now(), &self.setup.shared.load_signal);
        for local in self.sampler.sample(now, signal, &*self.host) {
            self.handle(Input::Local(local));
        }
    }

    /// Runs periodic work of links and network.
    fn tick(&mut self) {
        let now = self.now();
        self.on_links(|links| links.decide(now));
        let has_new_secrets = |(network, _): &(Network, _)| network.has_new_secrets();
        if now < self.tick_at && !self.network.as_ref().is_some_and(has_new_secrets) {
            return;
        }
        self.tick_at = now.plus_ms(TICK_MS);
        let Some((network, links)) = &mut self.network else {
            return;
        };
        self.setup.state.links.store(Arc::new(links.tick(now)));
        if let Err(error) = network.tick(now, self.setup.shared.platform.wall()) {
            self.setup.shared.counters.restarts_failed.add(1);
            error!(
                error,
                "the network failed; continuing with a new replica ID"
            );
            self.end = Some(End::NewReplicaId {
                after_ms: self.node.replica_id().started_ms(),
            });
        }
        self.handle_link_inputs();
    }

    fn check_stop(&mut self) {
        let stop = self.setup.shared.stop();
        if stop == Stop::Graceful {
            self.handle(Input::Local(Local::Leave));
        }
        if stop != Stop::No {
            self.end = Some(End::Stopped);
        }
    }

    /// Publishes the changes of this turn, and builds the values that readers have requested.
    fn publish(&mut self) {
        if self.is_replaced() {
            return;
        }
        let wait = self.host.publish();
        let now = self.now();
        self.publish_at =
            wait.map(|wait| now.plus_ms(u64::try_from(wait.as_millis()).unwrap_or(TICK_MS)));
        self.publish_condition();
        let (published, is_idle) = (&self.setup.shared.is_idle, self.node.is_idle());
        if *published.borrow() != is_idle && !self.is_replaced() {
            published.send_replace(is_idle);
        }
        let state = &self.setup.state;
        state.status.serve(now, || self.node.status(now));
        state.view.serve(now, || self.node.view(now));
        // The host may have stalled until the thread was replaced.
        if !self.is_replaced() {
            self.setup.shared.queries.answer_one(&mut self.node);
        }
    }

    fn publish_condition(&self) {
        let condition = Condition {
            replica_id: self.node.replica_id(),
            phase: self.node.phase(),
            clock: self.node.clock(),
        };
        let published = &self.setup.state.condition;
        if **published.load() != condition {
            published.store(Arc::new(condition));
        }
    }
}

/// Returns the next item of a source, or waits forever if there is no source.
async fn next<T>(source: Option<&mut mpsc::Receiver<T>>) -> T {
    match source {
        Some(source) => source
            .recv()
            .await
            .expect("the replica ID ends before its channels"),
        None => pending().await,
    }
}
