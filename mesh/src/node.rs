//! A mesh member as a value: inputs in, outputs out, time as an argument.
//!
//! Each component owns its state and receives the parts of the others that it needs: `members` (peers and links),
//! `clock`, `log` (replica, vector, ops), `repair` (sessions and the phase of the replica), `events` (engine feeds),
//! `load`, `workers` (local events), `idle_placements`, `observe` (data for operators). Exchanges connect several of
//! them.

mod saved;

use bytes::Bytes;
use covey_crdt::codec::decode_op;
use covey_crdt::digest::Digest;
use covey_crdt::id::{GatewayName, ReplicaId, WorkerId};
use covey_crdt::mutant;
use covey_crdt::op::Op;
use covey_crdt::replica::Replica;
use covey_crdt::timestamp::WallMs;
use serde_bytes::ByteBuf;

pub use self::saved::{Restore, RestoreError, Save};
use crate::class::Class;
use crate::clock::Clock;
use crate::context::Context;
use crate::events::feed::Role;
use crate::events::{Events, can_hand_off};
use crate::idle_placements::expire_idle;
use crate::input::{Input, Link, Local, Member, MonoTime};
use crate::limits::{
    EPS_MS, EXPIRY_MS, FEEDS_PER_FRAME, MAINTENANCE_MS, OTHER_FEEDS_MS, REPLICA_IDS_PER_FRAME,
    Sizes,
};
use crate::load::Loads;
use crate::log::Logs;
use crate::members::{LastExchange, Members};
pub use crate::node_config::NodeConfig;
use crate::observe::gossip::Observer;
use crate::observe::inspection::{Page, Query};
use crate::observe::mesh_event::{ClockState, MeshEvent, RepairReason};
use crate::observe::pages;
use crate::observe::report::Components;
use crate::observe::status::Status;
use crate::observe::summary::{MeshView, Summary};
use crate::output::{NewReplicaId, Output};
use crate::pace::{Advertised, Pace};
use crate::phase::Phase;
use crate::repair::Repair;
use crate::version_vector::{VersionVector, decode_replica_ids, encode_replica_ids};
use crate::wire::{Exchange, FeedRow, MeshFull, Message, OtherCluster, RefuseFrame};
use crate::workers::Workers;

/// A mesh member.
#[derive(Clone, Debug)]
pub struct Node {
    pub(crate) config: NodeConfig,
    pub(crate) ctx: Context,
    pub(crate) members: Members,
    pub(crate) clock: Clock,
    pub(crate) logs: Logs,
    pub(crate) repair: Repair,
    pub(crate) events: Events,
    pub(crate) loads: Loads,
    pub(crate) workers: Workers,
    pub(crate) observer: Observer,
    pace: Pace,
    maintenance_at: MonoTime,
    expiry_at: MonoTime,
    last_phase: Phase,
}

impl Node {
    /// Creates a node. `seed` determines its jitter: equal seeds and inputs produce equal outputs.
    #[must_use]
    pub fn new(
        config: NodeConfig,
        replica_id: ReplicaId,
        seed: u64,
        now: MonoTime,
        wall: WallMs,
    ) -> Self {
        let mut node = Self {
            ctx: Context::new(replica_id, seed, now, wall),
            members: Members::default(),
            clock: Clock::default(),
            logs: Logs::default(),
            repair: Repair::new(now, config.expect_peers),
            events: Events::default(),
            loads: Loads::default(),
            workers: Workers::default(),
            observer: Observer::default(),
            pace: Pace::default(),
            maintenance_at: now.plus_ms(MAINTENANCE_MS),
            expiry_at: now.plus_ms(EXPIRY_MS),
            last_phase: Phase::Joining,
            config,
        };
        node.set_sizes(Sizes::default());
        node.pace.record_activity(now);
        node.finish_turn();
        node
    }

    /// Reduces sizes for simulations. Called before the first input.
    pub fn set_sizes(&mut self, sizes: Sizes) {
        self.ctx.sizes = sizes.bounded();
        self.logs
            .replica
            .set_tombstones_max(self.ctx.sizes.tombstones);
        self.logs
            .replica
            .set_unused_max(self.ctx.sizes.unused_blocks);
    }

    /// Handles an input. The outputs are available from [`Self::poll_output`].
    pub fn handle(&mut self, now: MonoTime, wall: WallMs, input: Input) {
        if self.ctx.is_halted {
            return self.on_input_between_replica_ids(input);
        }
        self.set_time(now, wall);
        self.pace.advance(&self.ctx);
        if self.maintenance_at <= now {
            // Ops of this turn are retained at least until the next one.
            self.logs.trim(&self.ctx);
        }
        if self.ctx.is_halted {
            self.on_input_between_replica_ids(input);
        } else {
            self.on_input(input);
        }
        let has_maintained = !self.ctx.is_halted && self.on_timers();
        self.finish_turn();
        self.update_pace(has_maintained);
        // Exchanges and summaries follow the complete turn, so that they describe a state that the host has seen (I12).
        if !self.ctx.is_halted {
            let heartbeat = self.pace.heartbeat(self.ctx.now);
            for peer in self.members.due_exchanges(&mut self.ctx, heartbeat) {
                self.send_exchange(peer);
            }
        }
        if has_maintained {
            self.send_summary();
        }
    }

    /// Adapts the times of exchanges and maintenance to the result of a turn.
    fn update_pace(&mut self, has_maintained: bool) {
        let now = self.ctx.now;
        let state = Advertised {
            phase: self.last_phase,
            digest: self.logs.replica.digest(),
            vector: self.logs.vector.hash(),
            reads_events: self.events.can_read_any(),
        };
        if self.pace.record_state(now, state) {
            self.members.resume_exchanges(&mut self.ctx);
        }
        if self.observer.has_changes
            || self.events.has_changes
            || self.logs.gateways.is_incomplete()
            || self.logs.feeds.is_incomplete()
        {
            self.pace.record_activity(now);
        }
        let at = self.pace.next_maintenance(now, self.repair.is_running());
        if has_maintained || at < self.maintenance_at {
            self.maintenance_at = at;
        }
    }

    /// A replica ID that has ended receives and publishes nothing. Events of the host take effect in the next one.
    fn on_input_between_replica_ids(&mut self, input: Input) {
        match input {
            Input::Local(local) => self.on_local(local),
            Input::Member(member) => self.on_member(member),
            Input::Received { .. } | Input::Link(_) | Input::ReplicaIdTaken | Input::Elapsed => {}
        }
    }

    fn on_input(&mut self, input: Input) {
        match input {
            Input::Local(local) => self.on_local(local),
            Input::Received { from, bytes } => self.on_received(from, &bytes),
            Input::Link(link) => self.on_link(link),
            Input::Member(member) => self.on_member(member),
            Input::ReplicaIdTaken if mutant::is_active("cloned-replica-id-continues") => {}
            Input::ReplicaIdTaken => self.ctx.request_replica_id(NewReplicaId::Cloned, 0),
            Input::Elapsed => {}
        }
    }

    /// Returns the next output, oldest first.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.ctx.poll_output()
    }

    /// Returns the time at which the host must call [`Self::handle`] with [`Input::Elapsed`].
    #[must_use]
    pub fn next_deadline(&self) -> Option<MonoTime> {
        if self.ctx.is_halted {
            return None;
        }
        [
            self.logs.push_at(),
            self.members.next_exchange(),
            Some(self.maintenance_at),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Starts a new replica ID after [`Output::NewReplicaId`], when all links are closed. The node keeps its replica,
    /// except after [`NewReplicaId::ClockStepped`].
    pub fn adopt_replica_id(&mut self, replica_id: ReplicaId, now: MonoTime, wall: WallMs) {
        let is_discarded = self.logs.clock().ms() > wall.0.saturating_add(EPS_MS / 2);
        for peer in self.members.peers.keys().copied().collect::<Vec<_>>() {
            self.link_down(peer);
        }
        self.ctx.adopt_replica_id(replica_id, now, wall);
        self.members.has_met = false;
        self.logs.adopt_replica_id(&mut self.ctx, is_discarded);
        self.repair
            .adopt_replica_id(now, is_discarded, self.config.expect_peers);
        self.events.adopt_replica_id(now);
        self.finish_turn();
    }

    fn set_time(&mut self, now: MonoTime, wall: WallMs) {
        let elapsed_ms = now.us.saturating_sub(self.ctx.now.us) / 1_000;
        let expected_ms = self.ctx.wall.0.saturating_add(elapsed_ms);
        (self.ctx.now, self.ctx.wall) = (self.ctx.now.max(now), wall);
        // Both clocks are rounded to milliseconds.
        if wall.0.abs_diff(expected_ms) <= 2 {
            return;
        }
        self.clock
            .compare(&mut self.ctx, |peer| self.members.is_live(peer));
        let has_stepped_back = wall.0 < expected_ms && !mutant::is_active("step-back-ignored");
        if has_stepped_back && self.logs.clock().ms() > wall.0 + EPS_MS / 2 {
            self.ctx.request_replica_id(NewReplicaId::ClockStepped, 0);
        }
    }

    fn on_local(&mut self, local: Local) {
        let (ctx, logs, own) = (&mut self.ctx, &mut self.logs, &mut self.loads.own);
        let version = own.version();
        match local {
            Local::Load { worker, load } => _ = own.set_load(worker, load),
            Local::Pending(sets) => {
                if own.set_pending(sets) {
                    logs.schedule_push(ctx.now);
                }
            }
            Local::Register(register) => {
                if own.named.set(register) {
                    logs.schedule_push(ctx.now);
                }
            }
            Local::Listed { worker, is_listed } => _ = own.set_listed(worker, is_listed),
            Local::CanReadEvents { worker, can } => {
                own.set_can_read_events(worker.clone(), can);
                self.events.set_readable(ctx, logs, worker, can);
            }
            Local::FeedOp(op) => {
                self.pace.record_activity(ctx.now);
                self.events.on_op(ctx, logs, *op);
            }
            Local::FeedReport { worker, report } => self.events.on_report(ctx.now, &worker, report),
            Local::RequestHandOff { worker } => {
                let givers = self
                    .observer
                    .subscribers(&worker, |seen| can_hand_off(seen.report.health));
                let givers: Vec<_> = givers
                    .into_iter()
                    .filter(|peer| self.members.is_live(*peer))
                    .collect();
                self.events.request_hand_off(ctx, worker, &givers);
            }
            Local::HandOff { to, worker, state } => {
                self.events
                    .on_export(ctx, logs, &mut self.repair.donor.budget, to, worker, state);
            }
            Local::RoutingStats(stats) => self.observer.routing = Some(*stats),
            Local::Leave => return self.leave(),
            Local::Place { .. }
            | Local::Probed { .. }
            | Local::Removed { .. }
            | Local::Reset { .. }
            | Local::RaiseIncarnation { .. }
            | Local::Labelled { .. } => {
                if let Local::Probed { worker, .. } | Local::Removed { worker } = &local {
                    own.set_listed(worker.clone(), matches!(local, Local::Probed { .. }));
                }
                self.workers.on_local(
                    ctx,
                    logs,
                    local,
                    self.repair.has_joined(),
                    self.clock.allows_ops(),
                );
            }
        }
        if self.loads.own.version() != version {
            self.pace.record_activity(self.ctx.now);
            self.logs.schedule_push(self.ctx.now);
        }
    }

    /// Announces a graceful shutdown.
    fn leave(&mut self) {
        if !self.workers.has_left {
            self.logs
                .push(&mut self.ctx, &self.members.open(), &self.loads.own);
            self.workers.has_left = true;
            for peer in self.members.accepted() {
                self.send_exchange(peer);
            }
        }
    }

    fn on_link(&mut self, link: Link) {
        let replica_id = link.replica_id();
        if replica_id == self.ctx.replica_id {
            return;
        }
        match link {
            Link::Up(_) => self.link_up(replica_id),
            Link::Down(_) => self.link_down(replica_id),
            Link::Probe(_) => self.members.schedule_exchange(replica_id, self.ctx.now),
            Link::Blocked(_) | Link::Writable(_) => {
                if let Some(peer) = self.members.peers.get_mut(&replica_id) {
                    peer.is_blocked = link == Link::Blocked(replica_id);
                    self.logs.schedule_push(self.ctx.now);
                }
            }
        }
    }

    /// Adds a peer. A full mesh keeps its oldest replica IDs. If the order of arrival decided, two gateways that
    /// compete for one place could each keep a part of the links forever.
    fn link_up(&mut self, replica_id: ReplicaId) {
        self.link_down(replica_id);
        if self.members.peers.len() >= self.ctx.sizes.peers {
            let newest = self
                .members
                .peers
                .keys()
                .copied()
                .fold(replica_id, Ord::max);
            self.close_surplus(newest);
            if newest == replica_id {
                return;
            }
        }
        self.members.add(replica_id, self.ctx.now);
    }

    /// Closes a link for which there is no room.
    fn close_surplus(&mut self, peer: ReplicaId) {
        // Otherwise, this gateway is the one beyond the limit, and the peer may be a member.
        if peer > self.ctx.replica_id {
            let gateways_max = self.ctx.sizes.peers as u64 + 1;
            self.ctx.send(
                peer,
                Class::Control,
                &Message::MeshFull(MeshFull { gateways_max }),
            );
            // If it counted as unreachable, the members would route as in a partition.
            self.observer.directory.set_left(peer);
        }
        self.link_down(peer);
        self.ctx.output(Output::Close { peer });
    }

    /// A peer is lost: all state of its link is discarded.
    fn link_down(&mut self, replica_id: ReplicaId) {
        let Some(peer) = self.members.get(replica_id) else {
            return;
        };
        self.observer.has_changes |= peer.is_accepted();
        if self.members.is_live(replica_id) {
            self.loads.clear_peer_load(&mut self.ctx, replica_id);
        }
        self.loads.forget_peer(replica_id);
        self.clock.forget_peer(replica_id);
        self.repair.on_link_down(&mut self.ctx, replica_id);
        self.events
            .on_link_down(&mut self.ctx, &mut self.logs, replica_id);
        self.logs.forget_peer(replica_id);
        self.members.remove(replica_id);
    }

    fn on_member(&mut self, member: Member) {
        let (replica_id, is_up) = match member {
            Member::Up(replica_id) => (replica_id, true),
            Member::Down(replica_id) => (replica_id, false),
        };
        let was_live = self.members.is_live(replica_id);
        let Some(peer) = self.members.peers.get_mut(&replica_id) else {
            return;
        };
        peer.member = Some(is_up);
        self.pace.record_activity(self.ctx.now);
        match (was_live, self.members.is_live(replica_id)) {
            (true, false) => self.loads.clear_peer_load(&mut self.ctx, replica_id),
            (false, true) => self.loads.restore_peer_load(&mut self.ctx, replica_id),
            _ => {}
        }
    }

    /// Pushes ops and runs maintenance, if they are due. Returns whether maintenance ran.
    fn on_timers(&mut self) -> bool {
        if self.logs.push_at().is_some_and(|at| at <= self.ctx.now) {
            self.logs
                .push(&mut self.ctx, &self.members.open(), &self.loads.own);
        }
        let is_due = self.maintenance_at <= self.ctx.now;
        if is_due {
            self.maintain();
        }
        is_due
    }

    fn maintain(&mut self) {
        let (ctx, logs, members) = (&mut self.ctx, &mut self.logs, &mut self.members);
        self.clock.compare(ctx, |peer| members.is_live(peer));
        logs.drain_all(ctx);
        logs.repeat_content_requests(ctx, &members.accepted());
        if self.repair.has_joined() {
            logs.pull(ctx, members.retry_ms(), |worker| {
                self.events.is_fetching(worker)
            });
        }
        self.repair.maintain(ctx, logs, members);
        let is_ready = self.repair.has_joined() && !self.workers.has_left;
        self.events
            .maintain(ctx, logs, members, &self.loads, &self.config, is_ready);
        let may_expire = self.repair.phase() == Phase::Clean
            && self.clock.state() == ClockState::Good
            && is_ready;
        if may_expire && self.expiry_at <= ctx.now {
            self.expiry_at = ctx.now.plus_ms(EXPIRY_MS);
            expire_idle(ctx, logs, members, &self.config);
            self.workers
                .remove_unlisted(ctx, logs, members, &self.loads, &self.config);
            self.workers.trim(ctx.now);
            self.observer.trim(ctx.now, members.accepted());
        }
    }

    /// Sends the summary if it is due.
    fn send_summary(&mut self) {
        self.observer.has_changes |= std::mem::take(&mut self.events.has_changes);
        if self.observer.is_due(self.ctx.now, self.members.groups()) {
            let summary = self.summary(self.ctx.now);
            let heartbeat = self.pace.heartbeat(self.ctx.now);
            self.observer.send(
                &mut self.ctx,
                &self.logs,
                summary,
                &self.members.accepted(),
                heartbeat,
            );
        }
    }

    /// Ends a turn: passes changes to the host and reports changes of the phase.
    fn finish_turn(&mut self) {
        let may_publish =
            self.repair.has_joined() && !self.workers.has_left && self.clock.allows_ops();
        if may_publish {
            self.events.remove_cleared(&mut self.ctx, &mut self.logs);
        }
        self.logs.emit_changes(&mut self.ctx);
        self.events.on_conflicts(&mut self.ctx, &mut self.logs);
        self.repair.meet_targets(self.ctx.now, &self.logs);
        if self.repair.has_joined() && self.workers.has_waiting() {
            self.workers
                .handle_waiting(&mut self.ctx, &mut self.logs, self.clock.allows_ops());
            self.logs.emit_changes(&mut self.ctx);
        }
        let phase = self.repair.phase();
        if phase == self.last_phase {
            return;
        }
        if self.last_phase == Phase::Joining {
            // When a large mesh starts, these wait for a free donor.
            self.members.exchange_with_joining(self.ctx.now);
        }
        self.last_phase = phase;
        self.observer.has_changes = true;
        match phase {
            Phase::Joining => {}
            Phase::Clean => self.ctx.record_event(MeshEvent::Clean),
            Phase::Dirty => self.ctx.record_event(MeshEvent::Dirty),
        }
    }
}

/// What hosts and the simulator read from a node.
impl Node {
    /// Returns the replica ID of the node.
    #[must_use]
    pub const fn replica_id(&self) -> ReplicaId {
        self.ctx.replica_id
    }

    /// Returns the phase of the replica.
    #[must_use]
    pub fn phase(&self) -> Phase {
        self.repair.phase()
    }

    /// Returns whether replica, load and links have not changed for some seconds. Named registers do not count.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.pace.is_idle(self.ctx.now)
    }

    /// Returns the state of the local clock.
    #[must_use]
    pub const fn clock(&self) -> ClockState {
        self.clock.state()
    }

    /// Returns the node's configuration.
    #[must_use]
    pub const fn config(&self) -> &NodeConfig {
        &self.config
    }

    /// Returns the replica.
    #[must_use]
    pub const fn replica(&self) -> &Replica {
        &self.logs.replica
    }

    /// Returns the vector.
    #[must_use]
    pub const fn vector(&self) -> &VersionVector {
        &self.logs.vector
    }

    /// Returns the status of the node and its peers.
    #[must_use]
    pub fn status(&self, now: MonoTime) -> Status {
        self.components().status(now)
    }

    /// Returns the summary that the node sends to its peers, without workers.
    #[must_use]
    pub fn summary(&self, now: MonoTime) -> Summary {
        self.components().summary(now)
    }

    /// Returns all data about the mesh. O(holders).
    #[must_use]
    pub fn view(&self, now: MonoTime) -> MeshView {
        self.components().view(now)
    }

    /// Returns one page of the replica. The work is bounded by the size of the page and the number of replica IDs.
    #[must_use]
    pub fn inspect(&self, query: &Query) -> Page {
        pages::page(&self.components(), query)
    }

    const fn components(&self) -> Components<'_> {
        Components {
            config: &self.config,
            ctx: &self.ctx,
            members: &self.members,
            clock: &self.clock,
            logs: &self.logs,
            repair: &self.repair,
            events: &self.events,
            loads: &self.loads,
            observer: &self.observer,
        }
    }

    /// Returns the role of the gateway for a worker's feed.
    #[must_use]
    pub fn feed_role(&self, worker: &WorkerId) -> Role {
        self.events.role(worker)
    }

    /// Test hook for real processes: from now on, placements are counted as applied but not applied. Repair does not
    /// correct this.
    #[cfg(feature = "mutants")]
    pub const fn lose_placements(&mut self) {
        self.logs.loses_placements = true;
    }

    /// Returns the retained ops of the node's own log from number `from` on, for the simulator's record of all ops.
    #[must_use]
    pub fn own_ops(&self, from: u64) -> Vec<(u64, Op)> {
        let replica_id = self.ctx.replica_id;
        let ops = self.logs.gateways.retained_from(&replica_id, from);
        ops.map(|op| {
            (
                op.position,
                decode_op(&op.bytes, replica_id).expect("an own op decodes"),
            )
        })
        .collect()
    }

    /// Returns the bytes of retained ops, for the simulator.
    #[must_use]
    pub const fn retained_bytes(&self) -> usize {
        self.logs.gateways.retained_bytes() + self.logs.feeds.retained_bytes()
    }

    /// Returns the number of ops that were received and wait, for the simulator.
    #[must_use]
    pub const fn held_ops(&self) -> u64 {
        self.logs.gateways.held_ops() + self.logs.feeds.held_ops()
    }

    /// Returns the bytes of ops that were received and wait, for the simulator.
    #[must_use]
    pub const fn held_bytes(&self) -> usize {
        self.logs.gateways.held_bytes() + self.logs.feeds.held_bytes()
    }

    /// Returns whether an op waits until the local clock reaches its timestamp, for the simulator.
    #[must_use]
    pub fn waits_for_clock(&self) -> bool {
        self.logs.waits_for_clock(&self.ctx)
    }
}

/// Passes each received frame to the component that handles it.
impl Node {
    fn on_received(&mut self, from: ReplicaId, frame: &Bytes) {
        if self.members.get(from).is_none() {
            return;
        }
        let message = match Message::decode(frame) {
            Ok(message) => message,
            Err(RefuseFrame::NewerVersion { got }) => {
                return self
                    .ctx
                    .record_event(MeshEvent::NewerVersion { peer: from, got });
            }
            Err(RefuseFrame::Malformed { offset }) => return self.ctx.malformed(from, offset),
        };
        if let Message::Exchange(exchange) = message {
            self.on_exchange(from, &exchange);
            self.observer
                .directory
                .on_exchange(self.ctx.now, &self.members, from);
        } else if let Message::OtherCluster(message) = message {
            self.on_refusal(from, &message);
        } else if let Message::MeshFull(_) = message {
            self.members.full_peer = Some((from, self.ctx.now));
            self.pace.record_activity(self.ctx.now);
        } else if self.members.is_accepted(from) {
            // Frames of another class can overtake the first exchange. They are ignored.
            self.on_message(from, message);
        }
    }

    fn on_message(&mut self, from: ReplicaId, message: Message) {
        let (ctx, logs) = (&mut self.ctx, &mut self.logs);
        match message {
            Message::Exchange(_) | Message::OtherCluster(_) | Message::MeshFull(_) => {}
            Message::Ops(ops) => {
                if !ops.loads.is_empty() {
                    self.pace.record_activity(ctx.now);
                }
                let is_live = self.members.is_live(from);
                self.loads.on_rows(ctx, from, &ops.loads, is_live);
                self.loads.on_registers(ctx, from, &ops.registers, is_live);
                if !self.loads.on_pending(ctx, from, &ops.pending, is_live) {
                    ctx.malformed(from, 0);
                } else if let Err(error) = logs.on_ops(ctx, from, *ops) {
                    ctx.malformed(from, error.offset);
                }
            }
            Message::Pull(pull) => {
                if !logs.on_pull(ctx, from, &pull) {
                    ctx.malformed(from, 0);
                }
            }
            Message::Trimmed(trimmed) => match logs.on_trimmed(from, &trimmed) {
                Some(gone) => {
                    if !gone.replica_ids.is_empty() {
                        self.repair
                            .on_trimmed(ctx, logs, &self.members, from, gone.replica_ids);
                    }
                    gone.feeds
                        .into_iter()
                        .for_each(|worker| self.events.fetch_feed(ctx, worker, from));
                }
                None => ctx.malformed(from, 0),
            },
            Message::ContentRequest(request) => {
                if !logs.on_content_request(ctx, from, &request) {
                    ctx.malformed(from, 0);
                }
            }
            Message::Content(content) => {
                self.repair.on_content(from, content.chunks.len());
                match logs.on_content(ctx, from, &content) {
                    Ok(true) => self.repair.start(ctx, logs, from, RepairReason::Unresolved),
                    Ok(false) => {}
                    Err(error) => ctx.malformed(from, error.offset),
                }
            }
            Message::RepairRequest(request) => {
                self.repair
                    .on_request(ctx, logs, &self.members, from, &request)
            }
            Message::RepairReply(reply) => {
                self.repair
                    .on_reply(ctx, logs, &mut self.members, from, &reply)
            }
            Message::RepairDeferred(message) => {
                self.repair
                    .on_deferred(ctx, logs, &mut self.members, from, &message)
            }
            Message::RepairEnd(end) => self.repair.on_end(&mut self.members, from, &end),
            Message::TransferRequest(request) => {
                self.events
                    .on_request(ctx, logs, &mut self.repair.donor.budget, from, &request);
            }
            Message::TransferChunk(chunk) => self.events.on_chunk(ctx, logs, from, &chunk),
            Message::Summary(summary) => {
                if !self.observer.on_summary(ctx.now, from, *summary) {
                    ctx.malformed(from, 0);
                }
            }
        }
    }
}

/// Exchanges: each gateway sends every peer its clock, phase, digest and the changed part of its vector. It does so
/// four times a second while these change, and otherwise with each heartbeat.
///
/// Exchanges reveal gaps (the peer counts ops that are missing here), clocks that are wrong, and replicas that differ
/// although their vectors are equal. Entries of feeds that this gateway does not read follow only every few seconds:
/// the gateways that read them report every change.
///
/// With 2,000 busy feeds and 64 gateways, the longer period for feeds reduces the traffic of
/// exchanges by a factor of about 30. Exchanges also contain a digest of each feed that changed. If
/// two states of a feed have the same key but different digests, this is reported, and the
/// publisher opens a generation.
impl Node {
    /// Sends an exchange.
    fn send_exchange(&mut self, to: ReplicaId) {
        let phase = self.repair.phase();
        let reported = if mutant::is_active("advertises-while-dirty") && phase == Phase::Dirty {
            Phase::Clean
        } else {
            phase
        };
        let digest = self.logs.replica.digest().0.to_be_bytes();
        let groups = self.members.groups();
        let Some(peer) = self.members.peers.get_mut(&to) else {
            return;
        };
        let (replica_ids, replica_ids_sent) = self
            .logs
            .vector
            .replica_ids_since(peer.sent.replica_ids, REPLICA_IDS_PER_FRAME);
        // Entries of all feeds follow only every few seconds, those of feeds that this gateway reads with every
        // exchange.
        let own = peer.sent.feeds_at > self.ctx.now;
        let sent = if own {
            &mut peer.sent.own_feeds
        } else {
            &mut peer.sent.feeds
        };
        let (feeds, feeds_sent) = self.logs.vector.feeds_since(*sent, FEEDS_PER_FRAME, own);
        *sent = feeds_sent;
        let version = self.logs.vector.version();
        if !own && feeds_sent == version {
            let is_first = peer.sent.feeds_at == MonoTime::default();
            let periods = if is_first {
                1 + to.0 as u64 % groups
            } else {
                groups
            };
            (peer.sent.own_feeds, peer.sent.feeds_at) =
                (version, self.ctx.now.plus_ms(periods * OTHER_FEEDS_MS));
        }
        let row = |(worker, key, digest)| FeedRow::new(worker, Some(key), digest);
        let feeds = feeds.into_iter().map(row).collect();
        peer.sent.replica_ids = replica_ids_sent;
        let last = peer.last;
        if replica_ids_sent < version || feeds_sent < version {
            // The rest of a long vector follows at once.
            self.members.schedule_exchange(to, self.ctx.now);
        }
        let exchange = Exchange {
            name: self.config.name.to_string(),
            cluster: self.config.cluster.clone(),
            block_bytes: self.config.block_bytes,
            wall_ms: self.ctx.wall.0,
            mono_us: self.ctx.now.us.max(1),
            echo_us: last.map_or(0, |last| last.mono_us),
            held_us: last.map_or(0, |last| self.ctx.now.us.saturating_sub(last.at.us)),
            phase: reported as u8,
            digest: ByteBuf::from(if reported == Phase::Clean {
                digest.to_vec()
            } else {
                Vec::new()
            }),
            vector: self.logs.vector.hash(),
            watermark: self.logs.vector.watermark().into(),
            replica_ids: ByteBuf::from(encode_replica_ids(replica_ids)),
            feeds,
            content: self.logs.content.to_confirm(to),
            reads_events: self.events.can_read_any(),
            leaves: self.workers.has_left,
            #[cfg(feature = "next-wire")]
            added: crate::wire::added(),
        };
        self.ctx
            .send(to, Class::Control, &Message::Exchange(Box::new(exchange)));
    }

    /// Handles an exchange. The first one decides whether the peer is accepted.
    fn on_exchange(&mut self, from: ReplicaId, exchange: &Exchange) {
        let (Ok(name), Some(phase), Some(replica_ids), Some(digest)) = (
            GatewayName::new(&exchange.name),
            Phase::ALL.get(usize::from(exchange.phase)).copied(),
            decode_replica_ids(&exchange.replica_ids),
            decode_digest(&exchange.digest),
        ) else {
            return self.ctx.malformed(from, 0);
        };
        if exchange.cluster != self.config.cluster {
            return self.refuse(from, name, &exchange.cluster);
        }
        // A gateway below its watermark takes a new replica ID. A wrong watermark would end all replica IDs of the
        // mesh.
        if ReplicaId::from(exchange.watermark) >= from {
            return self.ctx.malformed(from, 0);
        }
        if !self.accept(from, name, exchange.block_bytes) {
            return;
        }
        self.read_clock(from, exchange);
        if exchange.echo_us > 0 {
            // The peer has received an exchange of this gateway, and accepted it.
            self.logs.open_push(self.ctx.now, from);
        }
        let (at, mono_us) = (self.ctx.now, exchange.mono_us);
        let (vector, reads_events, leaves) =
            (exchange.vector, exchange.reads_events, exchange.leaves);
        if let Some(peer) = self.members.peers.get_mut(&from) {
            peer.has_accepted |= exchange.echo_us > 0;
            // These decide whether the peer can own feeds.
            let before = peer.last.map(|it| (it.phase, it.reads_events, it.leaves));
            if before != Some((phase, reads_events, leaves)) {
                self.pace.record_activity(at);
            }
            peer.last = Some(LastExchange {
                at,
                mono_us,
                phase,
                digest,
                vector,
                reads_events,
                leaves,
            });
        }
        self.logs
            .raise_watermark(&mut self.ctx, exchange.watermark.into());
        if !self.read_vector(from, &replica_ids, &exchange.feeds) {
            return self.ctx.malformed(from, 0);
        }
        self.logs.content.confirm(from, exchange.content);
        self.compare_digests(from);
    }

    fn refuse(&mut self, peer: ReplicaId, name: GatewayName, theirs: &str) {
        let theirs: String = theirs
            .chars()
            .filter(|c| !c.is_control())
            .take(64)
            .collect();
        if self.config.expect_peers && !self.members.has_met {
            // Both sides refuse each other at the same time, so the peer's refusal may not arrive.
            self.members.refused = Some(theirs.clone());
        }
        self.ctx
            .record_event(MeshEvent::OtherCluster { peer, name, theirs });
        let cluster = self.config.cluster.clone();
        self.ctx.send(
            peer,
            Class::Control,
            &Message::OtherCluster(OtherCluster { cluster }),
        );
        self.ctx.output(Output::Close { peer });
    }

    /// Handles a refusal by a peer of another cluster.
    fn on_refusal(&mut self, peer: ReplicaId, message: &OtherCluster) {
        let theirs: String = message
            .cluster
            .chars()
            .filter(|c| !c.is_control())
            .take(64)
            .collect();
        self.members.refused = Some(theirs.clone());
        self.ctx.record_event(MeshEvent::RefusedBy { peer, theirs });
        self.ctx.output(Output::Close { peer });
    }

    /// Returns whether the peer takes part from now on.
    fn accept(&mut self, from: ReplicaId, name: GatewayName, block_bytes: u32) -> bool {
        let Some(peer) = self.members.peers.get_mut(&from) else {
            return false;
        };
        if peer.is_accepted() {
            return true;
        }
        self.logs.content.open(from);
        self.observer.has_changes = true;
        peer.name = Some(name.clone());
        self.members.schedule_exchange(from, self.ctx.now);
        self.members.has_met = true;
        self.members.refused = None;
        if name == self.config.name {
            self.ctx.record_event(MeshEvent::SameName {
                peer: from,
                name: name.clone(),
            });
        }
        if block_bytes != self.config.block_bytes {
            self.ctx.record_event(MeshEvent::OtherBlockSize {
                peer: from,
                name,
                theirs: block_bytes,
            });
        }
        true
    }

    fn read_clock(&mut self, from: ReplicaId, exchange: &Exchange) {
        let now = self.ctx.now;
        let travelled = now
            .us
            .checked_sub(exchange.echo_us)
            .and_then(|us| us.checked_sub(exchange.held_us));
        if let Some(rtt_us) = travelled.filter(|_| exchange.echo_us > 0) {
            self.clock.read(now, from, WallMs(exchange.wall_ms), rtt_us);
            if let Some(peer) = self.members.peers.get_mut(&from) {
                peer.rtt_us = Some(rtt_us);
            }
        }
        // A median for each exchange would take time in proportion to the square of the mesh.
        if !self.clock.is_confirmed_by(&self.ctx, from) {
            self.clock
                .compare(&mut self.ctx, |peer| self.members.is_live(peer));
        }
    }

    /// Records which ops the peer has and this node does not. Returns `false` if a feed entry is invalid.
    fn read_vector(
        &mut self,
        from: ReplicaId,
        replica_ids: &[(ReplicaId, u64)],
        feeds: &[FeedRow],
    ) -> bool {
        for (replica_id, seq) in replica_ids {
            let own = self.logs.vector.seq(*replica_id);
            if *replica_id == self.ctx.replica_id && *seq > own {
                self.ctx.request_replica_id(NewReplicaId::Restored, 0);
                return true;
            }
            if *seq > own && *replica_id > self.logs.vector.watermark() {
                self.logs
                    .gateways
                    .claim(self.ctx.now, from, replica_id, *seq);
            } else {
                self.logs.gateways.forget_claim(from, replica_id);
            }
        }
        for row in feeds {
            let Some((worker, Some(key))) = row.read() else {
                return false;
            };
            self.logs
                .on_feed_position(&self.ctx, from, &worker, key, row.digest);
        }
        true
    }

    /// Equal clean vectors must have equal digests (I1). Otherwise an op was lost with its writer, or there is a bug.
    ///
    /// A lost op can also keep the vectors different: a new incarnation removes the entry of the worker's feed, and no
    /// peer can pull that removal. So a difference that does not change starts a session, too (I10).
    fn compare_digests(&mut self, from: ReplicaId) {
        let Some(peer) = self.members.peers.get_mut(&from) else {
            return;
        };
        let Some(last) = peer.last else { return };
        let own = self.logs.replica.digest();
        let differs = self.repair.phase() == Phase::Clean
            && last.phase == Phase::Clean
            && last.digest != Some(own);
        let digests = last.digest.filter(|_| differs).map(|theirs| [own, theirs]);
        let is_stuck = peer.track_difference(digests, self.ctx.now);
        let is_mismatch = differs && last.vector == self.logs.vector.hash();
        if is_mismatch {
            self.ctx
                .record_event(MeshEvent::DigestMismatch { peer: from });
        }
        if is_mismatch || (is_stuck && !self.waits_for_clock()) {
            self.repair
                .on_mismatch(&mut self.ctx, &self.logs, &self.members, from);
        }
    }
}

/// Returns `Some(None)` for an empty digest and `None` for an invalid one.
fn decode_digest(bytes: &[u8]) -> Option<Option<Digest>> {
    if bytes.is_empty() {
        return Some(None);
    }
    bytes
        .try_into()
        .ok()
        .map(|bytes| Some(Digest(u128::from_be_bytes(bytes))))
}

#[cfg(test)]
mod tests;
