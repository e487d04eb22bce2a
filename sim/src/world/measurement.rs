//! The interface through which [`crate::compare`] steers a run and measures its mesh.
//!
//! Invariant checks must not change a benchmark's results. They therefore stay out of its event queue, where they would
//! reorder simultaneous events, and its recovery phase begins only after everything has been measured.

use super::checks::{CHECK_US, FULL_CHECK_US};
use super::propagation::Propagation;
use super::{Checks, World};
use crate::network::Congestion;

const TRACKED: &str = "propagation should be tracked before it is read";

impl World {
    /// Returns the virtual time from which the scenario file counts: the start of the traffic or the end of an automatic
    /// warm-up in a benchmark, and zero otherwise.
    #[must_use]
    pub fn timeline_start_us(&self) -> u64 {
        match &self.plan.serving {
            Some(serving) if self.is_benchmark => serving.from_ms * 1_000,
            _ => 0,
        }
    }

    /// Starts measuring propagation delays. Must be called before the first event.
    pub(crate) fn track_propagation(&mut self) {
        self.propagation = Some(Propagation::new(self.plan.nodes));
    }

    /// Returns how busy the busiest link between gateways is.
    pub(crate) fn congestion(&self) -> Congestion {
        self.network.congestion(self.now_us)
    }

    pub(crate) fn propagation(&mut self) -> &mut Propagation {
        self.propagation.as_mut().expect(TRACKED)
    }

    /// Returns each gateway's highest lag since the previous call, or `None` for a stopped gateway.
    pub(crate) fn sample_lags_s(&mut self) -> Vec<Option<f64>> {
        let nodes: Vec<_> = self
            .slots
            .iter()
            .filter_map(|slot| slot.node.as_ref())
            .collect();
        let propagation = self.propagation.as_mut().expect(TRACKED);
        propagation.sample_lags_s(&nodes, self.now_us)
    }

    /// Returns whether two gateways have a link on which frames can flow in both directions.
    pub(crate) fn are_connected(&self, one: usize, other: usize) -> bool {
        self.network.is_up(one, other)
            && self.network.are_mutually_reachable(one, other)
            && !self.slots[one].is_paused()
            && !self.slots[other].is_paused()
    }

    /// Runs a benchmark's periodic invariant checks that have become due after `since_us`.
    pub(crate) fn run_due_checks(&mut self, since_us: u64) {
        if self.options.checks == Checks::Off {
            return;
        }
        for (is_full, period_us) in [(false, CHECK_US), (true, FULL_CHECK_US)] {
            if self.now_us / period_us > since_us / period_us {
                self.run_checks(is_full);
            }
        }
    }

    /// Forgets the violations and disables the checks, so that a benchmark can continue.
    pub(crate) fn stop_checking(&mut self) {
        self.outcome.violations.clear();
        self.options.checks = Checks::Off;
    }

    /// Returns whether the run has reached its regular end, as opposed to a violation or a time limit.
    pub(crate) const fn is_done(&self) -> bool {
        self.is_done
    }

    /// Lets a benchmark continue after its requests have ended.
    pub(crate) const fn keep_running(&mut self) {
        self.ends_with_requests = false;
        self.is_done = false;
    }

    /// Ends a benchmark's load, and runs the recovery phase to check that the replicas become identical (I10).
    pub(crate) fn run_recovery_phase(&mut self) {
        self.keep_running();
        self.plan.faults_ms = self.now_us.div_ceil(1_000);
        self.schedule_checks();
        self.run_to_end();
    }
}
