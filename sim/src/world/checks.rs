//! Runs the invariant checks periodically during a simulation.
//!
//! Cheap checks compare the state digests of all nodes. Expensive checks *expand* a replica, which means listing every
//! cache block that it records, and compare the result with the oracle (the reference model). They cover one random
//! node per second, and every distinct replica after convergence. A benchmark's replicas are far larger than the fault
//! swarm's, so it [expands them less often](World::is_expansion_due).
//!
//! A [`Slot`] is a gateway's simulated machine, and a node is the mesh state machine running on it. A node is *clean*
//! if its version vector describes its state exactly.

use std::collections::{BTreeMap, BTreeSet};

use covey_mesh::input::counted_restarts;
use covey_mesh::limits::{CLOCK_SKEW_MAX, REPLICA_AHEAD_MAX};
use covey_mesh::node::Node;
use covey_mesh::status::Phase;
use covey_mesh::time::millis;
use covey_status::out_of_sync_reason;

use super::Checks;
use super::World;
use super::event::Event;
use super::slot::Slot;
use crate::check::invariants::{self, NodeState, Violation};

/// Gateways ignore an engine's new boot IDs once it has had more than this many within a minute.
pub(super) const INCARNATIONS_MAX: usize = 4;

/// The interval between cheap checks.
pub(super) const CHECK_US: u64 = 250_000;
/// The interval between expensive checks.
pub(super) const FULL_CHECK_US: u64 = 1_000_000;

impl World {
    /// Runs the periodic checks, and schedules their next run.
    pub(super) fn check(&mut self, is_full: bool) {
        let period_us = if is_full { FULL_CHECK_US } else { CHECK_US };
        self.schedule_after(period_us, Event::Check { is_full });
        self.run_checks(is_full);
    }

    /// Runs the expensive checks if `is_full` is set, or else the cheap ones.
    pub(super) fn run_checks(&mut self, is_full: bool) {
        if is_full {
            self.check_boot_ids();
            self.record_disputes();
            self.record_knowledge();
            if self.options.checks == Checks::Full {
                self.check_random_node();
            }
            return;
        }

        self.check_equal_vectors();
        self.check_repaired();
        if self.is_recovering {
            self.check_recovery();
        }
    }

    /// Returns the index, slot and mesh node of each running gateway.
    pub(super) fn nodes(&self) -> impl Iterator<Item = (usize, &Slot, &Node)> {
        self.slots
            .iter()
            .enumerate()
            .filter_map(|(slot_index, slot)| Some((slot_index, slot, slot.node.as_ref()?)))
    }

    /// Checks that clean nodes with equal version vectors have equal state (I1).
    fn check_equal_vectors(&mut self) {
        // The invariant only applies while version vectors fully determine the state.
        if !self.oracle.is_exact() {
            return;
        }

        let mut first_by_vector = BTreeMap::new();
        let mut mismatch = None;
        for (_, slot, node) in self.nodes() {
            if node.phase() != Phase::Clean {
                continue;
            }

            let (other_name, other_replica) = *first_by_vector
                .entry(node.vector().hash())
                .or_insert((&slot.name, node.replica()));

            // Expanding is expensive, so only do it when the digests differ.
            let digests_match = node.replica().digest() == other_replica.digest();
            if !digests_match
                && !invariants::are_equal(&node.replica().expand(), &other_replica.expand())
            {
                mismatch = Some(format!(
                    "{other_name} and {} have equal clean vectors and different digests",
                    slot.name
                ));
            }
        }

        self.outcome
            .violations
            .extend(mismatch.map(|message| Violation::new("I1", message)));
    }

    /// Checks one node, chosen at random from those that changed since they were last checked.
    fn check_random_node(&mut self) {
        let changed = self
            .nodes()
            .filter(|(_, slot, _)| slot.replica_snapshot != slot.checked_snapshot);
        let candidates: Vec<usize> = changed.map(|(slot_index, _, _)| slot_index).collect();
        let choice = self.random.checks.index(candidates.len());
        let Some(&slot_index) = candidates.get(choice) else {
            return;
        };

        let slot = &mut self.slots[slot_index];
        slot.checked_snapshot = slot.replica_snapshot;

        // Values that may only grow must not have decreased since the last check (I4).
        if let Some(node) = &slot.node {
            self.outcome.violations.extend(slot.high_water.advance(
                slot.name.as_str(),
                node,
                &self.oracle,
            ));
        }

        self.check_future_timestamps(slot_index);
        self.check_reports(slot_index);
        self.check_bounds(slot_index);

        if self.is_expansion_due() {
            self.ops_at_expansion = self.oracle.written();
            self.check_consistency(slot_index);
            self.check_nodes(&[slot_index]);
            self.check_predictions(slot_index);
        }
    }

    /// Returns whether to compare a whole replica with the oracle, which takes time in proportion to all ops so far. A
    /// benchmark waits until there are four times as many, so that the last comparison accounts for most of the cost.
    const fn is_expansion_due(&self) -> bool {
        !self.is_benchmark || self.oracle.written() >= 4 * self.ops_at_expansion
    }

    /// Checks all nodes. Identical replicas are only expanded once.
    pub(super) fn check_all(&mut self) {
        let mut seen = BTreeSet::new();
        let distinct = self.nodes().filter(|(_, _, node)| {
            seen.insert((
                node.phase() == Phase::Clean,
                node.vector().hash(),
                node.replica().digest(),
            ))
        });
        let distinct: Vec<usize> = distinct.map(|(slot_index, _, _)| slot_index).collect();

        for slot_index in 0..self.slots.len() {
            self.check_future_timestamps(slot_index);
        }

        if self.options.checks > Checks::Digests {
            self.check_nodes(&distinct);
            // Equal replicas can have different logs, counts and indexes.
            for slot_index in 0..self.slots.len() {
                self.check_bounds(slot_index);
                self.check_consistency(slot_index);
                self.check_predictions(slot_index);
            }
        }
    }

    /// Checks that a node stays within its memory bounds (I9).
    fn check_bounds(&mut self, slot_index: usize) {
        let slot = &self.slots[slot_index];
        let Some(node) = &slot.node else { return };

        let log_growth = slot.log_growth.recent();
        let violations =
            invariants::check_bounds(slot.name.as_str(), node, &self.bounds, log_growth);
        self.outcome.violations.extend(violations);
    }

    /// Checks that a node's incrementally maintained digests and counts match a full recomputation.
    fn check_consistency(&mut self, slot_index: usize) {
        let slot = &self.slots[slot_index];
        let Some(node) = &slot.node else { return };

        if !node.replica().is_consistent() {
            let message = format!(
                "{}: an incremental digest or count differs from a recomputed one",
                slot.name
            );
            self.report_violation("I1", message);
        }
    }

    /// Expands the given nodes' replicas and compares every block with the oracle and the engines' real caches.
    fn check_nodes(&mut self, nodes: &[usize]) {
        let mut states = Vec::new();
        for &slot_index in nodes {
            let slot = &self.slots[slot_index];
            if let Some(node) = &slot.node {
                states.push(NodeState::from_node(slot.name.to_string(), node));
            }
        }

        let (claims, engines) = self.claims_and_engines();
        let mut violations = invariants::check(&states, &self.oracle, &engines);
        violations.extend(invariants::check_claims(&claims, &engines));
        self.outcome.violations.extend(violations);

        self.count_rare_states(&states);
        self.check_lookups(nodes, &states);
    }

    /// Counts rare conditions, so that a test campaign can verify that its seeds exercised them.
    fn count_rare_states(&mut self, states: &[NodeState]) {
        let Some(node) = states.first() else { return };

        // A hash collision occurs when two different prefixes (paths) end in the same block hash.
        let mut blocks = BTreeMap::new();
        let paths: BTreeSet<_> = node
            .state
            .coverage
            .values()
            .flat_map(|(_, blocks)| blocks.keys())
            .collect();
        let has_collision = paths.into_iter().any(|path| {
            let block = self.oracle.block(*path);
            block.is_some_and(|block| blocks.insert(block, *path).is_some())
        });
        if has_collision {
            self.increment_counter("hash-collision");
        }

        if node.state.tombstone_watermark > covey_crdt::timestamp::Timestamp::ZERO {
            self.increment_counter("tombstone-cut");
        }
        if self.nodes().any(|(_, _, node)| node.waits_for_clock()) {
            self.increment_counter("held-for-clock");
        }
        if !self.oracle.is_exact() {
            self.increment_counter("inexact");
        }
    }

    /// Checks that a node has accepted no timestamp from the future (rule P14), and keeps none for long after its time
    /// has stepped back (rule R8).
    fn check_future_timestamps(&mut self, slot_index: usize) {
        let slot = &self.slots[slot_index];
        let Some(node) = slot.active_node() else {
            return;
        };

        let time = node.time(self.mono_time(slot_index));
        let accepted_ms = time.max(slot.latest_time).0 + millis(CLOCK_SKEW_MAX);
        let limit_ms = accepted_ms.min(time.0 + millis(REPLICA_AHEAD_MAX)) + 10;
        let newest_per_holder = node.replica().holders().map(|(worker, _, placed)| {
            let last = placed
                .segments(None)
                .last()
                .map_or(placed.watermark().timestamp, |segment| segment.timestamp);
            (last.hlc.ms(), worker)
        });

        if let Some((ms, worker)) = newest_per_holder.max().filter(|(ms, _)| *ms > limit_ms) {
            let message = format!(
                "{} has a timestamp of {ms} ms on {worker}, above the limit of {limit_ms} ms",
                slot.name
            );
            self.report_violation("P14", message);
        }
    }

    /// Checks that replicas only record worker incarnations (cache lifetimes) that really existed (I5).
    ///
    /// The boot ID must be one that the engine has used. The incarnation counter must not exceed the number of engine
    /// starts plus the increments that an operator forced (rule P8). Without a start time, only counted restarts qualify.
    fn check_boot_ids(&mut self) {
        let mut violations = Vec::new();
        for (worker, engine) in self.engines.iter().enumerate() {
            if engine.is_disturbed {
                continue;
            }
            let id = self.worker_ids.get(worker);
            if self.oracle.may_be_forgotten(&id) {
                continue;
            }

            let boot_ids: Vec<_> = engine
                .boot_ids
                .iter()
                .map(|boot_id| self.worker_ids.boot_id(worker, *boot_id))
                .collect();

            for (_, slot, node) in self.nodes() {
                let Some(record) = node.replica().record(&id) else {
                    continue;
                };
                let incarnation = &record.incarnation;
                let is_justified = if self.omits_start_time(worker) {
                    counted_restarts(incarnation.boot_id.as_str()).is_some_and(|restarts| {
                        restarts <= engine.highest_count.counted
                            && incarnation.counter
                                <= 1 + restarts + engine.forced_incarnations as u64
                    })
                } else {
                    boot_ids.contains(&incarnation.boot_id)
                };
                if !is_justified || incarnation.counter > engine.incarnations() as u64 {
                    let message = format!(
                        "{}: {id} has {incarnation:?}, but its engine had {boot_ids:?}",
                        slot.name
                    );
                    violations.push(Violation::new("I5", message));
                }
            }
        }

        self.outcome.violations.extend(violations);
    }

    /// Checks that prefix index lookups match a brute-force search of the expanded state (I8). `states` has one entry
    /// for each of `nodes`.
    fn check_lookups(&mut self, nodes: &[usize], states: &[NodeState]) {
        let mut queries = self.truth.queries();
        queries.extend(self.recent_queries());
        if let Some(feeds) = &mut self.feeds {
            queries.extend((0..4).map(|_| (crate::caches::keyspace(), feeds.lookup_chain())));
        }

        for (slot_index, state) in nodes.iter().zip(states) {
            let slot = &mut self.slots[*slot_index];
            let Some(index) = &mut slot.index else {
                continue;
            };

            let violations =
                index.check(slot.name.as_str(), &state.state, &slot.peer_loads, &queries);
            self.outcome.violations.extend(violations);

            let violations = index.check_pending(slot.name.as_str(), &slot.peer_pending);
            self.outcome.violations.extend(violations);
        }
    }

    /// Checks that a node's status and dashboard data agree with the simulator's ground truth (I12).
    fn check_reports(&mut self, slot_index: usize) {
        // A suspended node has not yet received the frames that are waiting for it.
        let Some(node) = self.slots[slot_index].active_node() else {
            return;
        };

        // Reports are ambiguous if a cloned or restored machine reuses a replica ID.
        let mut replica_ids = self.replica_ids.iter().flatten();
        if replica_ids.any(|replica_id| self.oracle.is_copied(*replica_id)) {
            return;
        }

        let now = self.mono_time(slot_index);
        let status = node.status(now);
        let view = node.view(now);

        let mut violations =
            invariants::check_status(&status, &self.status_truth(slot_index, node, &status));
        let is_converged = out_of_sync_reason(&status).is_none();
        violations.extend(invariants::check_mesh_view(
            &status,
            &view,
            is_converged,
            &self.mesh_truth(slot_index, node, &view),
        ));
        self.outcome.violations.extend(violations);
    }
}
