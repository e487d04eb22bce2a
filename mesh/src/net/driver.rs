//! The loop of the mesh thread: it opens the network, waits for events, and starts a new replica ID if the node requests one.
//!
//! Not here: handling events (`turn`), the thread and its supervision (`watchdog`), links (`links`), sockets (`network`).

mod turn;

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::mpsc;
use tracing::{error, info, warn};

use super::config::MeshConfig;
use super::context::Event;
use super::event_log::EventLog;
use super::links::Links;
use super::membership::MemberChange;
use super::network::{Base, Network};
use super::platform::{new_replica_id, random_seed};
use super::sampling::LoadSampler;
use super::saver::{Saver, restore};
use super::shared::{RunState, Shared, Stop};
use super::transport::CloseCode;
use crate::host::Host;
use crate::input::{Input, MonoTime};
use crate::node::Node;
use crate::output::Output;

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
pub(super) enum End {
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
pub(super) struct Setup {
    pub(super) config: Arc<MeshConfig>,
    pub(super) base: Option<Arc<Base>>,
    pub(super) shared: Arc<Shared>,
    pub(super) state: Arc<RunState>,
}

/// Runs the mesh on the calling thread until it is stopped or replaced. Each replica ID has its own runtime, which ends all
/// tasks and sockets of the replica ID. The error is for the log.
pub(super) fn run(setup: &Setup) -> Result<(), String> {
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
pub(super) struct Driver<'a> {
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
    pub(super) fn new(setup: &'a Setup) -> Self {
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

    /// Runs one replica ID. After [`End::NewReplicaId`], the new replica ID has begun and this method must be called again.
    pub(super) async fn run_with_replica_id(&mut self) -> End {
        info!(name = %self.setup.config.node.name, replica_id = %self.node.replica_id(), "the mesh starts");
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
        timers
            .into_iter()
            .flatten()
            .fold(self.tick_at, MonoTime::min)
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
