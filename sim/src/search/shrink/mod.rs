//! Test case shrinking: reduces a failing *plan* (a simulated fleet with its load and faults) to a smaller one that
//! violates the same invariant.
//!
//! Each *pass* simplifies one aspect of the plan, such as the gateway count, and keeps the candidates that still fail.
//! The passes repeat until none makes progress or the run budget is spent. Shrinking is reproducible, because runs are
//! deterministic and removing one fault does not change the random numbers of the others.

mod numbers;
mod sizes;

use crate::check::invariants::Violation;
use crate::scenario::Plan;
use crate::world::{Outcome, run};

/// The search for a smaller plan.
pub struct Shrinker<'a> {
    /// The invariant that every plan must violate.
    invariant: &'static str,
    /// The smallest failing plan so far.
    best: Plan,
    /// The outcome of running `best`.
    outcome: Outcome,
    runs: u64,
    runs_max: u64,
    run: &'a mut dyn FnMut(&Plan) -> Outcome,
    on_progress: &'a mut dyn FnMut(&Progress<'_>),
}

/// Progress of the search.
#[derive(Clone, Copy, Debug)]
pub struct Progress<'a> {
    /// Number of runs so far.
    pub runs: u64,
    /// The run budget.
    pub runs_max: u64,
    /// The pass that found `plan`.
    pub pass: &'a str,
    /// The smallest plan so far.
    pub plan: &'a Plan,
}

/// Result of the search.
#[derive(Clone, Debug)]
pub struct Shrunk {
    /// The smallest plan found, which stops at the violation.
    pub plan: Plan,
    /// The first violation in that plan.
    pub violation: Violation,
    /// Number of runs.
    pub runs: u64,
    /// Whether the run budget was spent, in which case a smaller plan may exist.
    pub is_limited: bool,
}

/// Shrinks `plan` with a budget of `runs_max` runs, and calls `on_progress` for every smaller failing plan.
///
/// Returns `None` if `plan` violates no invariant.
pub fn shrink(
    plan: &Plan,
    runs_max: u64,
    on_progress: &mut dyn FnMut(&Progress<'_>),
) -> Option<Shrunk> {
    shrink_by(plan, runs_max, &mut run, on_progress)
}

/// Like [`shrink`], but executes each plan with `run` instead of the simulator.
pub fn shrink_by(
    plan: &Plan,
    runs_max: u64,
    run: &mut dyn FnMut(&Plan) -> Outcome,
    on_progress: &mut dyn FnMut(&Progress<'_>),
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
        on_progress,
    };

    // Let candidates run to completion, because they may fail later than the original plan.
    shrinker.best.end_us = None;
    while shrinker.run_passes() && !shrinker.is_budget_spent() {}
    Some(shrinker.finish())
}

impl Shrinker<'_> {
    /// Runs every pass once. Returns whether the plan became smaller.
    fn run_passes(&mut self) -> bool {
        let before = self.best.clone();

        sizes::remove_zones(self);
        sizes::reduce_nodes(self);
        sizes::reduce_workers(self);
        sizes::reduce_duration(self);
        sizes::remove_fault_kinds(self);
        sizes::remove_events(self);
        numbers::restore_defaults(self);
        numbers::simplify_fields(self);

        self.best != before
    }

    fn is_budget_spent(&self) -> bool {
        self.runs >= self.runs_max
    }

    /// Runs a candidate plan and keeps it if it violates the same invariant. Returns whether it was kept.
    ///
    /// Invalid or unchanged candidates are rejected without a run, as are all candidates once the budget is spent.
    fn try_plan(&mut self, pass: &str, plan: Plan) -> bool {
        if self.is_budget_spent() || plan == self.best || plan.check().is_err() {
            return false;
        }
        if !self.keep_if_failing(plan) {
            return false;
        }

        (self.on_progress)(&Progress {
            runs: self.runs,
            runs_max: self.runs_max,
            pass,
            plan: &self.best,
        });
        true
    }

    /// Runs `plan` and makes it the best plan if it first violates the same invariant. Returns whether it was kept.
    fn keep_if_failing(&mut self, plan: Plan) -> bool {
        self.runs += 1;
        let outcome = (self.run)(&plan);

        let first = outcome.violations.first();
        let still_fails = first.is_some_and(|violation| violation.invariant == self.invariant);
        if still_fails {
            self.best = plan;
            self.outcome = outcome;
        }
        still_fails
    }

    /// Returns the best plan, after one extra run that tries to stop it at the time of the violation.
    fn finish(mut self) -> Shrunk {
        let is_limited = self.is_budget_spent();

        // A run that panicked has no end time.
        if self.outcome.ended_us > 0 {
            let truncated = Plan {
                end_us: Some(self.outcome.ended_us),
                ..self.best.clone()
            };
            self.keep_if_failing(truncated);
        }

        Shrunk {
            plan: self.best,
            // The shrinker only keeps plans that have a violation.
            violation: self.outcome.violations.remove(0),
            runs: self.runs,
            is_limited,
        }
    }
}

#[cfg(test)]
mod tests;
