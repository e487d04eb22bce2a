//! The mesh thread's event loop, which connects the protocol state machine (the *node*) to the outside world.
//!
//! One iteration of the loop is called a *turn*. A turn feeds the node with network events, timeouts and *commands*
//! (local inputs from request threads). The node's outputs go to the *links*, which are the connections to peers, or to
//! the *host*, which is the application code that maintains the routing index. The driver makes no protocol decisions.
//!
//! Each turn ends with a heartbeat. If the heartbeats stop, the watchdog starts a new thread and marks this one as
//! *replaced*. A replaced thread can resume at any point, so it checks this flag before it touches shared state.
//!
//! A gateway writes under a random *replica ID*. The ID is part of its certificate, so the network is reopened whenever
//! the node asks for a new one.
//!
//! Start at [`Driver::turn`]. The [`watchdog`] runs this loop on its thread, and [`event_log`] logs the node's events.

mod event_log;
pub(crate) mod watchdog;

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use covey_crdt::timestamp::WallMs;
use covey_mesh::host::Host;
use covey_mesh::input::{Input, Local, MonoTime};
use covey_mesh::mesh_event::MeshEvent;
use covey_mesh::node::{Directory, Node};
use covey_mesh::output::Output;
use tokio::sync::mpsc;
use tracing::{error, info, warn};

use crate::config::MeshConfig;
use crate::discovery::membership::MemberChange;
use crate::driver::event_log::EventLog;
use crate::links::context::Event;
use crate::links::link_table::LinkTable;
use crate::links::network::{NetResources, Network};
use crate::persistence::restore::{restore, skip};
use crate::persistence::saver::Saver;
use crate::platform::{new_replica_id, random_seed};
use crate::shared::load_sampler::LoadSampler;
use crate::shared::{BasicStatus, Shared, Stop, ThreadState};
use crate::transport::close_code::CloseCode;

/// Interval between rounds of link and certificate maintenance.
const TICK_INTERVAL: Duration = Duration::from_millis(250);
/// The longest time between turns while the node is idle. Routers ignore the index after a second without a turn.
const IDLE_TURN_INTERVAL: Duration = Duration::from_millis(500);
/// Work limits per turn, which keep timers and the heartbeat on schedule.
const COMMANDS_PER_TURN: usize = 512;
const EVENTS_PER_TURN: usize = 128;
/// Commands are batched for this long. A busy gateway submits thousands per second, and waking the thread for each one
/// would be too expensive.
const COMMAND_BATCH_WINDOW: Duration = Duration::from_millis(2);

/// The minimum interval between attempts to open the network.
const REOPEN_INTERVAL: Duration = Duration::from_secs(1);
/// How long a graceful shutdown waits for queued frames to be delivered.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// How many successive threads may load the same state file. If they all fail, the file may be the cause.
const RESTORES_MAX: u64 = 3;
const FLUSH_POLL: Duration = Duration::from_millis(2);
/// How long to wait for peers to be told that their connections are closing.
const CLOSE_WAIT: Duration = Duration::from_millis(200);
/// Bounds the runtime's shutdown, so that a hanging DNS lookup cannot block the thread.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(50);

/// Why the event loop exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// A stop was requested.
    Stopped,
    /// This thread stalled, and the watchdog replaced it.
    Replaced,
    /// The gateway continues with a new replica ID, and keeps its replica and its host.
    NewReplicaId {
        /// The new replica ID must have a start time later than this Unix time.
        after: WallMs,
    },
}

/// Everything that a mesh thread needs to run.
pub(crate) struct Setup {
    pub(crate) config: Arc<MeshConfig>,
    /// `None` if the gateway runs without a network.
    pub(crate) resources: Option<Arc<NetResources>>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) state: Arc<ThreadState>,
}

/// Runs the mesh on the calling thread until it is stopped or replaced. Fails only if a runtime cannot be created.
///
/// Each replica ID gets a fresh tokio runtime, so no task or socket outlives the ID that it was created for.
pub(crate) fn run(setup: &Setup) -> Result<(), String> {
    let mut driver = Driver::new(setup);
    driver.restore();

    loop {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| error.to_string())?;
        let end = runtime.block_on(driver.run_with_replica_id());
        runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);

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

/// Owns the node, its host and its network.
pub(crate) struct Driver<'a> {
    setup: &'a Setup,
    node: Node,
    host: Box<dyn Host>,
    event_log: EventLog,
    network: Option<(Network, LinkTable)>,
    sampler: LoadSampler,
    saver: Option<Saver>,
    tick_at: MonoTime,
    /// Commands do not wake the loop before this time.
    commands_at: MonoTime,
    /// When the host asked for another call to [`Host::publish`].
    publish_at: Option<MonoTime>,
    /// The network is not opened before this time.
    open_at: MonoTime,
    /// Set when the loop must exit after the current turn.
    end: Option<End>,
}

/// What woke the loop.
enum Wake {
    Event(Event),
    Member(MemberChange),
    /// A timer, a command or another request from a local thread.
    Other,
}

impl<'a> Driver<'a> {
    /// Creates the host and a node with an empty replica.
    pub(crate) fn new(setup: &'a Setup) -> Self {
        let platform = &*setup.shared.platform;
        let replica_id = setup.state.replica_id();
        let now = platform.mono();
        let host = (setup.config.make_host)(replica_id);
        let mut node = Node::new(
            setup.config.node.clone(),
            replica_id,
            random_seed(platform),
            now,
            platform.wall(),
        );
        node.set_directory(Directory::clone(&setup.shared.directory.load()));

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

    /// Loads the state files and enables periodic saving, if a state directory is configured. This runs before the
    /// network is opened.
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
        if shared.restores.fetch_add(1, Ordering::AcqRel) >= RESTORES_MAX {
            let reason = "each mesh thread that loaded it has failed";
            return skip(&config.dir, shared, reason);
        }

        // The callback runs between sections of the file. It passes state changes straight to the host, and defers
        // other outputs, because applying those needs the whole driver.
        let mut deferred = Vec::new();
        saver.loaded = restore(&config.dir, shared, &mut self.node, |node| {
            while let Some(output) = node.poll_output()
                && !state.is_replaced()
            {
                if let Output::Changed(change) = &output {
                    saver.record_change(change);
                    self.host.on(output);
                } else {
                    deferred.push(output);
                }
            }

            // The host's index buffers changes until they are published, so publish often to keep that buffer small.
            if !state.is_replaced() {
                self.host.publish();
            }
            state.heartbeat(shared.platform.mono());
            !state.is_replaced() && shared.stop() != Stop::Now
        });

        for output in deferred {
            self.apply_output(output);
        }

        // A gateway without seeds has joined already. It must publish the saved commands before it reports ready.
        self.handle(Input::Elapsed);
    }

    /// Saves the replica during a graceful shutdown, sending heartbeats while it waits for the disk.
    fn save_at_shutdown(&mut self) {
        let Setup { shared, state, .. } = self.setup;
        let is_graceful = || {
            state.heartbeat(shared.platform.mono());
            shared.stop() == Stop::Graceful && !state.is_replaced()
        };
        if let Some(saver) = &mut self.saver
            && is_graceful()
        {
            saver.finish(&self.node, is_graceful);
        }
    }

    /// Runs the event loop under the current replica ID.
    ///
    /// If the result is [`End::NewReplicaId`], the node has already switched to the new ID, and the caller must call
    /// this method again.
    pub(crate) async fn run_with_replica_id(&mut self) -> End {
        info!(name = %self.setup.config.node.name, replica_id = %self.node.replica_id(), "starting the replica");
        loop {
            self.open_network();
            let wake = self.wait().await;
            self.turn(wake);

            if self.is_replaced() {
                self.network = None;
                return End::Replaced;
            }
            self.setup.state.heartbeat(self.now());

            if let Some(end) = self.end.take() {
                self.close_network(end).await;
                if let End::NewReplicaId { after } = end {
                    self.adopt_replica_id(after);
                }
                return end;
            }

            // Let the connection tasks run, since they share this thread.
            tokio::task::yield_now().await;
        }
    }

    fn now(&self) -> MonoTime {
        self.setup.shared.platform.mono()
    }

    /// Returns whether the watchdog has replaced this thread. If so, the shared queues and the host are off limits.
    fn is_replaced(&self) -> bool {
        self.setup.state.is_replaced()
    }

    /// Opens the network if it is configured but not open. After a failure, a later turn tries again.
    fn open_network(&mut self) {
        let now = self.now();
        let Some(resources) = &self.setup.resources else {
            return;
        };
        if self.network.is_some() || now < self.open_at {
            return;
        }

        self.open_at = now + REOPEN_INTERVAL;
        match Network::start(
            resources,
            &self.setup.shared,
            &self.setup.config.node,
            self.node.replica_id(),
        ) {
            Ok(network) => {
                let links = LinkTable::new(Arc::clone(&network.context));
                self.network = Some((network, links));
            }
            Err(error) => {
                self.setup.shared.counters.restarts_failed.add(1);
                error!(error, "cannot open the network; retrying");
            }
        }
    }

    /// Sleeps until there is work for another turn.
    async fn wait(&mut self) -> Wake {
        let shared = &self.setup.shared;
        let commands_at = self.commands_at;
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

        // Polling in a fixed order makes simulations reproducible. No source can starve, because every turn handles
        // commands, events and timers regardless of what woke it.
        tokio::select! {
            biased;
            member = recv_or_pending(members) => Wake::Member(member),
            event = recv_or_pending(events) => Wake::Event(event),
            () = commands => Wake::Other,
            () = tokio::time::sleep_until(wake_at) => Wake::Other,
        }
    }

    /// Returns when the next turn must start, even if nothing else wakes the loop.
    fn wake_at(&self) -> MonoTime {
        let shared = &self.setup.shared;
        if !shared.commands.is_empty() || !shared.inspections.is_empty() {
            return self.commands_at;
        }

        let sample_at = self.sampler.next(&shared.load_signal);
        let links_at = self
            .network
            .as_ref()
            .and_then(|(_, links)| links.next_timeout());
        // An idle node is not woken just for maintenance, which can wait for the next turn.
        let tick_at = if self.node.is_idle() {
            None
        } else {
            Some(self.tick_at)
        };
        let timers = [
            self.node.next_deadline(),
            self.publish_at,
            self.saver.as_ref().map(Saver::next_at),
            links_at,
            Some(sample_at),
            tick_at,
        ];

        // Wake often enough that the watchdog does not mistake an idle thread for a stalled one.
        let heartbeat_interval =
            (self.setup.config.stall_after / 4).clamp(Duration::from_millis(1), IDLE_TURN_INTERVAL);
        let heartbeat_at = self.now() + heartbeat_interval;
        timers
            .into_iter()
            .flatten()
            .fold(heartbeat_at, MonoTime::min)
    }

    /// Closes the network. A graceful shutdown first waits briefly for queued frames to be delivered.
    async fn close_network(&mut self, end: End) {
        let Some((network, links)) = self.network.take() else {
            return;
        };
        let is_graceful = || self.setup.shared.stop() == Stop::Graceful;

        if end == End::Stopped {
            links.close_queues();
            let flush_deadline = self.now() + FLUSH_TIMEOUT;
            while is_graceful() && !links.are_drained() && self.now() < flush_deadline {
                tokio::time::sleep(FLUSH_POLL).await;
                self.setup.state.heartbeat(self.now());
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

    /// Switches to a new replica ID, keeping the replica and the host.
    fn adopt_replica_id(&mut self, after: WallMs) {
        let platform = &*self.setup.shared.platform;
        let replica_id = new_replica_id(platform, after);
        self.node
            .adopt_replica_id(replica_id, platform.mono(), platform.wall());
        self.host.replica_id_changed(replica_id);
        self.drain_outputs();

        // Peers track load per replica ID, so report the current load again under the new one.
        for local in self.sampler.last() {
            self.handle(Input::Local(local));
        }
        self.publish_basic_status();
    }

    /// Runs one turn: handles a bounded amount of pending work, then publishes the result.
    fn turn(&mut self, wake: Wake) {
        match wake {
            Wake::Event(event) => self.update_links(|links| links.on_event(event)),
            Wake::Member(change) => self.update_links(|links| links.on_member(change)),
            Wake::Other => {}
        }
        self.drain_commands();
        self.drain_events();

        if self
            .node
            .next_deadline()
            .is_some_and(|deadline| deadline <= self.now())
        {
            self.handle(Input::Elapsed);
        }
        self.sample_load();
        self.tick();
        self.check_stop();

        self.publish();
        if !self.is_exiting()
            && let Some(saver) = &mut self.saver
        {
            saver.poll(&self.node);
        }
    }

    /// Returns whether the loop will exit after this turn.
    fn is_exiting(&self) -> bool {
        self.end.is_some() || self.is_replaced()
    }

    /// Passes a batch of commands from request threads to the node.
    fn drain_commands(&mut self) {
        for _ in 0..COMMANDS_PER_TURN {
            // Leave the remaining commands in the queue for the next replica ID or thread.
            if self.is_exiting() {
                break;
            }
            let Some(local) = self.setup.shared.commands.pop() else {
                break;
            };
            self.handle(Input::Local(local));
        }
        self.commands_at = self.now() + COMMAND_BATCH_WINDOW;
    }

    /// Handles a batch of events from the connection tasks.
    fn drain_events(&mut self) {
        for _ in 0..EVENTS_PER_TURN {
            let Some((network, _)) = &mut self.network else {
                break;
            };
            let Ok(event) = network.events.try_recv() else {
                break;
            };
            self.update_links(|links| links.on_event(event));
        }
    }

    /// Applies a change to the links and handles the resulting inputs.
    fn update_links(&mut self, change: impl FnOnce(&mut LinkTable)) {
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

    /// Passes an input to the node, followed by any link inputs that it causes, such as a full send queue.
    fn handle(&mut self, input: Input) {
        self.handle_one(input);
        self.handle_link_inputs();
    }

    fn handle_one(&mut self, input: Input) {
        if self.is_exiting() {
            return;
        }
        let platform = &self.setup.shared.platform;
        self.node.handle(platform.mono(), platform.wall(), input);
        self.drain_outputs();
    }

    fn drain_outputs(&mut self) {
        while let Some(output) = self.node.poll_output() {
            if !self.is_replaced() {
                self.apply_output(output);
            }
        }
    }

    /// Routes one of the node's outputs to the links or the host.
    fn apply_output(&mut self, output: Output) {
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
            | Output::Time(_)
            | Output::Feed(_) => self.host.on(output),
            Output::NewReplicaId { reason, after_ms } => {
                self.setup.shared.counters.new_replica_ids.add(1);
                info!(replica_id = %self.node.replica_id(), reason = reason.name(), "switching to a new replica ID");
                self.end = Some(End::NewReplicaId {
                    after: WallMs(after_ms),
                });
            }
        }
    }

    /// Logs an event. A gateway without a peer also leaves the joining phase, but must not claim to be in a mesh.
    fn log(&mut self, event: &MeshEvent) {
        let shared = &self.setup.shared;
        let now = || shared.platform.mono();
        let has_joined = matches!(event, MeshEvent::Joined { is_partial: false });
        let claims_peers = has_joined || matches!(event, MeshEvent::Clean);

        if !claims_peers || self.node.status(now()).peers.iter().any(|peer| peer.linked) {
            self.event_log.write(event, now);
        } else if has_joined && self.setup.resources.is_some() {
            EventLog::write_alone(&shared.refusals.current(&[], now()));
        }
    }

    /// Records a mesh event in the log, the metrics and the list of refused peers.
    fn observe(&mut self, event: &MeshEvent) {
        self.log(event);

        let shared = &self.setup.shared;
        if let MeshEvent::Applied { delay_ms } = event {
            shared.counters.propagation_ms.record(*delay_ms);
        }

        if let MeshEvent::OtherCluster {
            peer, peer_cluster, ..
        }
        | MeshEvent::RefusedBy { peer, peer_cluster } = event
            && let Some((_, links)) = &self.network
        {
            links.on_other_cluster(*peer, peer_cluster);
        }
    }

    /// Samples the gateway's load if a sample is due, and passes any changes to the node.
    fn sample_load(&mut self) {
        if self.is_replaced() {
            return;
        }
        let now = self.now();
        let signal = &self.setup.shared.load_signal;
        for local in self.sampler.sample(now, signal, &*self.host) {
            self.handle(Input::Local(local));
        }
    }

    /// Handles link timeouts, and runs periodic link maintenance when it is due.
    fn tick(&mut self) {
        let now = self.now();
        self.update_links(|links| links.handle_timeouts(now));

        // New secrets need a new certificate, which should not wait for the next tick.
        let has_new_secrets = self
            .network
            .as_ref()
            .is_some_and(|(network, _)| network.has_new_secrets());
        if now < self.tick_at && !has_new_secrets {
            return;
        }
        self.tick_at = now + TICK_INTERVAL;

        if !self.is_replaced() {
            let directory = Arc::new(self.node.directory().clone());
            self.setup.shared.directory.store(directory);
        }

        let Some((network, links)) = &mut self.network else {
            return;
        };
        self.setup.state.links.store(Arc::new(links.tick(now)));
        for (peer, quality) in links.measure(now) {
            self.node.set_link_quality(peer, quality);
        }

        let local = &network.context.local;
        let advertised = local.address.advertised();
        let addresses = network.context.plan().addresses(advertised, now);
        self.setup.state.addresses.store(Arc::new(addresses));
        if let Some(seeds) = network
            .context
            .plan()
            .seed_view(&local.identity.name, advertised)
        {
            self.node.set_seeds(seeds);
        }

        if let Err(error) = network.tick() {
            self.setup.shared.counters.restarts_failed.add(1);
            error!(
                error,
                "the network failed; continuing with a new replica ID"
            );
            self.end = Some(End::NewReplicaId {
                after: WallMs(self.node.replica_id().started_ms()),
            });
        }
        self.handle_link_inputs();
    }

    /// Ends the loop if a stop was requested. For a graceful stop, the node first tells its peers that it is leaving.
    fn check_stop(&mut self) {
        let stop = self.setup.shared.stop();
        if stop == Stop::Graceful {
            self.handle(Input::Local(Local::Leave));
        }
        if stop != Stop::No {
            self.end = Some(End::Stopped);
        }
    }

    /// Makes this turn's changes visible to other threads, and serves their status requests and queries.
    fn publish(&mut self) {
        if self.is_replaced() {
            return;
        }

        let wait = self.host.publish();
        let now = self.now();
        self.publish_at = wait.map(|wait| now + wait);

        self.publish_basic_status();
        let shared = &self.setup.shared;
        let is_idle = self.node.is_idle();
        if *shared.is_idle.borrow() != is_idle && !self.is_replaced() {
            shared.is_idle.send_replace(is_idle);
        }

        let state = &self.setup.state;
        state.status.serve(now, || self.node.status(now));
        state.view.serve(now, || self.node.view(now));

        // Check again, because the call to the host may have stalled long enough for this thread to be replaced.
        if !self.is_replaced() {
            self.setup.shared.inspections.run_next(&mut self.node);
        }
    }

    fn publish_basic_status(&self) {
        let basic_status = BasicStatus {
            replica_id: self.node.replica_id(),
            phase: self.node.phase(),
        };
        let published = &self.setup.state.basic_status;
        if **published.load() != basic_status {
            published.store(Arc::new(basic_status));
        }
    }
}

/// Receives the next item from a channel, or waits forever if there is no channel.
async fn recv_or_pending<T>(source: Option<&mut mpsc::Receiver<T>>) -> T {
    match source {
        Some(source) => source
            .recv()
            .await
            .expect("the channel should stay open while its replica ID is in use"),
        None => pending().await,
    }
}
