//! [`Host`]: the simulated machine that a gateway runs on, which outlives the gateway's processes.
//!
//! The process consists of a *node*, which is the mesh state machine, a router, and a *subscriber* for each worker whose KV
//! events it receives. Each start gets a new replica ID, the identity under which the node writes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::{GatewayName, ReplicaId, WorkerId, ZoneName};
use covey_crdt::timestamp::{MeshMs, WallMs};
use covey_events::subscriber::{Input as SubscriberInput, Subscriber};
use covey_mesh::host::Host as _;
use covey_mesh::input::{Input, Load, Local, MonoTime, Register};
use covey_mesh::node::{Node, NodeConfig};
use covey_mesh::status::Phase;
use covey_router::Router;

use super::disk::Disk;
use super::router::HostedRouter;
use super::shutdown::{Shutdown, Stage};
use crate::check::invariants::LocalPending;
use crate::check::trace::node_name;
use crate::kernel::{Clock, Random};
use crate::scenario::Plan;
use crate::world::event::Event;
use crate::world::signal::{FeedSignal, SubscriberSignal};
use crate::world::timeline::Timeline;
use crate::world::workers::Fleet;

/// What a gateway's process currently announces to its peers.
#[derive(Clone, Default)]
pub(crate) struct Announcements {
    pub(crate) loads: BTreeMap<WorkerId, Load>,
    /// The registers that the router has written, by name.
    pub(crate) registers: BTreeMap<String, Register>,
    /// The prompts of the requests in flight. A router's are only kept if checks are enabled.
    pub(crate) pending: LocalPending,
}

impl Announcements {
    /// Returns the loads of the workers that have any.
    pub(crate) fn nonzero_loads(&self) -> impl Iterator<Item = (&WorkerId, &Load)> {
        let loads = self.loads.iter();
        loads.filter(|(_, load)| **load != Load::default())
    }
}

/// A gateway's subscriber for one worker, and its simulated connection.
pub(crate) struct Subscription {
    pub(crate) subscriber: Subscriber,
    /// Identifies the current connection. Messages from earlier connections are ignored.
    pub(crate) connection: u64,
    pub(crate) is_connected: bool,
    pub(crate) timer_us: Option<u64>,
    /// The latest arrival time so far, used to keep messages in order.
    pub(crate) last_us: u64,
}

/// A gateway's simulated machine.
pub(crate) struct Host {
    /// The gateway's index.
    pub(crate) index: usize,
    /// The gateway's current name, which a fault may have changed.
    pub(crate) name: GatewayName,
    pub(crate) clock: Clock,
    pub(crate) disk: Disk,
    /// The mesh state machine, or `None` while the process is down.
    pub(crate) node: Option<Node>,
    /// The router, or `None` if the process does not run one.
    pub(crate) router: Option<HostedRouter>,
    /// The subscriptions, by worker.
    pub(crate) subscriptions: BTreeMap<usize, Subscription>,
    pub(crate) announced: Announcements,
    /// The most recently retired replica ID.
    pub(crate) retired_replica_id: Option<ReplicaId>,
    /// The oscillator's count when the monotonic clock read 0.
    pub(crate) mono_zero_us: u64,
    /// When the node's timer event is scheduled.
    pub(crate) timer_us: Option<u64>,
    /// When the current suspension ends.
    pub(crate) paused_until_us: Option<u64>,
    /// Inputs that arrived during the suspension.
    pub(crate) postponed: VecDeque<Input>,
    pub(crate) shutdown: Option<Shutdown>,
    /// Whether outgoing frames carry a wire version that peers cannot parse.
    pub(crate) is_newer: bool,
    /// The number of replica IDs generated so far.
    replica_ids: u64,
}

/// Returns each running gateway's host and node.
pub(crate) fn running(hosts: &[Host]) -> impl Iterator<Item = (&Host, &Node)> {
    hosts
        .iter()
        .filter_map(|host| Some((host, host.node.as_ref()?)))
}

impl Host {
    /// Creates a machine whose gateway has not started yet.
    pub(crate) fn new(plan: &Plan, index: usize) -> Self {
        let offset_ms = plan.offsets_ms.get(index).copied().unwrap_or(0);
        let drift_ppm = plan.drifts_ppm.get(index).copied().unwrap_or(0);
        Self {
            index,
            name: Self::planned_name(index),
            clock: Clock::new(offset_ms, drift_ppm),
            disk: Disk::default(),
            node: None,
            router: None,
            subscriptions: BTreeMap::new(),
            announced: Announcements::default(),
            retired_replica_id: None,
            mono_zero_us: 0,
            timer_us: None,
            paused_until_us: None,
            postponed: VecDeque::new(),
            shutdown: None,
            is_newer: false,
            replica_ids: 0,
        }
    }

    pub(crate) fn planned_name(index: usize) -> GatewayName {
        GatewayName::new(&node_name(index)).expect("the gateway name should be valid")
    }

    /// Starts a node with an empty replica, and returns its replica ID.
    pub(crate) fn start(&mut self, timeline: &Timeline, zone: Option<ZoneName>) -> ReplicaId {
        let plan = &timeline.plan;
        let config = NodeConfig {
            cluster: "sim".to_owned(),
            placement_ttl: Duration::from_millis(plan.idle_ms),
            expect_peers: plan.has_mesh(),
            zone,
            ..NodeConfig::new(self.name.clone())
        };
        let (replica_id, seed) = self.next_replica_id(timeline, 0);
        let wall = self.clock.wall(timeline.now_us);

        let mut node = Node::new(config, replica_id, seed, MonoTime::default(), wall);
        node.set_sizes(plan.sizes);
        self.node = Some(node);
        self.mono_zero_us = self.clock.oscillator_us(timeline.now_us);
        self.announced = Announcements::default();
        replica_id
    }

    /// Kills the process.
    pub(crate) fn stop(&mut self) {
        self.retired_replica_id = self.replica_id();
        self.node = None;
        self.router = None;
        self.subscriptions.clear();
        self.disk.abandon_save();
        self.timer_us = None;
        self.paused_until_us = None;
        self.postponed.clear();
        self.shutdown = None;
    }

    /// Gives the running process a new replica ID that is later than `after_ms`, and returns it.
    pub(crate) fn change_replica_id(&mut self, timeline: &Timeline, after_ms: u64) -> ReplicaId {
        let (replica_id, _) = self.next_replica_id(timeline, after_ms);
        let (mono, wall) = self.times(timeline.now_us);
        self.retired_replica_id = self.replica_id();

        if let Some(node) = &mut self.node {
            node.adopt_replica_id(replica_id, mono, wall);
        }
        if let Some(router) = &mut self.router {
            router.host.replica_id_changed(replica_id);
        }
        for Subscription { subscriber, .. } in self.subscriptions.values_mut() {
            subscriber.handle(mono, SubscriberInput::ReplicaId(replica_id));
        }
        replica_id
    }

    /// Generates a replica ID with a start time later than `after_ms`, and a seed for the node. The random bits depend only
    /// on the plan's seed, the host and how many IDs the host has used.
    fn next_replica_id(&mut self, timeline: &Timeline, after_ms: u64) -> (ReplicaId, u64) {
        let purpose = format!("life {} {}", self.index, self.replica_ids);
        let mut random = Random::new(timeline.plan.seed, &purpose);
        self.replica_ids += 1;

        let started_ms = self.clock.wall(timeline.now_us).0.max(after_ms + 1);
        let random_bits = u128::from(random.next_u64()) << 64 | u128::from(random.next_u64());
        (ReplicaId::new(started_ms, random_bits), random.next_u64())
    }

    pub(crate) fn replica_id(&self) -> Option<ReplicaId> {
        self.node.as_ref().map(Node::replica_id)
    }

    /// Returns whether the gateway has been running, but is not now.
    pub(crate) const fn is_down(&self) -> bool {
        self.node.is_none() && self.replica_ids > 0
    }

    /// Reads the monotonic clock at the true time `now_us`.
    pub(crate) const fn mono_time(&self, now_us: u64) -> MonoTime {
        MonoTime {
            us: self.clock.oscillator_us(now_us) - self.mono_zero_us,
        }
    }

    /// Reads the monotonic clock and the wall clock, which may be wrong.
    pub(crate) fn times(&self, now_us: u64) -> (MonoTime, WallMs) {
        (self.mono_time(now_us), self.clock.wall(now_us))
    }

    /// Returns the node's mesh time, or zero while the process is down.
    pub(crate) fn mesh_time(&self, now_us: u64) -> MeshMs {
        let node = self.node.as_ref();
        node.map_or(MeshMs(0), |node| node.time(self.mono_time(now_us)))
    }

    /// Returns the true time after `now_us` at which a timer for `deadline` fires.
    pub(crate) fn due_us(&self, now_us: u64, deadline: MonoTime) -> u64 {
        let true_us = self.clock.true_time_us(self.mono_zero_us + deadline.us);
        true_us.max(now_us + 1)
    }

    /// Schedules a timer event for the node's next deadline, unless an earlier one is already pending.
    pub(crate) fn set_timer(&mut self, timeline: &mut Timeline) {
        let Some(deadline) = self.node.as_ref().and_then(Node::next_deadline) else {
            return;
        };

        let due_us = self.due_us(timeline.now_us, deadline);
        if self.timer_us.is_none_or(|timer_us| timer_us > due_us) {
            self.timer_us = Some(due_us);
            timeline.at(due_us, Event::Timer { node: self.index });
        }
    }

    /// Schedules a signal for the subscriber of `worker`, if there is one. The signal is tagged with the current process and
    /// connection, so that it can be discarded if either changes.
    pub(crate) fn signal(
        &self,
        timeline: &mut Timeline,
        worker: usize,
        delay_us: u64,
        signal: FeedSignal,
    ) {
        let Some(subscription) = self.subscriptions.get(&worker) else {
            return;
        };

        let event = SubscriberSignal {
            node: self.index,
            start: self.mono_zero_us,
            worker,
            connection: subscription.connection,
            signal,
        };
        timeline.after(delay_us, Event::Subscriber(Box::new(event)));
    }

    /// Writes the next section of a periodic save, and schedules the following section or the next save.
    pub(crate) fn continue_save(&mut self, timeline: &mut Timeline) {
        let Some(saves) = timeline.plan.saves else {
            return;
        };
        let has_more = self.is_paused() || self.save_section();
        let delay_ms = if has_more {
            saves.section_ms
        } else {
            saves.interval_ms
        };
        timeline.after(delay_ms * 1_000, Event::Save { node: self.index });
    }

    /// Saves the whole replica at once.
    pub(crate) fn save(&mut self) {
        self.disk.abandon_save();
        while self.save_section() {}
    }

    fn save_section(&mut self) -> bool {
        let node = self.node.as_ref();
        node.is_some_and(|node| self.disk.save_section(node))
    }

    /// Returns the router, unless the gateway has none or is suspended.
    pub(crate) fn active_router(&self) -> Option<Arc<Router>> {
        let hosted = self.router.as_ref().filter(|_| !self.is_paused())?;
        Some(Arc::clone(&hosted.router))
    }

    /// Returns whether the gateway probes a worker on behalf of the mesh.
    pub(crate) fn probes(&self, worker: &WorkerId) -> bool {
        let entry = self
            .active_router()
            .and_then(|router| router.worker(worker));
        entry.is_some_and(|entry| entry.is_probe_owner())
    }

    /// Publishes the latest mesh state and worker list to the router.
    pub(crate) fn refresh_router(&mut self, fleet: &Fleet) {
        if let (Some(router), Some(node)) = (&mut self.router, &self.node) {
            router.refresh(node.phase() == Phase::Joining, |id| fleet.spec(id));
        }
    }

    /// Returns whether the gateway passes its readiness probe, leaving aside a shutdown. A gateway without a router has
    /// nothing to wait for.
    pub(crate) fn is_ready(&self) -> bool {
        self.router.as_ref().is_none_or(HostedRouter::is_ready)
    }

    /// Returns whether the gateway has been told to shut down, and has not exited yet.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.stage().is_some_and(|stage| stage != Stage::Starting)
    }

    /// Returns the shutdown, if the gateway [is shutting down](Self::is_shutting_down).
    pub(crate) fn ongoing_shutdown(&mut self) -> Option<&mut Shutdown> {
        self.shutdown
            .as_mut()
            .filter(|shutdown| shutdown.stage != Stage::Starting)
    }

    /// Returns whether the gateway has said goodbye to its peers, and has not exited yet.
    pub(crate) fn is_leaving(&self) -> bool {
        self.stage() == Some(Stage::Leaving)
    }

    /// Returns whether clients can connect to the gateway.
    pub(crate) fn accepts_requests(&self) -> bool {
        let is_closed = matches!(self.stage(), Some(Stage::Draining | Stage::Leaving));
        self.active_node().is_some() && !is_closed
    }

    fn stage(&self) -> Option<Stage> {
        self.shutdown.map(|shutdown| shutdown.stage)
    }

    pub(crate) const fn is_paused(&self) -> bool {
        self.paused_until_us.is_some()
    }

    /// Returns the mesh node, unless the gateway is stopped or suspended.
    pub(crate) fn active_node(&self) -> Option<&Node> {
        self.node.as_ref().filter(|_| !self.is_paused())
    }

    /// Queues a discovery, link or membership input until the suspended gateway resumes. Other inputs are dropped,
    /// because a suspended process routes no requests and fires no timers. Incoming frames wait in the network.
    pub(crate) fn postpone(&mut self, input: Input) {
        let is_discovery = matches!(
            input,
            Input::Local(Local::Listed { .. } | Local::Removed { .. })
        );
        let is_connectivity = matches!(
            input,
            Input::Link(_) | Input::Member(_) | Input::ReplicaIdTaken
        );

        if is_discovery || is_connectivity {
            self.postponed.push_back(input);
        }
    }
}
