//! Finds a smaller plan that violates the same invariant: fewer gateways, workers, ops and faults, smaller numbers, an
//! earlier end.
//!
//! Each pass tries plans that are smaller in one way and keeps those that still violate the invariant. Passes repeat
//! until none finds a smaller plan or the limit of runs is reached. Equal plans and limits have equal results, because
//! a run is deterministic and the removal of one fault does not change the random numbers of the others.

mod numbers;
mod sizes;

use crate::check::invariants::Violation;
use crate::scenario::Plan;
use crate::world::{Outcome, run};

/// The search for a smaller plan.
pub struct Shrinker<'a> {
    /// The invariant that every plan must violate.
    invariant: &'static str,
    best: Plan,
    outcome: Outcome,
    runs: u64,
    runs_max: u64,
    run: &'a mut dyn FnMut(&Plan) -> Outcome,
    each: &'a mut dyn FnMut(&Progress<'_>),
}

/// Progress of the search.
#[derive(Clone, Copy, Debug)]
pub struct Progress<'a> {
    /// Number of runs so far.
    pub runs: u64,
    /// Largest number of runs.
    pub runs_max: u64,
    /// Pass that found the last smaller plan.
    pub pass: &'a str,
    /// The smallest plan so far.
    pub plan: &'a Plan,
}

/// Result of the search.
#[derive(Clone, Debug)]
pub struct Shrunk {
    /// The smallest plan. It ends with the violation.
    pub plan: Plan,
    /// The violation.
    pub violation: Violation,
    /// Number of runs.
    pub runs: u64,
    /// Whether the limit of runs ended the search.
    pub is_limited: bool,
}

/// Shrinks a plan with at most `runs_max` runs. Returns `None` if it violates no invariant.
pub fn shrink(plan: &Plan, runs_max: u64, each: &mut dyn FnMut(&Progress<'_>)) -> Option<Shrunk> {
    shrink_by(plan, runs_max, &mut run, each)
}

/// As [`shrink`], with another function that runs plans.
pub fn shrink_by(
    plan: &Plan,
    runs_max: u64,
    run: &mut dyn FnMut(&Plan) -> Outcome,
    each: &mut dyn FnMut(&Progress<'_>),
) -> Option<Shrunk> {
    let outcome = run(plan);
    let invariant = outcome.violations.first()?.invariant;
    let mut shrinker = Shrinker {
        invariant,
        best: plan.clone(),
        outcome,
        runs: 1,
        runs_max,
        run,
        each,
    };
    shrinker.best.end_us = None;
    while shrinker.pass() && !shrinker.is_limited() {}
    Some(shrinker.end())
}

impl Shrinker<'_> {
    /// Executes all passes once. Returns whether one found a smaller plan.
    fn pass(&mut self) -> bool {
        let before = self.best.clone();
        sizes::nodes(self);
        sizes::workers(self);
        sizes::duration(self);
        sizes::classes(self);
        sizes::events(self);
        numbers::restore_defaults(self);
        numbers::lower(self);
        self.best != before
    }

    fn is_limited(&self) -> bool {
        self.runs >= self.runs_max
    }

    /// Keeps `plan` if it is valid and violates the same invariant. Returns whether it does.
    fn try_plan(&mut self, pass: &str, plan: Plan) -> bool {
        if self.is_limited() || plan == self.best || plan.check().is_err() {
            return false;
        }
        self.runs += 1;
        let outcome = (self.run)(&plan);
        let is_violated = outcome
            .violations
            .first()
            .is_some_and(|first| first.invariant == self.invariant);
        if is_violated {
            self.best = plan;
            self.outcome = outcome;
            (self.each)(&Progress {
                runs: self.runs,
                runs_max: self.runs_max,
                pass,
                plan: &self.best,
            });
        }
        is_violated
    }

    /// Sets the end of the plan to the time of the violation. A panic has no such time.
    fn end(mut self) -> Shrunk {
        let is_limited = self.is_limited();
        if self.outcome.ended_us > 0 {
            let ended = Plan {
                end_us: Some(self.outcome.ended_us),
                ..self.best.clone()
            };
            let outcome = (self.run)(&ended);
            self.runs += 1;
            if outcome
                .violations
                .first()
                .is_some_and(|first| first.invariant == self.invariant)
            {
                (self.best, self.outcome) = (ended, outcome);
            }
        }
        let violation = self
            .outcome
            .violations
            .into_iter()
            .next()
            .expect("every kept plan has a violation");
        Shrunk {
            plan: self.best,
            violation,
            runs: self.runs,
            is_limited,
        }
    }
}

#[cfg(test)]
mod tests;
