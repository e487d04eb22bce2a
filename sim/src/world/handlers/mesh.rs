//! [`Mesh`] runs the mesh nodes, which are state machines without I/O. In one *turn*, a node handles a single input, and all
//! resulting outputs are executed.
//!
//! Outputs for KV event subscribers are queued as [`FeedTask`]s until the end of the current simulation event, so that a node is
//! never re-entered while its outputs are being processed.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use covey_crdt::change::Change;
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_events::subscriber::Input as SubscriberInput;
use covey_mesh::class::Class;
use covey_mesh::host::Host as _;
use covey_mesh::input::{Input, Local, MonoTime};
use covey_mesh::mesh_event::MeshEvent;
use covey_mesh::node::Node;
use covey_mesh::output::{FeedCommand, NewReplicaId, Output};

use crate::check::coverage_counters;
use crate::check::invariants::{self, PendingSet, Violation};
use crate::network::Route;
use crate::scenario::Plan;
use crate::world::checkers::{MeshCheckers, ProcessMemory};
use crate::world::hosts::{Announcements, Host};
use crate::world::links::{CLOSE_US, Links};
use crate::world::meters::MeshMeter;
use crate::world::signal::Signal;
use crate::world::timeline::Timeline;

/// A node's output for one of its subscribers.
pub(crate) enum FeedTask {
    Command(FeedCommand),
    /// Tells a worker's subscriber about a change in the replica.
    Notify(WorkerId, SubscriberInput),
}

/// A snapshot of a running gateway, like a virtual machine snapshot.
pub(crate) struct MachineSnapshot {
    pub(crate) node: Node,
    pub(crate) mono: MonoTime,
    pub(crate) announced: Announcements,
    pub(crate) memory: ProcessMemory,
    /// The peers that the node believed to be connected.
    pub(crate) linked: Vec<ReplicaId>,
}

/// The gateways, the links between them, and their observers.
pub(crate) struct Mesh {
    pub(crate) hosts: Vec<Host>,
    pub(crate) links: Links,
    pub(crate) checkers: MeshCheckers,
    pub(crate) meter: MeshMeter,
    /// The queued outputs for subscribers, each with its gateway.
    pub(crate) feed_tasks: VecDeque<(usize, FeedTask)>,
    /// The snapshots to which gateways are going to be rolled back.
    pub(crate) rollbacks: BTreeMap<usize, Box<MachineSnapshot>>,
}

impl Mesh {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self {
            hosts: (0..plan.nodes)
                .map(|index| Host::new(plan, index))
                .collect(),
            links: Links::new(plan),
            checkers: MeshCheckers::new(plan),
            meter: MeshMeter::default(),
            feed_tasks: VecDeque::new(),
            rollbacks: BTreeMap::new(),
        }
    }

    /// Runs one turn of a gateway's node. A stopped gateway ignores the input, and a suspended one may postpone it.
    pub(crate) fn handle(&mut self, timeline: &mut Timeline, gateway: usize, input: Input) {
        let host = &mut self.hosts[gateway];
        let (mono, wall) = host.times(timeline.now_us);
        let Some(node) = &mut host.node else { return };
        if host.paused_until_us.is_some() {
            return host.postpone(input);
        }
        if !timeline.is_checked() {
            node.handle(mono, wall, input);
            return self.finish_turn(timeline, gateway);
        }

        let turn = self
            .checkers
            .begin_turn(timeline.now_us, gateway, node, mono, &input);
        node.handle(mono, wall, input);
        self.meter.core_events += 1;
        let checker = &mut self.checkers.processes[gateway];
        timeline.report(checker.check_input(host.name.as_str(), node, &turn));

        self.finish_turn(timeline, gateway);
        let name = self.hosts[gateway].name.as_str();
        timeline.report(self.checkers.processes[gateway].check_withdrawn(name, &turn));
    }

    /// Runs a turn with an input from the gateway's own process.
    pub(crate) fn submit(&mut self, timeline: &mut Timeline, gateway: usize, local: Local) {
        self.handle(timeline, gateway, Input::Local(local));
    }

    /// Passes a router's queued operations to its node, and schedules a load sample if the load changed.
    pub(crate) fn flush_router(&mut self, timeline: &mut Timeline, gateway: usize) {
        let Some(router) = &mut self.hosts[gateway].router else {
            return;
        };
        let ops = router.take_ops();
        if let Some(at_us) = router.schedule_sample(timeline.now_us) {
            timeline.at(at_us, Signal::Sample { node: gateway });
        }
        for op in ops {
            self.submit(timeline, gateway, op);
        }
    }

    /// Samples a router's load, in-flight prompts and shared registers, and passes the changes to its node.
    pub(crate) fn sample_router(&mut self, timeline: &mut Timeline, gateway: usize) {
        let host = &mut self.hosts[gateway];
        let is_paused = host.is_paused();
        let Some(router) = &mut host.router else {
            return;
        };
        if is_paused {
            return router.skip_sample();
        }

        for update in router.sample() {
            let announced = &mut self.hosts[gateway].announced;
            if let Local::Load { worker, load } = &update {
                announced.loads.insert(worker.clone(), *load);
            } else if let Local::Register(register) = &update {
                announced
                    .registers
                    .insert(register.name.to_string(), register.clone());
                self.checkers.role_changes += 1;
            } else if let Local::Pending(sets) = &update
                && timeline.is_checked()
            {
                let routed = sets.iter().map(|(worker, hashes)| {
                    let set = PendingSet::Routed(hashes.iter().copied().collect());
                    (worker.clone(), set)
                });
                announced.pending = routed.collect();
                self.checkers.record_pending(&self.hosts[gateway]);
            }
            self.submit(timeline, gateway, update);
        }
    }

    /// Shows a node's new state to its observers, executes its outputs and updates its timer.
    fn finish_turn(&mut self, timeline: &mut Timeline, gateway: usize) {
        let Some(node) = &self.hosts[gateway].node else {
            return;
        };
        if let Some(propagation) = &mut self.meter.propagation {
            propagation.observe_turn(gateway, node, timeline.now_us);
        }
        if timeline.is_checked() {
            let found = self
                .checkers
                .check_writes(timeline, &self.hosts, gateway, node);
            timeline.report(found);
        }

        self.execute_outputs(timeline, gateway);
        self.hosts[gateway].set_timer(timeline);
    }

    /// Drains and executes a node's outputs. Also checks that the node sent a bounded number of frames, and that it closed the
    /// link after receiving a malformed frame.
    fn execute_outputs(&mut self, timeline: &mut Timeline, gateway: usize) {
        let mut frames = 0;
        let mut new_replica_id = None;
        let mut peer_to_close = None;

        while let Some(output) = self.hosts[gateway]
            .node
            .as_mut()
            .and_then(Node::poll_output)
        {
            self.meter.core_events += 1;

            // Forward the output to the router, except for network and KV event I/O, which is simulated here.
            if let Some(router) = &mut self.hosts[gateway].router
                && !matches!(output, Output::Send { .. } | Output::Feed(_))
            {
                router.host.on(output.clone());
            }

            match output {
                Output::Send { to, class, bytes } => {
                    frames += 1;
                    self.send(timeline, gateway, to, class, bytes);
                }
                Output::Close { peer } => {
                    peer_to_close.take_if(|malformed| *malformed == peer);
                    self.links.close(timeline, gateway, peer);
                }
                Output::MeshEvent(event) => {
                    if let MeshEvent::Malformed { peer, .. } = event {
                        peer_to_close = Some(peer);
                    }
                    self.on_event(timeline, gateway, &event);
                }
                Output::Feed(command) => {
                    self.checkers.role_changes += 1;
                    if timeline.plan.feeds.is_some() {
                        self.feed_tasks
                            .push_back((gateway, FeedTask::Command(command)));
                    }
                }
                Output::Changed(change) => self.on_change(timeline, gateway, change),
                Output::NewReplicaId { reason, after_ms } => {
                    new_replica_id = Some((reason, after_ms))
                }

                // The remaining outputs only matter to the router, which received them above, and to the checks.
                Output::Load {
                    replica_id,
                    worker,
                    load,
                } if timeline.is_checked() => {
                    let checker = &mut self.checkers.processes[gateway];
                    checker.on_load((replica_id, worker), load.unwrap_or_default());
                }
                Output::Pending {
                    replica_id,
                    worker,
                    hashes,
                } if timeline.is_checked() => {
                    let host = &self.hosts[gateway];
                    timeline.report(self.checkers.on_pending(host, (replica_id, worker), hashes));
                }
                Output::Load { .. }
                | Output::Pending { .. }
                | Output::Register { .. }
                | Output::Time(_) => {}
            }
        }

        let name = self.hosts[gateway].name.as_str();
        if peer_to_close.is_some() {
            let message = format!("{name} kept a link whose frame did not parse");
            timeline.violations.push(Violation::new("codec", message));
        }
        timeline.report(invariants::check_turn(name, frames));

        // Change the replica ID last, because the outputs above belong to the old ID.
        if let Some((reason, after_ms)) = new_replica_id {
            self.change_replica_id(timeline, gateway, reason, after_ms);
        }
    }

    /// Sends a frame, or drops it if there is no link to `peer`.
    fn send(
        &mut self,
        timeline: &mut Timeline,
        from: usize,
        peer: ReplicaId,
        class: Class,
        bytes: Bytes,
    ) {
        self.meter.frames += 1;
        self.meter.bytes += bytes.len() as u64;
        let (sent_frames, sent_bytes) = &mut self.checkers.processes[from].sent[class as usize];
        *sent_frames += 1;
        *sent_bytes += bytes.len() as u64;

        let Some(to) = self.links.linked(from, peer) else {
            return;
        };
        if let Some(quiet) = &mut self.checkers.quiet
            && timeline.is_healthy(to)
        {
            quiet.on_frame(from, &bytes);
        }

        let route = Route { from, to, class };
        self.links.send(timeline, route, &self.hosts[from], bytes);
    }

    fn on_event(&mut self, timeline: &mut Timeline, gateway: usize, event: &MeshEvent) {
        let now = self.hosts[gateway].mono_time(timeline.now_us);
        self.meter.on_event(gateway, now, event);

        if timeline.is_checked() {
            timeline.count(coverage_counters::for_mesh_event(event));
            let found = self
                .checkers
                .on_event(timeline, &self.hosts, &self.links, gateway, event);
            timeline.report(found);
        }
    }

    /// Forwards a replica change to the gateway's KV event subscribers and to the lookup index that is checked.
    fn on_change(&mut self, timeline: &Timeline, gateway: usize, change: Change) {
        if timeline.plan.feeds.is_some() {
            self.queue_for_subscriber(timeline.now_us, gateway, &change);
        }
        if let Some(index) = &mut self.checkers.processes[gateway].index {
            index.changed(change);
        }
    }

    fn queue_for_subscriber(&mut self, now_us: u64, gateway: usize, change: &Change) {
        if let Change::Worker(view) = change {
            let input = SubscriberInput::Incarnation(view.incarnation.clone());
            let task = FeedTask::Notify(view.worker.clone(), input);
            self.feed_tasks.push_back((gateway, task));
        }
        let Change::Feed { worker, feed } = change else {
            return;
        };
        let input = SubscriberInput::Feed(feed.as_deref().cloned());
        let task = FeedTask::Notify(worker.clone(), input);
        self.feed_tasks.push_back((gateway, task));

        if let (Some(feed), Some(node)) = (feed, &self.hosts[gateway].node) {
            self.meter.replication.applied += 1;
            self.checkers
                .oracle
                .record_feed(worker, &feed.key.incarnation);
            if let Some(propagation) = &mut self.meter.propagation {
                propagation.observe_feed(gateway, node, worker, &feed.key, now_us);
            }
        }
    }

    /// Grants a node's request for a new replica ID, without restarting its process. All its links are closed.
    fn change_replica_id(
        &mut self,
        timeline: &mut Timeline,
        gateway: usize,
        reason: NewReplicaId,
        after_ms: u64,
    ) {
        timeline.count(coverage_counters::for_new_replica_id(reason));
        let host = &mut self.hosts[gateway];
        let had_workers =
            (host.node.as_ref()).is_some_and(|node| node.replica().counts().workers > 0);

        self.links.retire(timeline, gateway, CLOSE_US);
        self.links.replica_ids[gateway] = Some(host.change_replica_id(timeline, after_ms));
        self.checkers.on_new_replica_id(host);
        self.finish_turn(timeline, gateway);

        if had_workers {
            let host = &self.hosts[gateway];
            timeline.report(MeshCheckers::check_kept_replica(host, reason));
        }
    }
}
