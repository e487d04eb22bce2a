//! A mesh member as a value: inputs in, outputs out, time as an argument. This file only dispatches.
//!
//! Each component owns its state and receives the parts of the others that it needs: `members` (peers and links), `clock`, `log`
//! (replica, vector, ops), `repair` (sessions and the phase of the replica), `events` (engine feeds), `load`, `workers` (local
//! events), `idle_placements`, `observe` (data for operators). `exchange` connects several of them.
//!
//! Not here: received frames (`frames`), sockets, threads, clocks, logging.

use covey_crdt::id::ReplicaId;
use covey_crdt::mutant;
use covey_crdt::timestamp::WallMs;

use crate::clock::Clock;
use crate::context::Context;
use crate::events::{Events, can_hand_off};
use crate::idle_placements::expire_idle;
use crate::input::{Input, Link, Local, Member, MonoTime};
use crate::limits::{EPS_MS, EXPIRY_MS, MAINTENANCE_MS, PEERS_MAX, Sizes};
use crate::load::Loads;
use crate::log::Logs;
use crate::members::Members;
pub use crate::node_config::NodeConfig;
use crate::observe::gossip::Observer;
use crate::observe::mesh_event::{ClockState, MeshEvent};
use crate::output::{NewReplicaId, Output};
use crate::phase::Phase;
use crate::repair::Repair;
pub use crate::repair::{Restore, RestoreError, Save};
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
            maintenance_at: now.plus_ms(MAINTENANCE_MS),
            expiry_at: now.plus_ms(EXPIRY_MS),
            last_phase: Phase::Joining,
            config,
        };
        node.set_sizes(Sizes::default());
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
        // Exchanges and summaries follow the complete turn, so that they describe a state that the host has seen (I12).
        if !self.ctx.is_halted {
            for peer in self.members.due_exchanges(&mut self.ctx) {
                self.send_exchange(peer);
            }
        }
        if has_maintained {
            self.send_summary();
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

    /// Starts a new replica ID after [`Output::NewReplicaId`], when all links are closed. The node keeps its replica, except after
    /// [`NewReplicaId::ClockStepped`].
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
            Local::Listed { worker, is_listed } => _ = own.set_listed(worker, is_listed),
            Local::CanReadEvents { worker, can } => {
                own.set_can_read_events(worker.clone(), can);
                self.events.set_readable(ctx, logs, worker, can);
            }
            Local::FeedOp(op) => self.events.on_op(ctx, logs, *op),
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
            Link::Up(_) if self.members.peers.len() < PEERS_MAX => {
                self.link_down(replica_id);
                self.members.add(replica_id, self.ctx.now);
                self.observer.has_news = true;
            }
            Link::Up(_) => self.ctx.output(Output::Close { peer: replica_id }),
            Link::Down(_) => {
                self.link_down(replica_id);
                self.observer.has_news = true;
            }
            Link::Blocked(_) | Link::Writable(_) => {
                if let Some(peer) = self.members.peers.get_mut(&replica_id) {
                    peer.is_blocked = link == Link::Blocked(replica_id);
                    self.logs.schedule_push(self.ctx.now);
                }
            }
        }
    }

    /// A peer is lost: all state of its link is discarded.
    fn link_down(&mut self, replica_id: ReplicaId) {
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
            self.maintenance_at = self.ctx.now.plus_ms(MAINTENANCE_MS);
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
            self.observer.trim(ctx.now);
        }
    }

    /// Sends the summary if it is due.
    fn send_summary(&mut self) {
        self.observer.has_news |= std::mem::take(&mut self.events.has_news);
        if self.observer.is_due(self.ctx.now, self.members.groups()) {
            let summary = self.summary(self.ctx.now);
            self.observer
                .send(&mut self.ctx, &self.logs, summary, &self.members.accepted());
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
        self.last_phase = phase;
        self.observer.has_news = true;
        match phase {
            Phase::Joining => {}
            Phase::Clean => self.ctx.record_event(MeshEvent::Clean),
            Phase::Dirty => self.ctx.record_event(MeshEvent::Dirty),
        }
    }
}

mod frames;
mod read;
#[cfg(test)]
mod tests;
