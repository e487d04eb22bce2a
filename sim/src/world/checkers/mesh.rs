//! [`MeshCheckers`] holds the checkers of the mesh protocol, and calls each of them at the right moments.
//!
//! Some checks run in every *turn*, in which a node handles one input. The others are periodic. Cheap ones compare the state
//! digests of all nodes. Expensive ones expand a replica and compare it with the oracle. They cover one random node per second,
//! and every distinct replica after convergence. A benchmark's replicas are far larger than the fault swarm's, so it expands
//! them less often.

use std::collections::{BTreeMap, BTreeSet};

use covey_crdt::id::{ReplicaId, WorkerId};
use covey_mesh::input::{Input, Local, MonoTime, PendingHashes};
use covey_mesh::mesh_event::{MeshEvent, RepairReason};
use covey_mesh::node::Node;
use covey_mesh::output::NewReplicaId;
use covey_mesh::status::Phase;

use super::deadline::Deadline;
use super::history::WorkerHistory;
use super::lookups::{self, Lookups};
use super::process::{ProcessChecker, ProcessMemory, Turn};
use super::quiet::Quiet;
use super::reports::ReportChecker;
use super::scene::Scene;
use super::{divergence, removals, replicas};
use crate::check::invariants::i24_times::{Sighting, Times};
use crate::check::invariants::{
    self, Bounds, NodeState, PendingSet, ReadIndex, ReplicaSnapshot, Violation,
};
use crate::check::oracle::Oracle;
use crate::kernel::Random;
use crate::scenario::{Checks, Plan};
use crate::world::findings::Findings;
use crate::world::hosts::{Host, running};
use crate::world::links::Links;
use crate::world::timeline::{Purpose, Timeline};
use crate::world::workers::Feeds;

/// The interval between cheap checks.
pub(crate) const CHECK_US: u64 = 250_000;
/// The interval between expensive checks.
pub(crate) const FULL_CHECK_US: u64 = 1_000_000;

/// Everything that is known about the true state of the mesh.
pub(crate) struct MeshCheckers {
    pub(crate) oracle: Oracle,
    pub(crate) history: WorkerHistory,
    /// One checker for each host.
    pub(crate) processes: Vec<ProcessChecker>,
    pub(crate) reports: ReportChecker,
    pub(crate) deadline: Deadline,
    /// Present once the mesh has converged.
    pub(crate) quiet: Option<Quiet>,
    /// Counts commands to KV event subscribers and updates to router registers. Both can continue for a while after
    /// convergence, which delays the idle traffic measurement.
    pub(crate) role_changes: u64,
    /// Where each mesh time came from, and who has had it.
    times: Times,
    /// All sets of pending prompts that each replica ID has announced for each worker.
    announced: BTreeMap<(ReplicaId, WorkerId), Vec<PendingSet>>,
    /// The gateways that have completed a repair since the last cheap check.
    repaired: BTreeSet<usize>,
    lookups: Lookups,
    bounds: Bounds,
    /// How many ops had been written when a periodic check last expanded a replica.
    ops_at_expansion: u64,
    random: Random,
}

/// The checks during a process's life.
impl MeshCheckers {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self {
            oracle: Oracle::new(plan.may_cut_tombstones()),
            history: WorkerHistory::new(plan),
            processes: (0..plan.nodes).map(|_| ProcessChecker::default()).collect(),
            reports: ReportChecker::default(),
            deadline: Deadline::new(plan),
            quiet: None,
            role_changes: 0,
            times: Times::default(),
            announced: BTreeMap::new(),
            repaired: BTreeSet::new(),
            lookups: Lookups::new(plan),
            bounds: Bounds::new(&plan.sizes),
            ops_at_expansion: 0,
            random: Random::new(plan.seed, "checks"),
        }
    }

    /// Records a new process before its first turn. `has_disk` says whether it has read its host's disk.
    pub(crate) fn on_start(&mut self, timeline: &Timeline, host: &Host, has_disk: bool) {
        let Some(node) = &host.node else { return };
        let process = &mut self.processes[host.index];
        process.follow(node, 0, ProcessMemory::default());
        process.index =
            (timeline.checks == Checks::Full).then(|| ReadIndex::new(node.replica_id()));

        if has_disk && let Some((_, drains)) = &host.disk.commands {
            process.expected_drains = Some(drains.clone());
            // Old replica IDs may have been pruned from the restored version vector.
            if node.vector().watermark() > ReplicaId(0) {
                self.oracle.cut_vector(node);
            }
        }

        let has_file = node.replica().records().next().is_some();
        let offset_ms = time_offset_ms(timeline, host);
        self.times
            .start(timeline.now_us, host.index, offset_ms, has_file);
    }

    /// Records a process that continues from a snapshot of a machine.
    pub(crate) fn on_snapshot_resumed(
        &mut self,
        timeline: &Timeline,
        host: &Host,
        memory: ProcessMemory,
    ) {
        let Some(node) = &host.node else { return };
        let replica_id = node.replica_id();
        let number = self
            .oracle
            .copy_process(replica_id, node.vector().seq(replica_id));

        self.processes[host.index].follow(node, number, memory);
        self.reports.forget_summaries(host.index);
        self.history.on_process_copied();
        self.times
            .resume(timeline.now_us, host.index, time_offset_ms(timeline, host));
    }

    pub(crate) fn on_new_replica_id(&mut self, host: &Host) {
        if let Some(node) = &host.node {
            self.processes[host.index].on_new_replica_id(node);
            self.record_pending(host);
        }
    }

    /// Checks that a node that had workers before it took a new replica ID has kept its replica (I24).
    pub(crate) fn check_kept_replica(host: &Host, reason: NewReplicaId) -> Option<Violation> {
        let is_lost =
            replicas::has_empty_past(host.node.as_ref()?) && reason != NewReplicaId::ClockStepped;
        let message = format!("gw-{} discarded its replica, but kept its time", host.index);
        is_lost.then(|| Violation::new("I24", message))
    }

    /// Records an input that a gateway's node is about to handle.
    pub(crate) fn begin_turn(
        &mut self,
        now_us: u64,
        gateway: usize,
        node: &Node,
        now: MonoTime,
        input: &Input,
    ) -> Turn {
        let process = &mut self.processes[gateway];
        if let Input::Local(local) = input {
            self.history.on_command(local);

            let list = &mut process.memory.worker_list;
            if let Local::Probed { worker, .. }
            | Local::Listed {
                worker,
                is_listed: true,
            } = local
            {
                list.add(worker, now_us);
            } else if let Local::Listed { worker, .. } = local {
                list.remove(worker, self.history.is_local(gateway, worker), now_us);
            }
        }
        process.begin_turn(node, now, input)
    }

    /// Records the ops that a gateway has written in its turn, and checks those that remove a worker or its drain (I22).
    pub(crate) fn check_writes(
        &mut self,
        timeline: &Timeline,
        hosts: &[Host],
        gateway: usize,
        node: &Node,
    ) -> Vec<Violation> {
        let process = &mut self.processes[gateway];
        let updates = self.oracle.record_process(node, process.number);
        if timeline.checks > Checks::Digests {
            let replica_id = node.replica_id();
            let snapshot = ReplicaSnapshot::from_node(node);
            let previous = process.replica_snapshot.replace((replica_id, snapshot));
            if previous != Some((replica_id, snapshot)) {
                self.reports
                    .record_snapshot(timeline.now_us, replica_id, snapshot);
            }
        }

        let mut violations = Vec::new();
        for update in &updates {
            // A worker without a past has been replaced by a deployment, so it is really gone.
            if let Some(past) = self.history.find_mut(&update.worker)
                && let Some(removal) = removals::unordered_removal(
                    hosts,
                    &self.processes,
                    (gateway, node),
                    update,
                    past,
                )
            {
                match removal.check() {
                    Some(violation) => violations.push(violation),
                    // The removal, and the worker's return, are incarnations that its engine did not cause.
                    None => past.is_disturbed |= !removal.is_drain_only,
                }
            }
        }
        violations
    }

    /// Checks an event that a gateway's node has emitted. Some events also update the oracle or extend the deadline.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "most mesh events have no effect on the checks"
    )]
    pub(crate) fn on_event(
        &mut self,
        timeline: &Timeline,
        hosts: &[Host],
        links: &Links,
        gateway: usize,
        event: &MeshEvent,
    ) -> Option<Violation> {
        let host = &hosts[gateway];
        let node = host.node.as_ref()?;
        match event {
            MeshEvent::TimeAdopted { step_ms } => {
                let offset_ms = time_offset_ms(timeline, host);
                return self
                    .times
                    .step(timeline.now_us, gateway, offset_ms, *step_ms);
            }
            MeshEvent::Malformed { .. } => {
                let message = format!("{} could not parse a frame", host.name);
                return Some(Violation::new("codec", message));
            }
            MeshEvent::DigestMismatch { peer } if self.oracle.is_exact() => {
                let message = "two clean replicas with equal vectors have different digests";
                let differs = replicas::differs_from_peer(hosts, node, *peer);
                return differs.then(|| Violation::new("I1", message.to_owned()));
            }
            MeshEvent::DigestMismatch { .. } => {
                self.deadline.allow_propagation(timeline, hosts, links)
            }
            MeshEvent::TargetsDropped { .. } => {
                self.oracle.dropped_targets(node);
                if !self.oracle.is_exact() {
                    self.deadline.allow_propagation(timeline, hosts, links);
                }
            }
            MeshEvent::RepairStarted {
                donor,
                reason: RepairReason::Trimmed,
            } => self
                .deadline
                .allow_slow_donor(timeline, hosts, links, *donor),
            MeshEvent::RepairDone { .. } => _ = self.repaired.insert(gateway),
            MeshEvent::VectorCut { .. } => self.oracle.cut_vector(node),
            _ => {}
        }
        None
    }

    /// Adds a gateway's current pending prompts to the announcements of its current replica ID.
    pub(crate) fn record_pending(&mut self, host: &Host) {
        let Some(replica_id) = host.replica_id() else {
            return;
        };

        for (worker, set) in &host.announced.pending {
            let history = self
                .announced
                .entry((replica_id, worker.clone()))
                .or_default();
            if history.last() != Some(set) {
                history.push(set.clone());
            }
        }
    }

    /// Records the pending prompts that a gateway has received from a peer, and checks that they were really announced.
    pub(crate) fn on_pending(
        &mut self,
        host: &Host,
        source: (ReplicaId, WorkerId),
        hashes: PendingHashes,
    ) -> Option<Violation> {
        let announced = self.announced.get(&source).map_or(&[][..], Vec::as_slice);
        let (peer, worker) = source;

        let ProcessChecker { index, memory, .. } = &mut self.processes[host.index];
        if let Some(index) = index {
            index.pending(peer, &worker, hashes.clone());
        }
        let name = host.name.as_str();
        memory
            .peer_pending
            .set(name, peer, worker, hashes, announced)
    }
}

/// The periodic checks.
impl MeshCheckers {
    /// Runs the cheap checks.
    pub(crate) fn check_digests(&mut self, scene: Scene) -> Findings {
        let mut findings = Findings::default();
        if self.oracle.is_exact() {
            findings.add(replicas::check_equal_vectors(scene.hosts));
        }

        // If a repair omitted a worker's cache layout, later updates could mask the bug, so this check runs promptly.
        for gateway in std::mem::take(&mut self.repaired) {
            if scene.timeline.checks == Checks::Full {
                findings.add(self.check_predictions(scene, gateway));
            }
        }
        findings
    }

    /// Runs the expensive checks.
    pub(crate) fn check_fully(&mut self, scene: Scene) -> Findings {
        let boot_ids = self
            .history
            .check_boot_ids(scene.hosts, scene.fleet, &self.oracle);
        let mut findings = Findings::from(boot_ids);

        for gateway in 0..scene.hosts.len() {
            for (worker, lister) in removals::new_disputes(scene, &self.processes, gateway) {
                let list = &mut self.processes[gateway].memory.worker_list;
                let dropped = list.dropped.entry(worker);
                dropped.and_modify(|dropped| dropped.disputed_by.push(lister));
            }
        }

        let mut sightings = BTreeMap::new();
        for (host, node) in running(scene.hosts) {
            sightings.insert(host.index, sighting(scene, host, node));
            self.processes[host.index].observe(node);
        }
        self.times.observe(scene.timeline.now_us, &sightings);

        if scene.timeline.checks == Checks::Full {
            findings.add(self.check_random_node(scene));
        }
        findings
    }

    /// Checks whether the mesh has converged in time, and whether it stays converged and becomes quiet (I10).
    pub(crate) fn check_recovery(&mut self, scene: Scene) -> Findings {
        let difference = divergence::compare(scene, &self.processes, &self.history).err();

        let Some(quiet) = &mut self.quiet else {
            if let Some(difference) = difference {
                return self.deadline.check(scene.timeline, &difference).into();
            }
            let mut findings = self.check_all(scene);
            findings.add(self.check_essentials(scene));
            self.quiet = Some(Quiet::new(scene, self.role_changes));
            return findings;
        };

        let violation = quiet.check_equal(scene, &self.deadline, difference.as_deref());
        if violation.is_some() || difference.is_some() {
            return violation.into();
        }
        let mut findings = Findings::from(quiet.advance(scene, self.role_changes));
        if quiet.is_over() {
            findings.add(self.check_all(scene));
        }
        findings
    }

    /// Returns the virtual time at which the mesh converged after the faults, if it has.
    pub(crate) fn converged_at_ms(&self) -> Option<u64> {
        self.quiet.as_ref().map(|quiet| quiet.converged_at_ms)
    }

    /// Returns whether the mesh has converged and become quiet.
    pub(crate) fn has_recovered(&self) -> bool {
        self.quiet.as_ref().is_some_and(Quiet::is_over)
    }

    /// Checks one node, chosen at random from those that changed since they were last checked.
    fn check_random_node(&mut self, scene: Scene) -> Findings {
        let mut changed: Vec<_> = running(scene.hosts).collect();
        changed.retain(|(host, _)| {
            let process = &self.processes[host.index];
            process.replica_snapshot != process.checked_snapshot
        });
        let Some(&(host, node)) = changed.get(self.random.index(changed.len())) else {
            return Findings::default();
        };

        // Values that may only grow must not have decreased since the last check (I4).
        let process = &mut self.processes[host.index];
        process.checked_snapshot = process.replica_snapshot;
        let regressions = process
            .high_water
            .advance(host.name.as_str(), node, &self.oracle);

        let mut findings = Findings::from(regressions);
        findings.add(process.check_timestamps(scene.timeline.now_us, host));
        findings.add(self.reports.check(scene, &self.oracle, host, process));
        findings.add(process.check_bounds(host, node, &self.bounds));

        // An expansion takes time in proportion to all ops so far. A benchmark waits until there are four times as many, so
        // that the last expansion accounts for most of the cost.
        let written = self.oracle.written();
        if scene.timeline.purpose == Purpose::ProtocolTest || written >= 4 * self.ops_at_expansion {
            self.ops_at_expansion = written;
            findings.add(replicas::check_consistency(host, node));
            findings.add(self.check_expanded(scene, &[(host, node)]));
            findings.add(self.check_predictions(scene, host.index));
        }
        findings
    }

    /// Checks all nodes. Identical replicas are only expanded once.
    fn check_all(&mut self, scene: Scene) -> Findings {
        let mut findings = Findings::default();
        for (host, process) in scene.hosts.iter().zip(&self.processes) {
            findings.add(process.check_timestamps(scene.timeline.now_us, host));
        }
        if scene.timeline.checks <= Checks::Digests {
            return findings;
        }

        let mut seen = BTreeSet::new();
        let mut distinct: Vec<_> = running(scene.hosts).collect();
        distinct.retain(|(_, node)| {
            let is_clean = node.phase() == Phase::Clean;
            seen.insert((is_clean, node.vector().hash(), node.replica().digest()))
        });
        findings.add(self.check_expanded(scene, &distinct));

        // Equal replicas can have different logs, counts and indexes.
        for (host, node) in running(scene.hosts) {
            findings.add(self.processes[host.index].check_bounds(host, node, &self.bounds));
            findings.add(replicas::check_consistency(host, node));
            findings.add(self.check_predictions(scene, host.index));
        }
        findings
    }

    /// Expands some replicas, and compares every block with the oracle and the engines' real caches. Also compares the
    /// results of their prefix indexes with a brute-force search (I8).
    fn check_expanded(&mut self, scene: Scene, gateways: &[(&Host, &Node)]) -> Findings {
        let expand =
            |(host, node): &(&Host, &Node)| NodeState::from_node(host.name.to_string(), node);
        let states: Vec<_> = gateways.iter().map(expand).collect();
        let engines = scene.feeds.map(Feeds::histories).unwrap_or_default();

        let mut findings = Findings::from(invariants::check(&states, &self.oracle, &engines));
        let claims = lookups::exact_claims(scene);
        findings.add(invariants::check_claims(&claims, &engines));
        if let Some(first) = states.first() {
            findings.add(replicas::rare_situations(scene.hosts, &self.oracle, first));
        }

        let queries = self.lookups.queries(scene);
        for ((host, _), NodeState { name, state, .. }) in gateways.iter().zip(&states) {
            let ProcessChecker { index, memory, .. } = &mut self.processes[host.index];
            if let Some(index) = index {
                findings.add(index.check(name, state, &memory.peer_loads, &queries));
                findings.add(index.check_pending(name, &memory.peer_pending));
            }
        }
        findings
    }

    /// Looks up random prompts in a gateway's index, and compares the result for each feed with the engine's cache.
    fn check_predictions(&mut self, scene: Scene, gateway: usize) -> Findings {
        let host = &scene.hosts[gateway];
        if let Some(feeds) = scene.feeds
            && let Some(node) = &host.node
            && let Some(index) = &mut self.processes[gateway].index
            && let Some(prompts) = self.lookups.prompts(&scene.timeline.plan)
        {
            return lookups::check_predictions((host, node), index, &feeds.histories(), &prompts);
        }
        Findings::default()
    }

    /// Checks that every healthy gateway still has its drains, stored responses and disabled workers (I24, I25).
    fn check_essentials(&self, scene: Scene) -> Vec<Violation> {
        let may_end =
            |worker: &WorkerId, essential| self.history.may_end(&self.oracle, worker, essential);
        let was_enabled = |name: &str| self.history.enabled_names.contains(name);

        let violations = scene.healthy().filter_map(|(host, node)| {
            let process = &self.processes[host.index];
            let name = host.name.as_str();
            let replica = node.replica();
            let violation = process.essentials.check(name, replica, may_end);
            violation.or_else(|| process.disabled.check(name, replica, was_enabled))
        });
        violations.collect()
    }
}

/// Returns how far a running gateway's mesh time is ahead of the true time, up to a constant.
fn time_offset_ms(timeline: &Timeline, host: &Host) -> i64 {
    host.mesh_time(timeline.now_us).0 as i64 - (timeline.now_us / 1_000) as i64
}

/// Returns a gateway's time, and the gateways with which it is exchanging messages.
fn sighting(scene: Scene, host: &Host, node: &Node) -> Sighting {
    let mut peers = node.status(host.mono_time(scene.timeline.now_us)).peers;
    peers.retain(|peer| peer.is_reachable() && peer.rtt_us.is_some());

    let reachable = running(scene.hosts).filter(|(_, other)| {
        let replica_id = other.replica_id().to_string();
        peers.iter().any(|peer| peer.replica_id == replica_id)
    });
    Sighting {
        offset_ms: time_offset_ms(scene.timeline, host),
        peers: reachable.map(|(other, _)| other.index).collect(),
    }
}
