//! Periodic checks of the invariants. Cheap ones compare digests of all nodes. Expensive ones expand one random node
//! per second, and all different replicas after convergence.

use std::collections::{BTreeMap, BTreeSet};

use covey_mesh::limits::EPS_MS;
use covey_mesh::node::Node;
use covey_mesh::status::Phase;
use covey_status::difference;

use super::World;
use super::event::Event;
use super::outcome::Checks;
use super::slot::Slot;
use crate::check::invariants::{self, NodeState, Violation};

/// Gateways ignore further boot IDs of an engine that had more than this within a minute.
pub(super) const INCARNATIONS_MAX: usize = 4;

/// Time between two cheap checks in microseconds.
pub(super) const CHECK_US: u64 = 250_000;

impl World {
    pub(super) fn check(&mut self, is_full: bool) {
        let period = if is_full { 1_000_000 } else { CHECK_US };
        self.after(period, Event::Check { is_full });
        if is_full {
            self.check_boot_ids();
            if self.watch.checks == Checks::Full {
                self.check_one();
            }
            return;
        }
        self.check_equal_vectors();
        self.check_repaired();
        if self.is_recovering {
            self.check_recovery();
        }
    }

    /// Returns the gateways that run.
    pub(super) fn nodes(&self) -> impl Iterator<Item = (usize, &Slot, &Node)> {
        self.slots
            .iter()
            .enumerate()
            .filter_map(|(nth, slot)| Some((nth, slot, slot.node.as_ref()?)))
    }

    /// Checks I1 by digests.
    fn check_equal_vectors(&mut self) {
        if !self.oracle.is_exact() {
            return;
        }
        let mut digests = BTreeMap::new();
        let mut found = None;
        for (_, slot, node) in self
            .nodes()
            .filter(|(_, _, node)| node.phase() == Phase::Clean)
        {
            let (other, known) = *digests
                .entry(node.vector().hash())
                .or_insert((&slot.name, node.replica()));
            let is_equal = node.replica().digest() == known.digest();
            if !is_equal && !invariants::are_equal(&node.replica().expand(), &known.expand()) {
                found = Some(format!(
                    "{other} and {} have equal clean vectors and different digests",
                    slot.name
                ));
            }
        }
        self.outcome
            .violations
            .extend(found.map(|what| Violation::new("I1", what)));
    }

    /// Checks one random node completely, if it has changed since its last check.
    fn check_one(&mut self) {
        let changed = self
            .nodes()
            .filter(|(_, slot, _)| slot.moment != slot.checked);
        let running: Vec<usize> = changed.map(|(nth, _, _)| nth).collect();
        let Some(nth) = running
            .get(self.random.checks.index(running.len()))
            .copied()
        else {
            return;
        };
        let slot = &mut self.slots[nth];
        slot.checked = slot.moment;
        if let Some(node) = &slot.node {
            self.outcome.violations.extend(slot.high_water.advance(
                slot.name.as_str(),
                node,
                &self.oracle,
            ));
        }
        self.check_nodes(&[nth]);
        self.check_predictions(nth);
        self.check_reports(nth);
    }

    /// Checks all nodes. Only one of several equal replicas is expanded.
    pub(super) fn check_all(&mut self) {
        let mut seen = BTreeSet::new();
        let different = self.nodes().filter(|(_, _, node)| {
            seen.insert((
                node.phase() == Phase::Clean,
                node.vector().hash(),
                node.replica().digest(),
            ))
        });
        let different: Vec<usize> = different.map(|(nth, _, _)| nth).collect();
        for nth in 0..self.slots.len() {
            self.check_future_timestamps(nth);
            self.check_consistency(nth);
        }
        if self.watch.checks > Checks::Digests {
            self.check_nodes(&different);
            // Equal replicas can have different indexes.
            (0..self.slots.len()).for_each(|nth| self.check_predictions(nth));
        }
    }

    /// Compares the incremental digests and counts of a node with recomputed ones.
    fn check_consistency(&mut self, nth: usize) {
        let slot = &self.slots[nth];
        let Some(node) = slot
            .node
            .as_ref()
            .filter(|_| self.watch.checks > Checks::Digests)
        else {
            return;
        };
        let mut found = invariants::check_bounds(
            slot.name.as_str(),
            node,
            &self.bounds,
            slot.written.recent(),
        );
        if !node.replica().is_consistent() {
            let what = format!(
                "{}: an incremental digest or count differs from a recomputed one",
                slot.name
            );
            found.push(Violation::new("I1", what));
        }
        self.outcome.violations.extend(found);
    }

    /// Expands nodes and checks them block by block.
    fn check_nodes(&mut self, nodes: &[usize]) {
        for nth in nodes {
            self.check_future_timestamps(*nth);
            self.check_consistency(*nth);
        }
        let state = |nth: &usize| {
            let slot = &self.slots[*nth];
            Some(NodeState::of(slot.name.to_string(), slot.node.as_ref()?))
        };
        let states: Vec<NodeState> = nodes.iter().filter_map(state).collect();
        let (claims, engines) = self.claims_and_engines();
        let mut found = invariants::check(&states, &self.oracle, &engines);
        found.extend(invariants::check_claims(&claims, &engines));
        self.outcome.violations.extend(found);
        self.set_state_marks(&states);
        self.check_lookups(nodes, &states);
    }

    fn set_state_marks(&mut self, states: &[NodeState]) {
        let Some(node) = states.first() else { return };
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
        let has_cut = node.state.tombstone_watermark > covey_crdt::timestamp::Timestamp::ZERO;
        let waits = self.nodes().any(|(_, _, node)| node.waits_for_clock());
        let is_inexact = !self.oracle.is_exact();
        let all = [
            (has_collision, "hash-collision"),
            (has_cut, "tombstone-cut"),
            (waits, "held-for-clock"),
            (is_inexact, "inexact"),
        ];
        all.into_iter()
            .filter(|(is_set, _)| *is_set)
            .for_each(|(_, counter)| self.increment_counter(counter));
    }

    /// Checks that a node contains no timestamps beyond the tolerance of its clock (rules b and c).
    fn check_future_timestamps(&mut self, nth: usize) {
        let slot = &self.slots[nth];
        // A suspended node has not read its clock.
        let Some(node) = slot.node.as_ref().filter(|_| !slot.is_paused()) else {
            return;
        };
        let limit = self.wall(nth).0 + EPS_MS + 10;
        let newest = node.replica().holders().map(|(worker, _, placed)| {
            let last = placed
                .segments(None)
                .last()
                .map_or(placed.watermark().timestamp, |segment| segment.timestamp);
            (last.hlc.ms(), worker)
        });
        if let Some((ms, worker)) = newest.max().filter(|(ms, _)| *ms > limit) {
            let what = format!(
                "{} has a timestamp of {ms} ms on {worker}; its clock allows {limit}",
                slot.name
            );
            self.violation("rules b and c", what);
        }
    }

    /// Checks I5 for incarnations: the counter does not exceed the number of boot IDs of the engine and of forced
    /// raises (P12), and no other boot ID is used.
    fn check_boot_ids(&mut self) {
        let mut found = Vec::new();
        for (worker, engine) in self
            .engines
            .iter()
            .enumerate()
            .filter(|(_, engine)| !engine.is_disturbed)
        {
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
                if !boot_ids.contains(&incarnation.boot_id)
                    || incarnation.counter > engine.incarnations() as u64
                {
                    let what = format!(
                        "{}: {id} has {incarnation:?}, but its engine had {boot_ids:?}",
                        slot.name
                    );
                    found.push(Violation::new("I5", what));
                }
            }
        }
        self.outcome.violations.extend(found);
    }

    /// Checks I8 for expanded nodes.
    fn check_lookups(&mut self, nodes: &[usize], states: &[NodeState]) {
        let mut queries = self.truth.queries();
        queries.extend(self.recent_queries());
        if let Some(feeds) = &mut self.feeds {
            queries
                .extend((0..4).map(|_| (crate::world::caches::keyspace(), feeds.lookup_chain())));
        }
        for (nth, state) in nodes.iter().zip(states) {
            let slot = &mut self.slots[*nth];
            let Some(index) = &mut slot.index else {
                continue;
            };
            let found = index.check(slot.name.as_str(), &state.state, &slot.peer_loads, &queries);
            self.outcome.violations.extend(found);
            let found = index.check_pending(slot.name.as_str(), &slot.peer_pending);
            self.outcome.violations.extend(found);
        }
    }

    /// Checks I12 for one node.
    fn check_reports(&mut self, nth: usize) {
        let slot = &self.slots[nth];
        // A suspended node has not received the frames that wait for it. Reports about a copied replica ID are
        // ambiguous.
        let has_copy = (0..self.replica_ids.len()).any(|one| {
            self.replica_ids[one].is_some_and(|replica_id| self.oracle.is_copied(replica_id))
        });
        let Some(node) = slot
            .node
            .as_ref()
            .filter(|_| !slot.is_paused() && !has_copy)
        else {
            return;
        };
        let now = self.mono(nth);
        let (status, view) = (node.status(now), node.view(now));
        let mut found = invariants::check_status(&status, &self.status_truth(nth, node, &status));
        let is_converged = difference(&status).is_none();
        found.extend(invariants::check_mesh_view(
            &status,
            &view,
            is_converged,
            &self.mesh_truth(nth, node, &view),
        ));
        self.outcome.violations.extend(found);
    }
}
