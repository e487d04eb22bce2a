//! The public interface for running a simulation to completion and inspecting its state and outcome.

use std::panic::{AssertUnwindSafe, catch_unwind};

use covey_mesh::input::MonoTime;
use covey_mesh::node::Node;

use super::{Outcome, Served, World};
use crate::check::oracle::Oracle;
use crate::check::trace::panic_text;
use crate::scenario::Plan;

impl World {
    /// Returns whether `at_us` is past the time limit set by the plan or the observer.
    pub(super) fn ends_before(&self, at_us: u64) -> bool {
        let until_us = if self.is_warming_up {
            None
        } else {
            self.options
                .until_us
                .map(|until_us| until_us + self.timeline_start_us())
        };
        let ends = [self.plan.end_us, until_us];
        ends.into_iter().flatten().any(|end_us| at_us > end_us)
    }

    /// Executes events until the run ends. A panic ends the run and is recorded as a violation.
    pub fn run_to_end(&mut self) {
        self.run_observed(|_| {});
    }

    /// Like [`Self::run_to_end`], but calls `observe` between events.
    pub(crate) fn run_observed(&mut self, mut observe: impl FnMut(&mut Self)) {
        let run = || {
            while self.step() {
                observe(self);
            }
        };
        if let Err(panic) = catch_unwind(AssertUnwindSafe(run)) {
            self.report_violation("panic", panic_text(panic.as_ref()).to_owned());
        }
    }

    /// Ends the run and returns its result.
    #[must_use]
    pub fn finish(mut self) -> Outcome {
        self.outcome.ops = self.oracle.written();
        if self.oracle.expiry_changes() > 0 {
            self.increment_counter("expiry-moved");
        }
        self.outcome.ended_us = self.now_us;
        self.outcome
    }

    /// Returns the result so far.
    #[must_use]
    pub const fn outcome(&self) -> &Outcome {
        &self.outcome
    }

    /// Returns the virtual time in microseconds.
    #[must_use]
    pub const fn now_us(&self) -> u64 {
        self.now_us
    }

    /// Returns whether the fault phase has ended.
    #[must_use]
    pub const fn is_recovering(&self) -> bool {
        self.is_recovering
    }

    /// Returns whether an automatic warm-up is in progress.
    #[must_use]
    pub const fn is_warming_up(&self) -> bool {
        self.is_warming_up
    }

    /// Returns the plan.
    #[must_use]
    pub const fn plan(&self) -> &Plan {
        &self.plan
    }

    /// Returns all requests so far, in arrival order.
    #[must_use]
    pub fn served(&self) -> &[Served] {
        self.service
            .as_ref()
            .map_or(&[], |service| service.served())
    }

    /// Returns the oracle, the reference model that replicas are checked against.
    #[must_use]
    pub const fn oracle(&self) -> &Oracle {
        &self.oracle
    }

    /// Returns the index, mesh node and monotonic time of each running gateway.
    pub fn running(&self) -> impl Iterator<Item = (usize, &Node, MonoTime)> {
        self.nodes()
            .map(|(index, _, node)| (index, node, self.mono_time(index)))
    }
}
