//! [`Node`]: one gateway's instance of the mesh protocol, as a sans-I/O state machine.
//!
//! The host calls [`Node::handle`] with an input and the current time, drains [`Node::poll_output`], and waits for the
//! next input or for [`Node::next_deadline`]. One call to `handle` is a *turn*. The node mostly dispatches to its
//! components, each of which owns its state and borrows what it needs from the others.
//!
//! This file relies on the following terms. The [crate documentation](crate) explains how they fit together.
//!
//! - The *replica* records which worker has which prompts cached. It changes by applying *ops* from logs, and the
//!   *version vector* records how far each log has been applied.
//! - Each gateway writes one log under its *replica ID*. IDs are ordered by start time, and version vectors drop those
//!   at or below a *watermark*. A node that needs a new ID is *halted* until the host supplies one.
//! - A *feed* is the log that a *subscriber* derives from a worker's KV events.
//! - An *exchange* is the periodic message that carries a gateway's clock, phase, digest and version vector.
//! - *Repair* is anti-entropy: fetching missing state from a peer, the *donor*. A replica's *phase* is *joining* at
//!   startup, *clean* while its version vector describes it exactly, and *dirty* while it has repaired state that the
//!   vector does not count yet.

mod pace;
mod saved;

use bytes::Bytes;
use covey_crdt::codec::decode_op;
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::mutant;
use covey_crdt::op::Op;
use covey_crdt::replica::Replica;
use covey_crdt::timestamp::{MeshMs, WallMs};

use self::pace::Pace;
use self::saved::SavedTimes;
pub use self::saved::{MalformedSection, Restore, Save, convert_format_1};
use crate::class::Class;
use crate::clock::{MeshClock, Verdict};
use crate::context::Context;
use crate::exchange::{Advertised, Exchanges, OwnState, on_cluster_refusal};
use crate::feeds::{Feeds, can_hand_off};
use crate::input::{Input, Link, Local, Member};
use crate::limits::{EXPIRY_PERIOD, MAINTENANCE_PERIOD, REPLICA_AHEAD_MAX, Sizes};
use crate::log::{Logs, answer_content_request};
use crate::members::Members;
use crate::mesh_event::{MeshEvent, RepairReason};
pub use crate::node_config::NodeConfig;
use crate::observe::components::Components;
pub use crate::observe::directory::Directory;
use crate::observe::observer::Observer;
use crate::observe::pages;
use crate::output::{NewReplicaId, Output};
use crate::phase::Phase;
use crate::repair::Repair;
use crate::reports::inspection::{Page, Query};
use crate::reports::seeds::SeedView;
use crate::reports::status::{LinkQuality, Status};
use crate::reports::summary::{MeshView, Summary};
use crate::soft_state::loads::Loads;
use crate::subscriber::Role;
use crate::time::{MonoTime, millis};
use crate::version_vector::VersionVector;
use crate::wire::{ContentReply, Exchange, FrameRejection, MeshFull, Message, Ops, PullEnd};
use crate::workers::Workers;
use crate::workers::idle_placements::{expire_idle, expires_in_step};
use crate::workers::salvage::Salvage;
use crate::workers::unlisted::Unlisted;

/// The protocol state of one mesh member.
#[derive(Clone, Debug)]
pub struct Node {
    pub(crate) config: NodeConfig,
    pub(crate) ctx: Context,
    /// Linked peers, and what each last reported.
    pub(crate) members: Members,
    /// When to send each peer an exchange, and what it has been sent.
    exchanges: Exchanges,
    /// Mesh time, from which timestamps are taken.
    pub(crate) clock: MeshClock,
    /// The replica, its version vector and the op logs.
    pub(crate) logs: Logs,
    /// Repair sessions, which also determine the replica's phase.
    pub(crate) repair: Repair,
    /// Feed ownership and publishing.
    pub(crate) feeds: Feeds,
    /// Soft state: load, pending prompts and named registers.
    pub(crate) loads: Loads,
    /// Converts local events about workers into ops.
    pub(crate) workers: Workers,
    /// The operators' commands and stored responses that the replica may have lost.
    salvage: Salvage,
    /// The times of the state files that the node started from.
    saved: Option<SavedTimes>,
    /// Whether the replica has to be discarded, because mesh time has stepped back.
    is_replica_ahead: bool,
    /// Removes the workers that are gone.
    unlisted: Unlisted,
    /// The summaries that gateways send each other for dashboards.
    pub(crate) observer: Observer,
    /// Slows periodic work down to a heartbeat while the node is idle.
    pace: Pace,
    next_maintenance_at: MonoTime,
    next_expiry_at: MonoTime,
    /// The phase at the end of the latest turn.
    last_phase: Phase,
}

impl Node {
    /// Creates a node. `seed` drives all its random choices, so the same seed and inputs produce the same outputs.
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
            exchanges: Exchanges::default(),
            clock: MeshClock::new(now, wall),
            logs: Logs::default(),
            repair: Repair::new(now, config.expect_peers),
            feeds: Feeds::default(),
            loads: Loads::default(),
            workers: Workers::default(),
            salvage: Salvage::default(),
            saved: None,
            is_replica_ahead: false,
            unlisted: Unlisted::default(),
            observer: Observer::default(),
            pace: Pace::default(),
            next_maintenance_at: now + MAINTENANCE_PERIOD,
            next_expiry_at: now + EXPIRY_PERIOD,
            last_phase: Phase::Joining,
            config,
        };

        node.set_sizes(Sizes::default());
        node.pace.record_activity(now);
        node.ctx.output(Output::Time(node.ctx.time));
        node.finish_turn();
        node
    }

    /// Lowers the node's limits for a simulation. Must be called before the first input.
    pub fn set_sizes(&mut self, sizes: Sizes) {
        let sizes = sizes.bounded();
        self.ctx.sizes = sizes;
        self.logs.replica.set_tombstones_max(sizes.tombstones);
        self.logs.replica.set_unused_max(sizes.unused_blocks);
    }

    /// Takes over the known gateways of a node that this one replaces, so that unreachable peers are still reported.
    /// Must be called before the first input. Both nodes must use the same monotonic clock.
    pub fn set_directory(&mut self, directory: Directory) {
        self.observer.directory = directory;
    }

    /// Tells the node what the seeds resolve to, which determines the gateways that its status expects.
    pub fn set_seeds(&mut self, seeds: SeedView) {
        self.observer.directory.set_seeds(self.ctx.now, seeds);
    }

    /// Records the transport's measurements of a link, for the status and the summaries. Unlinked peers are ignored.
    pub fn set_link_quality(&mut self, peer: ReplicaId, quality: LinkQuality) {
        if let Some(peer) = self.members.peers.get_mut(&peer) {
            peer.quality = Some(quality);
        }
    }

    /// Handles an input and runs any timers that are due. The outputs are available from [`Self::poll_output`].
    pub fn handle(&mut self, now: MonoTime, wall: WallMs, input: Input) {
        if self.ctx.is_halted {
            return self.on_input_while_halted(input);
        }

        self.set_time(now, wall);
        self.pace.advance(&self.ctx);

        // Trim before handling the input, so that this turn's ops are retained at least until the next turn.
        if self.next_maintenance_at <= now {
            self.logs.trim(&self.ctx);
        }

        // Any step can halt the node.
        self.on_input(input);
        let ran_maintenance = !self.ctx.is_halted && self.run_timers();

        self.finish_turn();
        self.update_pace(ran_maintenance);

        // Exchanges and summaries go last, so that peers only hear about state that the host has also seen (I12).
        if !self.ctx.is_halted {
            self.send_due_exchanges();
        }
        if ran_maintenance {
            self.send_summary_if_due();
        }
    }

    /// Reschedules exchanges and maintenance according to how active the node was in this turn.
    fn update_pace(&mut self, ran_maintenance: bool) {
        let now = self.ctx.now;

        let state = self.advertised(self.last_phase);
        let quiet_period_ended = self.pace.record_state(now, state);
        if quiet_period_ended {
            self.exchanges.resume(&mut self.ctx);
        }

        let has_unfinished_work = self.observer.has_changes
            || self.feeds.has_changes
            || self.feeds.has_chunks_ready()
            || self.logs.gateways.is_incomplete()
            || self.logs.feeds.is_incomplete();
        if has_unfinished_work {
            self.pace.record_activity(now);
        }

        // A maintenance round that is still pending can be brought forward, but never postponed.
        let deadline = self.pace.next_maintenance(now, self.repair.is_running());
        if ran_maintenance || deadline < self.next_maintenance_at {
            self.next_maintenance_at = deadline;
        }
    }

    fn advertised(&self, phase: Phase) -> Advertised {
        Advertised {
            phase,
            digest: self.logs.replica.digest(),
            vector_hash: self.logs.vector.hash(),
            reads_events: self.feeds.can_read_any(),
        }
    }

    /// Handles an input while waiting for a new replica ID. Network input is ignored, and local events take effect
    /// under the new ID.
    fn on_input_while_halted(&mut self, input: Input) {
        match input {
            Input::Local(event) => self.on_local(event),
            Input::Member(report) => self.on_member(report),
            Input::Received { .. } | Input::Link(_) | Input::ReplicaIdTaken | Input::Elapsed => {}
        }
    }

    fn on_input(&mut self, input: Input) {
        match input {
            Input::Local(event) => self.on_local(event),
            Input::Received { from, bytes } => self.on_received(from, &bytes),
            Input::Link(event) => self.on_link(event),
            Input::Member(report) => self.on_member(report),
            Input::ReplicaIdTaken if mutant::is_active("cloned-replica-id-continues") => {}
            Input::ReplicaIdTaken => self.ctx.request_replica_id(NewReplicaId::Cloned, 0),
            Input::Elapsed => {}
        }
    }

    /// Returns the next output, oldest first.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.ctx.poll_output()
    }

    /// Returns when the host must next call [`Self::handle`] with [`Input::Elapsed`], or `None` while the node is
    /// halted.
    #[must_use]
    pub fn next_deadline(&self) -> Option<MonoTime> {
        if self.ctx.is_halted {
            return None;
        }

        let deadlines = [
            self.logs.push_queue.next_push_at(),
            self.exchanges.next_at(),
            Some(self.next_maintenance_at),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Switches to a new replica ID in response to [`Output::NewReplicaId`]. The host must close all links first.
    ///
    /// The node keeps its replica, except after [`NewReplicaId::ClockStepped`].
    pub fn adopt_replica_id(&mut self, replica_id: ReplicaId, now: MonoTime, wall: WallMs) {
        let discard_replica = std::mem::take(&mut self.is_replica_ahead);

        let peers: Vec<_> = self.members.peers.keys().copied().collect();
        for peer in peers {
            self.on_link_down(peer);
        }

        self.set_time(now, wall);
        self.ctx.adopt_replica_id(replica_id);
        self.members.has_accepted_any_peer = false;
        if discard_replica {
            self.feeds.stop_subscribers(&mut self.ctx, &mut self.logs);
        }
        self.logs.adopt_replica_id(&mut self.ctx, discard_replica);
        self.repair
            .adopt_replica_id(now, discard_replica, self.config.expect_peers);
        self.feeds.adopt_replica_id(now);

        self.finish_turn();
    }

    fn set_time(&mut self, now: MonoTime, wall: WallMs) {
        self.ctx.now = self.ctx.now.max(now);
        self.ctx.time = self.clock.time(self.ctx.now);
        self.ctx.wall = wall;
    }

    /// Tells the host and all components the mesh time, after the clock was adjusted.
    fn announce_time(&mut self) {
        self.ctx.time = self.clock.time(self.ctx.now);
        self.ctx.output(Output::Time(self.ctx.time));
    }

    /// Moves the replica's commands along with a step of mesh time. If the replica is then in the future, the node starts
    /// over with the peers' state, and adds what traffic cannot restore.
    fn on_time_step(&mut self, step_ms: i64, wrong_after: Option<MeshMs>) {
        self.announce_time();
        self.ctx.record_event(MeshEvent::TimeAdopted { step_ms });

        // The abandoned time may claim to be older than the state file, whose timestamps it did not issue.
        let saved_at = self.saved.map_or(MeshMs(0), |saved| saved.saved_at);
        let wrong_after = wrong_after.map(|began_at| began_at.max(saved_at));

        let replica = &self.logs.replica;
        let mut loses_coverage = expires_in_step(&self.ctx, replica, &self.config, step_ms);
        self.salvage
            .add_stepped(replica, step_ms, wrong_after, self.ctx.time);

        // Timestamps never decrease, so after a large step back no peer would accept this gateway's ops (R8).
        let ahead_ms = self.logs.clock().ms().saturating_sub(self.ctx.time.0);
        if ahead_ms > millis(REPLICA_AHEAD_MAX) && !mutant::is_active("step-back-ignored") {
            loses_coverage = replica.has_placed_prompts();
            self.is_replica_ahead = true;
            self.ctx.request_replica_id(NewReplicaId::ClockStepped, 0);
        }

        if loses_coverage {
            self.ctx.record_event(MeshEvent::CoverageLost);
        }
    }

    /// Dispatches an event from the local gateway, and schedules a push to peers if it changed any soft state.
    fn on_local(&mut self, event: Local) {
        let Self {
            ctx, logs, loads, ..
        } = self;
        let load_version_before = loads.local.version();

        match event {
            Local::Load { worker, load } => {
                loads.local.set_load(worker, load);
            }
            Local::Pending(sets) => {
                if loads.local.set_pending(sets) {
                    logs.push_queue.schedule_push(ctx.now);
                }
            }
            Local::Register(register) => {
                if loads.local.named_registers.set(register) {
                    logs.push_queue.schedule_push(ctx.now);
                }
            }
            Local::Listed { worker, is_listed } => {
                let before = loads.local.listing(&worker);
                if before.is_listed && !before.is_remote && !is_listed {
                    self.unlisted
                        .record_departure(ctx.now, &logs.replica, &worker);
                }
                loads.local.set_listed(worker, is_listed);
            }
            Local::Remote { worker, is_remote } => {
                loads.local.set_remote(worker, is_remote);
            }
            Local::CanReadEvents { worker, can_read } => {
                loads.local.set_can_read_events(worker.clone(), can_read);
                self.feeds.set_readable(ctx, logs, worker, can_read);
            }
            Local::FeedOp(op) => {
                self.pace.record_activity(ctx.now);
                self.feeds.on_op(ctx, logs, *op);
            }
            Local::FeedReport { worker, report } => self.feeds.on_report(ctx.now, &worker, report),
            Local::RequestHandOff { worker } => self.request_hand_off(worker),
            Local::HandOff { to, worker, state } => {
                self.feeds.on_export(ctx, logs, to, worker, state);
            }
            Local::RoutingStats(stats) => self.observer.routing = Some(*stats),
            Local::Leave => return self.leave(),
            Local::Probed { ref worker, .. } => {
                loads.local.set_listed(worker.clone(), true);
                self.on_worker_event(event);
            }
            Local::Removed { ref worker } => {
                loads.local.set_listed(worker.clone(), false);
                self.on_worker_event(event);
            }
            Local::Placement { .. }
            | Local::Reset { .. }
            | Local::RaiseIncarnation { .. }
            | Local::Labelled { .. } => self.on_worker_event(event),
        }

        if self.loads.local.version() != load_version_before {
            self.pace.record_activity(self.ctx.now);
            self.logs.push_queue.schedule_push(self.ctx.now);
        }
    }

    /// Handles a local event that may add ops to this gateway's log.
    fn on_worker_event(&mut self, event: Local) {
        let has_joined = self.repair.has_joined();
        self.workers
            .on_local(&mut self.ctx, &mut self.logs, event, has_joined);
    }

    /// Fetches the subscriber state for `worker` from a live peer that reports a working subscriber.
    fn request_hand_off(&mut self, worker: WorkerId) {
        let mut candidates = self
            .observer
            .subscribers(&worker, |feed| can_hand_off(feed.report.health));
        candidates.retain(|peer| self.members.is_live(*peer));
        self.feeds
            .request_hand_off(&mut self.ctx, worker, &candidates);
    }

    /// Pushes any remaining ops, and announces a graceful shutdown in a final exchange.
    fn leave(&mut self) {
        if self.workers.has_left {
            return;
        }

        self.push();
        self.workers.has_left = true;
        for peer in self.members.accepted() {
            self.send_exchange(peer);
        }
    }

    /// Sends new ops and soft state to every peer that is not blocked.
    fn push(&mut self) {
        self.logs
            .push_queue
            .push(&mut self.ctx, &self.members.writable(), &self.loads.local);
    }

    /// Handles a link state change reported by the transport. Links to this node's own replica ID are ignored.
    fn on_link(&mut self, event: Link) {
        let replica_id = event.replica_id();
        if replica_id == self.ctx.replica_id {
            return;
        }

        match event {
            Link::Up(_) => self.on_link_up(replica_id),
            Link::Down(_) => self.on_link_down(replica_id),
            Link::Probe(_) => self.exchanges.schedule(replica_id, self.ctx.now),
            Link::Blocked(_) | Link::Writable(_) => {
                if let Some(peer) = self.members.peers.get_mut(&replica_id) {
                    peer.is_blocked = matches!(event, Link::Blocked(_));
                    self.logs.push_queue.schedule_push(self.ctx.now);
                }
            }
        }
    }

    /// Adds a newly linked peer. If the mesh is full, the peer with the newest replica ID is disconnected.
    ///
    /// This way, all members make the same choice. With first come, first served, two gateways competing for the last
    /// place could each keep some of the links forever.
    fn on_link_up(&mut self, replica_id: ReplicaId) {
        // Discard any state left from an earlier link to the same peer.
        self.on_link_down(replica_id);

        if self.members.peers.len() >= self.ctx.sizes.peers {
            let linked_peers = self.members.peers.keys().copied();
            let newest_peer = linked_peers.fold(replica_id, Ord::max);
            self.close_excess_link(newest_peer);
            if newest_peer == replica_id {
                return;
            }
        }

        self.members.add(replica_id);
        self.exchanges.add_peer(replica_id, self.ctx.now);
    }

    /// Closes a link that exceeds the peer limit.
    fn close_excess_link(&mut self, peer: ReplicaId) {
        // Only refuse a peer that is newer than this gateway. If this gateway is the newest, it is the one over the
        // limit, and the peer may be a legitimate member.
        if peer > self.ctx.replica_id {
            let gateways_max = self.ctx.sizes.peers as u64 + 1;
            let refusal = Message::MeshFull(MeshFull { gateways_max });
            self.ctx.send(peer, Class::Control, &refusal);

            // Mark the peer as having left. An unreachable peer would make routing assume a network partition.
            self.observer.directory.set_left(peer);
        }

        self.on_link_down(peer);
        self.ctx.output(Output::Close { peer });
    }

    /// Withdraws a disconnected peer's load from the host, and discards all state associated with the link.
    fn on_link_down(&mut self, replica_id: ReplicaId) {
        let Some(peer) = self.members.get(replica_id) else {
            return;
        };

        self.observer.has_changes |= peer.is_accepted();
        if peer.is_live() {
            self.loads.withdraw_peer(&mut self.ctx, replica_id);
        }

        self.unlisted
            .on_link_down(&self.loads, replica_id, peer.heard_at);
        self.loads.forget_peer(replica_id);
        self.repair.on_link_down(&mut self.ctx, replica_id);
        self.feeds
            .on_link_down(&mut self.ctx, &mut self.logs, replica_id);
        self.logs.forget_peer(replica_id);
        self.exchanges.forget_peer(replica_id);
        self.members.remove(replica_id);
        self.ctx.bulk_sent.remove(&replica_id);
    }

    /// Handles a report from the failure detector. A peer's load only counts while the peer is live.
    fn on_member(&mut self, report: Member) {
        let (Member::Up(replica_id) | Member::Down(replica_id)) = report;
        let Some(peer) = self.members.peers.get_mut(&replica_id) else {
            return;
        };

        let was_live = peer.is_live();
        peer.is_reported_up = Some(matches!(report, Member::Up(_)));
        self.pace.record_activity(self.ctx.now);

        match (was_live, peer.is_live()) {
            (true, false) => self.loads.withdraw_peer(&mut self.ctx, replica_id),
            (false, true) => self.loads.restore_peer(&mut self.ctx, replica_id),
            _ => {}
        }
    }

    /// Sends the ops and transfer chunks that are due, and runs maintenance if it is due.
    /// Returns whether maintenance ran.
    fn run_timers(&mut self) -> bool {
        let now = self.ctx.now;
        if self
            .logs
            .push_queue
            .next_push_at()
            .is_some_and(|at| at <= now)
        {
            self.push();
        }

        self.feeds
            .send_chunks(&mut self.ctx, &mut self.repair.donor.budget);

        let is_maintenance_due = self.next_maintenance_at <= now;
        if is_maintenance_due {
            self.maintain();
        }
        is_maintenance_due
    }

    /// Runs each component's periodic work: retries, timeouts, feed ownership and expiry.
    fn maintain(&mut self) {
        self.clock.maintain(self.ctx.now);
        self.announce_time();
        self.salvage.is_due = true;

        self.logs.apply_all_held(&mut self.ctx);
        self.request_missing();

        let Self {
            ctx, logs, members, ..
        } = self;
        if self.repair.is_partial
            && !self
                .observer
                .directory
                .expects_peers(ctx.now, &self.config.name)
        {
            // The rest of the state is gone with the gateways that held it.
            self.repair.is_partial = false;
        }
        self.repair.maintain(ctx, logs, members);

        let is_ready = self.repair.has_joined() && !self.workers.has_left;
        self.feeds
            .maintain(ctx, logs, members, &self.loads, &self.config, is_ready);

        // Expiry deletes state on every gateway, so it requires a clean replica.
        let may_expire = is_ready && self.repair.phase() == Phase::Clean;
        self.unlisted
            .remove_departed(ctx, logs, &self.loads, &mut self.workers, may_expire);
        if may_expire && self.next_expiry_at <= ctx.now {
            self.next_expiry_at = ctx.now + EXPIRY_PERIOD;
            expire_idle(ctx, logs, members, &self.config);
            let ttl = self.config.placement_ttl;
            self.unlisted
                .collect(ctx, logs, &self.loads, &mut self.workers, ttl);
            self.workers.trim(ctx.now);
            self.observer.trim(ctx.now, members.accepted());
        }
    }

    /// Asks peers for the ops and block hashes that this node is missing.
    fn request_missing(&mut self) {
        let Self {
            ctx, logs, members, ..
        } = self;

        // A joining node does not pull, because it gets its initial state through repair.
        if self.repair.has_joined() {
            logs.pull(ctx, members, |worker| self.feeds.is_fetching(worker));
        }
        logs.resolve_missing_content(ctx, members);
    }

    fn send_due_exchanges(&mut self) {
        let heartbeat = self.pace.heartbeat(self.ctx.now);
        let due = self
            .exchanges
            .take_due(&mut self.ctx, &self.members, heartbeat);
        for peer in due {
            self.send_exchange(peer);
        }
    }

    fn send_exchange(&mut self, to: ReplicaId) {
        let own = OwnState {
            config: &self.config,
            clock: &self.clock,
            vector: &self.logs.vector,
            advertised: self.advertised(self.repair.phase()),
            is_leaving: self.workers.has_left,
        };
        self.exchanges.send(&mut self.ctx, &self.members, &own, to);
    }

    /// Sends peers this gateway's summary if the regular one is due or something notable changed.
    fn send_summary_if_due(&mut self) {
        let now = self.ctx.now;
        self.observer.has_changes |= std::mem::take(&mut self.feeds.has_changes);
        if !self.observer.is_due(now, self.members.size_factor()) {
            return;
        }

        let summary = self.summary(now);
        let heartbeat = self.pace.heartbeat(now);
        let peers = self.members.accepted();
        self.observer.send(
            &mut self.ctx,
            &self.logs,
            &self.loads,
            summary,
            &peers,
            heartbeat,
        );
    }

    /// Ends a turn: publishes deferred ops, passes replica changes to the host, and reports any phase change.
    fn finish_turn(&mut self) {
        let Self { ctx, logs, .. } = self;

        let saved_at = self.saved.map(|saved| saved.saved_at);
        let can_write = self.repair.has_joined() && !self.workers.has_left;

        self.salvage.add_superseded(&mut logs.replica);
        if can_write {
            self.feeds.publish_cache_clears(ctx, logs);
            self.salvage.restore(ctx, logs, &mut self.workers, saved_at);
        }

        logs.emit_changes(ctx);
        self.feeds.resolve_conflicts(ctx, logs);

        // The ops applied in this turn may be the last ones that a dirty replica was waiting for.
        self.repair.clear_reached_targets(ctx.now, logs);

        // Handle the local events that were queued while the node was joining or halted.
        if self.repair.has_joined() && self.workers.has_waiting() {
            self.workers.handle_waiting(ctx, logs);
            self.salvage.add_superseded(&mut logs.replica);
            if can_write {
                self.salvage.restore(ctx, logs, &mut self.workers, saved_at);
            }
            logs.emit_changes(ctx);
        }

        let phase = self.repair.phase();
        if phase != self.last_phase {
            self.on_phase_change(phase);
        }
    }

    /// Records and announces the replica's new phase.
    fn on_phase_change(&mut self, phase: Phase) {
        // A node that has just joined can act as a donor. Tell the joining peers right away, because donors are scarce
        // while a large mesh starts up.
        if self.last_phase == Phase::Joining {
            self.exchanges.schedule_joining(self.ctx.now, &self.members);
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

/// Accessors for hosts and the simulator.
impl Node {
    /// Returns the node's current replica ID.
    #[must_use]
    pub const fn replica_id(&self) -> ReplicaId {
        self.ctx.replica_id
    }

    /// Returns the replica's phase.
    #[must_use]
    pub fn phase(&self) -> Phase {
        self.repair.phase()
    }

    /// Returns whether the replica, load and links have been unchanged for several seconds. Changes to named registers
    /// do not count as activity.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.pace.is_idle(self.ctx.now)
    }

    /// Returns the node's mesh time.
    #[must_use]
    pub fn time(&self, now: MonoTime) -> MeshMs {
        self.clock.time(now)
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

    /// Returns the gateways that the node has heard of, for a successor's [`Self::set_directory`].
    #[must_use]
    pub const fn directory(&self) -> &Directory {
        &self.observer.directory
    }

    /// Returns the version vector.
    #[must_use]
    pub const fn vector(&self) -> &VersionVector {
        &self.logs.vector
    }

    /// Returns the status of the node and its peers.
    #[must_use]
    pub fn status(&self, now: MonoTime) -> Status {
        self.components().status(now)
    }

    /// Returns the summary that the node sends to its peers, without the worker rows.
    #[must_use]
    pub fn summary(&self, now: MonoTime) -> Summary {
        self.components().summary(now)
    }

    /// Returns everything that the node knows about the mesh. Visits every keyspace of every worker.
    #[must_use]
    pub fn view(&self, now: MonoTime) -> MeshView {
        self.components().view(now)
    }

    /// Returns one page of a replica dump. The cost is bounded by the page size and the number of replica IDs.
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
            feeds: &self.feeds,
            loads: &self.loads,
            observer: &self.observer,
        }
    }

    /// Returns this gateway's role for a worker's feed.
    #[must_use]
    pub fn feed_role(&self, worker: &WorkerId) -> Role {
        self.feeds.role(worker)
    }

    /// Injects a fault for end-to-end tests: from now on, placements advance the version vector without changing the
    /// replica. Repair does not restore them.
    #[cfg(feature = "mutants")]
    pub const fn lose_placements(&mut self) {
        self.logs.loses_placements = true;
    }

    /// Returns the retained ops that this node wrote, starting at sequence number `from`. The simulator uses this to
    /// record every op.
    #[must_use]
    pub fn own_ops(&self, from: u64) -> Vec<(u64, Op)> {
        let replica_id = self.ctx.replica_id;
        self.logs
            .gateways
            .retained_from(&replica_id, from)
            .map(|retained| {
                let op = decode_op(&retained.bytes, replica_id)
                    .expect("a locally encoded op should decode");
                (retained.position, op)
            })
            .collect()
    }

    /// Returns the total size of the ops that are retained to serve pulls.
    #[must_use]
    pub const fn retained_bytes(&self) -> usize {
        self.logs.gateways.retained_bytes() + self.logs.feeds.retained_bytes()
    }

    /// Returns the number of received ops that cannot be applied yet.
    #[must_use]
    pub const fn held_ops(&self) -> u64 {
        self.logs.gateways.held_ops() + self.logs.feeds.held_ops()
    }

    /// Returns the total size of the received ops that cannot be applied yet.
    #[must_use]
    pub const fn held_bytes(&self) -> usize {
        self.logs.gateways.held_bytes() + self.logs.feeds.held_bytes()
    }

    /// Returns whether any op is waiting for mesh time to catch up with its timestamp.
    #[must_use]
    pub fn waits_for_clock(&self) -> bool {
        self.logs.waits_for_clock(&self.ctx)
    }
}

/// Decoding and dispatching received frames.
impl Node {
    /// Decodes and handles a frame from a linked peer.
    ///
    /// A peer is *accepted* once it has sent an exchange with the right cluster name. Until then, only exchanges and
    /// refusals are processed.
    fn on_received(&mut self, from: ReplicaId, frame: &Bytes) {
        let Some(peer) = self.members.peers.get_mut(&from) else {
            return;
        };

        peer.heard_at = self.ctx.now;
        let decoded = Message::decode(frame);
        if decoded.as_ref().is_ok_and(Message::is_bulk) {
            peer.bulk.on_frame(self.ctx.now);
        }

        match decoded {
            Ok(Message::Exchange(exchange)) => {
                self.on_exchange(from, &exchange);
                self.observer.directory.on_exchange(
                    self.ctx.now,
                    &self.members,
                    from,
                    self.config.zone.as_ref(),
                );
            }
            Ok(Message::OtherCluster(refusal)) => {
                on_cluster_refusal(&mut self.ctx, &mut self.members, from, &refusal);
            }
            Ok(Message::MeshFull(_)) => {
                self.members.mesh_full_refusal = Some((from, self.ctx.now));
                self.pace.record_activity(self.ctx.now);
            }
            Ok(message) if self.members.is_accepted(from) => self.on_message(from, message),
            // An early frame is not an error, because other traffic classes can overtake the first exchange.
            Ok(_) => {}

            Err(FrameRejection::NewerVersion { peer_version }) => {
                self.ctx.record_event(MeshEvent::NewerVersion {
                    peer: from,
                    peer_version,
                });
            }
            Err(FrameRejection::Malformed { offset }) => self.ctx.reject_frame_at(from, offset),
        }
    }

    /// Takes an exchange through its three steps, and passes their results on to the other components.
    fn on_exchange(&mut self, from: ReplicaId, exchange: &Exchange) {
        let Self {
            ctx,
            members,
            exchanges,
            ..
        } = self;
        let Some(received) = exchanges.accept(ctx, members, &self.config, from, exchange) else {
            return;
        };
        self.observer.has_changes |= received.is_first;

        let usable = self.saved.and_then(|saved| saved.usable_times(&self.logs));
        let verdict =
            exchanges.compare_clocks(ctx.now, members, &mut self.clock, usable, &received);
        if let Some(Verdict::Steps {
            step_ms,
            wrong_after,
        }) = verdict
        {
            self.on_time_step(step_ms, wrong_after);
        }
        if self.ctx.is_halted {
            return;
        }

        if received.changes_eligibility {
            self.pace.record_activity(self.ctx.now);
        }
        self.exchanges.compare_replicas(
            &mut self.ctx,
            &mut self.members,
            &mut self.logs,
            &mut self.repair,
            &received,
        );
    }

    /// Dispatches a message from an accepted peer. An invalid message closes the link.
    fn on_message(&mut self, from: ReplicaId, message: Message) {
        let Self {
            ctx,
            logs,
            members,
            repair,
            ..
        } = self;

        match message {
            // Already handled by `on_received`.
            Message::Exchange(_) | Message::OtherCluster(_) | Message::MeshFull(_) => {}

            Message::Ops(frame) => self.on_ops(from, Class::Push, *frame),
            Message::PulledOps(frame) => self.on_ops(from, Class::Repair, *frame),
            Message::Pull(pull) => {
                if !logs.on_pull(ctx, from, &pull) {
                    ctx.reject_frame(from);
                }
            }
            Message::PullEnd(end) => self.on_pull_end(from, &end),
            Message::ContentRequest(request) => {
                if !answer_content_request(ctx, &logs.replica, members, from, request) {
                    ctx.reject_frame(from);
                }
            }
            Message::ContentReply(reply) => self.on_content_reply(from, &reply),

            Message::RepairRequest(request) => {
                // Chunks that are already waiting go first, so that repair sessions cannot starve state transfers.
                self.feeds.send_chunks(ctx, &mut repair.donor.budget);
                repair.on_request(ctx, logs, members, from, &request);
            }
            Message::RepairContent(content) => {
                repair.on_content(from, content.chunks.len());
                let replica = &mut logs.replica;
                if let Err(error) = logs.content.stage_chunks(replica, ctx.now, &content.chunks) {
                    ctx.reject_frame_at(from, error.offset);
                }
            }
            Message::RepairReply(reply) => repair.on_reply(ctx, logs, members, from, &reply),
            Message::RepairDeferred(deferral) => {
                repair.on_deferred(ctx, logs, members, from, &deferral);
            }
            Message::RepairEnd(end) => {
                repair.on_end(logs, from, &end);
                self.exchanges.resend_feeds(from);
            }

            Message::TransferRequest(request) => self.feeds.on_request(ctx, logs, from, &request),
            Message::TransferChunk(chunk) => self.feeds.on_chunk(ctx, logs, from, &chunk),

            Message::Summary(summary) => {
                if !self.observer.on_summary(ctx.now, from, *summary) {
                    ctx.reject_frame(from);
                }
            }
        }
    }

    /// Handles a frame of pushed or pulled ops, along with any soft state that it carries.
    fn on_ops(&mut self, from: ReplicaId, class: Class, frame: Ops) {
        let Self { ctx, loads, .. } = self;
        if !frame.loads.is_empty() {
            self.pace.record_activity(ctx.now);
        }

        let is_live = self.members.is_live(from);
        loads.on_loads(ctx, from, &frame.loads, is_live);
        loads.on_registers(ctx, from, &frame.registers, is_live);
        if !loads.on_pending(ctx, from, &frame.pending, is_live) {
            return ctx.reject_frame(from);
        }

        match self.logs.on_ops(ctx, from, class, frame) {
            Ok(()) => self.logs.resolve_urgent_content(ctx, &self.members),
            Err(error) => ctx.reject_frame_at(from, error.offset),
        }
    }

    /// Handles the end of a peer's reply to a pull. If the peer no longer retains the missing ops, gateway logs fall
    /// back to a repair session, and feeds to a full state transfer.
    fn on_pull_end(&mut self, from: ReplicaId, end: &PullEnd) {
        let Self { ctx, logs, .. } = self;
        let Some(missing) = logs.on_pull_end(from, end) else {
            return ctx.reject_frame(from);
        };

        if !missing.replica_ids.is_empty() {
            self.repair
                .on_trimmed(ctx, logs, &self.members, &missing.replica_ids);
        }
        for worker in missing.feeds {
            self.feeds.fetch_feed(ctx, worker, from);
        }

        if end.has_more {
            self.request_missing();
        }
    }

    /// Handles block hashes that this node requested. Falls back to a repair session if the peer cannot supply them.
    fn on_content_reply(&mut self, from: ReplicaId, reply: &ContentReply) {
        let Self { ctx, logs, .. } = self;
        match logs.content.on_reply(&mut logs.replica, ctx.now, reply) {
            Ok(true) => self.repair.start(ctx, logs, from, RepairReason::Unresolved),
            Ok(false) => logs.resolve_missing_content(ctx, &self.members),
            Err(error) => ctx.reject_frame_at(from, error.offset),
        }
    }
}

#[cfg(test)]
mod tests;
