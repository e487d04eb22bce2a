//! Routing decisions: a lookup in one version of the index, a choice of the policy, and its label.
//!
//! Not here: scores (`policy`), lookups (`index`). Upholds I8: coverage, records and the load of other gateways are from
//! the same version.

use std::sync::Arc;
use std::time::Duration;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::{Incarnation, WorkerId};
use covey_crdt::keyspace::Keyspace;
use covey_crdt::table::Set;
use covey_mesh::input::Load;

use super::outcome::{Outcome, Skipped};
use super::routed::{Hints, NoWorker, Routed, RunnerUp, Shadow};
use super::ticket::Ticket;
use super::workers::has_drained;
use super::{Plugin, RequestKey, spans};
use crate::fleet::{Role, Table, WorkerCell, WorkerNo};
use crate::index::{Overlap, Reading, Step};
use crate::policy::{Choice, Fallback, Fleet, Policy, Query, RoutingMode, Scored, choose};

/// The workers of a decision.
#[derive(Clone, Copy)]
struct Candidates<'a> {
    table: &'a Table,
    reading: &'a Reading,
    role: Role,
    only: Option<&'a WorkerId>,
    /// A set, because a subset of Envoy can exclude nearly all workers of a large fleet.
    exclude: &'a Set<&'a WorkerId>,
    now_us: u64,
    /// Whether some gateways are unreachable.
    is_partitioned: bool,
    /// Whether the load of other gateways is ignored.
    is_alone: bool,
    /// A random number for the request.
    word: u64,
    /// Mean time for which a request occupies a slot of an engine.
    service_us: u64,
    /// Whether health is ignored, because no worker is healthy. Health checks can be wrong.
    ignores_health: bool,
}

impl Candidates<'_> {
    /// Returns whether the worker has the role, is healthy, and is neither drained nor removed. A request that only one worker can answer is
    /// also sent to a drained one.
    fn is_up(&self, worker: WorkerNo) -> bool {
        let Some(cell) = self
            .table
            .cell(worker)
            .filter(|_| self.table.is_routable(worker))
        else {
            return false;
        };
        let record = self.reading.worker(worker);
        let has_role = if self.role == Role::Both {
            cell.role().answers()
        } else {
            cell.role() == self.role
        };
        has_role
            && (self.ignores_health || self.is_healthy(cell))
            && !record.is_some_and(|view| view.incarnation.is_removed())
            && (self.only.is_some() || !(cell.is_drained() || record.is_some_and(has_drained)))
    }

    fn is_healthy(&self, cell: &WorkerCell) -> bool {
        !cell.is_unhealthy() && cell.admits(self.now_us, self.word)
    }

    fn id(&self, worker: WorkerNo) -> &WorkerId {
        self.table
            .cell(worker)
            .expect("only workers of the table are compared")
            .id()
    }

    fn no_worker_error(&self) -> NoWorker {
        let known = self.table.routable();
        let up = known.iter().filter(|worker| self.is_up(**worker)).count();
        NoWorker {
            known: known.len(),
            unusable: known.len() - up,
            excluded: up,
        }
    }
}

impl Fleet for Candidates<'_> {
    fn workers(&self) -> &[WorkerNo] {
        self.table.routable()
    }

    fn is_usable(&self, worker: WorkerNo) -> bool {
        self.is_up(worker)
            && self.only.is_none_or(|only| only == self.id(worker))
            && (self.exclude.is_empty() || !self.exclude.contains(self.id(worker)))
    }

    fn own_load(&self, worker: WorkerNo) -> Load {
        self.table
            .cell(worker)
            .map_or_else(Load::default, |cell| cell.load())
    }

    fn others_load(&self, worker: WorkerNo) -> Load {
        if self.is_alone {
            Load::default()
        } else {
            self.reading.others(worker)
        }
    }

    fn external_load(&self, worker: WorkerNo, accounted: u64) -> Load {
        // If all gateways are connected, additional requests result from different times of the reports.
        let cell = self.table.cell(worker).filter(|_| self.is_partitioned);
        cell.map_or_else(Load::default, |cell| {
            cell.external_load(accounted, self.now_us)
        })
    }

    fn computed_of(&self, worker: WorkerNo, queued_tokens: u64) -> u64 {
        self.table
            .cell(worker)
            .map_or(0, |cell| cell.computed_of(queued_tokens, self.now_us))
    }

    fn waiting_tokens(&self, worker: WorkerNo, requests: u32) -> u64 {
        let cell = self.table.cell(worker);
        cell.map_or(0, |cell| {
            cell.tokens_in((cell.excess(requests) * self.service_us as f64) as u64)
        })
    }

    fn slowness(&self, worker: WorkerNo) -> f64 {
        self.table.cell(worker).map_or(1.0, |cell| cell.slowness())
    }

    fn id_hash(&self, worker: WorkerNo) -> u64 {
        self.table.cell(worker).map_or(0, |cell| cell.id_hash())
    }
}

impl Plugin {
    /// Looks up the workers that have a prefix of the prompt.
    ///
    /// # Errors
    /// [`Skipped`] if there is no lookup. The request is routed by load.
    pub fn overlap(&self, key: &RequestKey) -> Result<Overlap, Skipped> {
        self.look_up(key, &self.parts.index.load())
    }

    /// Returns a worker that has a prefix of the prompt, also if the view is stale.
    #[must_use]
    pub fn holder(&self, key: &RequestKey) -> Option<WorkerId> {
        let reading = self.parts.index.load();
        let holder = reading
            .lookup(key.keyspace(), key.chain())
            .steps()
            .first()?
            .iter()
            .next()?;
        Some(self.parts.workers.table().cell(holder)?.id().clone())
    }

    /// Returns the workers that have a prefix of a chain, with their numbers of blocks, deepest first; `None` if the view is
    /// stale.
    #[must_use]
    pub fn holders(
        &self,
        keyspace: &Arc<Keyspace>,
        chain: &[BlockHash],
    ) -> Option<Vec<(WorkerId, u32)>> {
        if self.is_stale() {
            return None;
        }
        let reading = self.parts.index.load();
        let overlap = reading.lookup(keyspace, chain);
        let of_step = |step: &Step| {
            let depth = step.depth;
            let ids = step
                .iter()
                .filter_map(|worker| Some((reading.id(worker)?.clone(), depth)));
            ids.collect::<Vec<_>>()
        };
        Some(overlap.steps().iter().flat_map(of_step).collect())
    }

    /// Selects a worker. The request counts as load of the worker until the ticket is dropped.
    ///
    /// # Errors
    /// [`NoWorker`] if all workers are unhealthy, removed or excluded.
    pub fn route(&self, key: &RequestKey, hints: &Hints<'_>) -> Result<Routed, NoWorker> {
        // The reading is loaded before the table, so that the numbers of its workers are not reused.
        let reading = self.parts.index.load();
        let table = self.parts.workers.table();
        let now_us = self.parts.clock.now_us();
        let is_partitioned = self.unreachable_share() > 0.0;
        let (turn, word) = self.next_turn();
        let exclude: Set<&WorkerId> = hints.exclude.iter().collect();
        let mut fleet = Candidates {
            table: &table,
            reading: &reading,
            role: hints.role,
            only: hints.only,
            exclude: &exclude,
            now_us,
            is_partitioned,
            is_alone: false,
            word,
            service_us: self.parts.workers.service_us(),
            ignores_health: false,
        };
        let is_allowed = |no: WorkerNo| !hints.is_subset || !exclude.contains(fleet.id(no));
        fleet.ignores_health = !table
            .routable()
            .iter()
            .any(|no| fleet.is_up(*no) && is_allowed(*no));
        let looked = self.look_up(key, &reading);
        let query = Query {
            uses: looked
                .as_ref()
                .map_or(1, |overlap| self.uses(key, overlap, now_us)),
            overlap: looked.as_ref().ok(),
            prompt: key.prompt(),
            session: hints.session,
            fallback: if is_partitioned {
                self.fallback(key)
            } else {
                None
            },
            turn,
        };
        let routing_mode = if self.policy == Policy::CacheAware {
            hints.routing_mode
        } else {
            RoutingMode::On
        };
        let by_mesh = || choose(self.policy, &query, &fleet, word);
        let by_load = || {
            // Requests of other gateways count only if the workers report them.
            let alone = Candidates {
                is_partitioned: true,
                is_alone: true,
                ..fleet
            };
            choose(
                self.policy,
                &Query {
                    overlap: None,
                    uses: 1,
                    fallback: None,
                    ..query
                },
                &alone,
                word,
            )
        };
        let (choice, shadow) = spans::policy(|| match routing_mode {
            RoutingMode::On => (by_mesh(), None),
            RoutingMode::Off => (by_load(), None),
            RoutingMode::Shadow => (by_load(), by_mesh()),
        });
        let Some(choice) = choice else {
            self.counters.no_worker();
            return Err(fleet.no_worker_error());
        };
        let outcome = match routing_mode {
            RoutingMode::On => self.label(&choice.chosen, &looked, &fleet, hints),
            RoutingMode::Off | RoutingMode::Shadow => Outcome::Off,
        };
        self.counters.outcome(outcome);
        let shadow = shadow.map(|Choice { chosen, .. }| Shadow {
            worker: fleet.id(chosen.worker).clone(),
            predicted_tokens: key.reusable_tokens(chosen.depth),
            selected_tokens: key.reusable_tokens(
                looked
                    .as_ref()
                    .map_or(0, |overlap| overlap.depth_of(choice.chosen.worker)),
            ),
        });
        let routed = Routed {
            shadow,
            ..routed(key, choice, outcome, &fleet, self.view_age())
        };
        self.load_changed();
        Ok(routed)
    }

    /// Returns the number of recent requests with the same cached prefix.
    fn uses(&self, key: &RequestKey, overlap: &Overlap, now_us: u64) -> u32 {
        let depth = overlap.steps().first().map_or(0, |step| step.depth) as usize;
        depth
            .checked_sub(1)
            .and_then(|at| key.chain().get(at))
            .map_or(1, |block| self.popular.count(*block, now_us))
    }

    fn fallback(&self, key: &RequestKey) -> Option<Fallback> {
        Some(Fallback {
            key: key.affinity_key()?,
            external_load: self.parts.workers.external_share(),
        })
    }

    fn look_up(&self, key: &RequestKey, reading: &Reading) -> Result<Overlap, Skipped> {
        if !self.policy.uses_coverage() {
            return Err(Skipped::Off);
        }
        if key.chain().is_empty() {
            return Err(Skipped::TooShort);
        }
        if self.is_stale() {
            return Err(Skipped::Stale);
        }
        Ok(spans::lookup(|| {
            reading.lookup(key.keyspace(), key.chain())
        }))
    }

    /// Returns the result of the decision, after all exclusions (hazard 4).
    fn label(
        &self,
        chosen: &Scored,
        looked: &Result<Overlap, Skipped>,
        fleet: &Candidates<'_>,
        hints: &Hints<'_>,
    ) -> Outcome {
        let overlap = match looked {
            Err(Skipped::Off) if self.policy == Policy::Sticky && hints.session.is_some() => {
                return Outcome::Sticky;
            }
            Err(skipped) => return (*skipped).into(),
            Ok(_) if self.parts.view.is_clock_off() => return Outcome::Clock,
            Ok(overlap) => overlap,
        };
        let held_by_usable = || {
            overlap
                .steps()
                .iter()
                .flat_map(|step| step.iter())
                .any(|no| fleet.is_usable(no))
        };
        if chosen.depth > 0 {
            Outcome::Hit
        } else if held_by_usable() {
            Outcome::Miss
        } else if overlap.is_partly_hidden() || !overlap.steps().is_empty() {
            Outcome::Unscorable
        } else {
            Outcome::None
        }
    }
}

/// Creates the result, and counts the request as load of the worker.
fn routed(
    key: &RequestKey,
    choice: Choice,
    outcome: Outcome,
    fleet: &Candidates<'_>,
    view_age: Duration,
) -> Routed {
    let Choice {
        chosen,
        reason,
        runners_up,
    } = choice;
    let cell = fleet
        .table
        .cell(chosen.worker)
        .expect("only workers of the table are chosen");
    let record = fleet.reading.worker(chosen.worker);
    let incarnation = record.map_or_else(Incarnation::unknown, |view| view.incarnation.clone());
    let predicted_tokens = key.reusable_tokens(chosen.depth);
    let uncached_tokens = key.prompt_tokens() - predicted_tokens;
    let requests = cell
        .load()
        .requests
        .saturating_add(fleet.reading.others(chosen.worker).requests)
        .saturating_add(1);
    let runners_up = runners_up.into_iter().map(|scored| RunnerUp {
        worker: fleet.id(scored.worker).clone(),
        predicted_tokens: key.reusable_tokens(scored.depth),
        queued_tokens: scored.queued,
        busy_tokens: scored.busy,
        score: scored.score,
    });
    Routed {
        worker: cell.id().clone(),
        incarnation: incarnation.clone(),
        outcome,
        predicted_tokens,
        prompt_tokens: key.prompt_tokens(),
        reason,
        queued_tokens: chosen.queued,
        busy_tokens: chosen.busy,
        needs_report: cell.needs_report(requests),
        score: chosen.score,
        runners_up: runners_up.collect(),
        shadow: None,
        version: fleet.reading.version(),
        view_age,
        ticket: Ticket::new(
            Arc::clone(cell),
            incarnation,
            uncached_tokens,
            (chosen.queued == 0, requests),
            fleet.now_us,
        ),
    }
}
