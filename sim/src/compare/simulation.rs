//! Advances a benchmark's world in ticks, and keeps invariant checks from affecting its results.
//!
//! The checks stay out of the event queue, where they would reorder simultaneous events. The recovery phase begins only after
//! everything has been measured.

use super::CheckResults;
use crate::scenario::Plan;
use crate::world::{
    CHECK_US, Checks, FULL_CHECK_US, Phase, Propagation, Purpose, RunOptions, World,
};

/// Virtual time between observations of the gateways, and therefore the resolution of convergence times.
pub(super) const TICK_US: u64 = 10_000;

/// A benchmark in progress.
pub(super) struct Simulation {
    pub(super) world: World,
    is_checked: bool,
    /// A traced run stops at a violation, so that it can be inspected. Other runs continue without checks.
    is_traced: bool,
    /// The checks' results at the first violation.
    failure: Option<CheckResults>,
    /// Whether a violation or a time limit has stopped the run.
    is_stopped: bool,
}

impl Simulation {
    pub(super) fn new(plan: Plan, options: RunOptions, has_automatic_warmup: bool) -> Self {
        let is_checked = options.checks > Checks::Off;
        let is_traced = options.tracer.is_some();
        let phase = if has_automatic_warmup {
            Phase::WarmUp
        } else {
            Phase::Faults
        };
        let mut world = World::create(plan, options, Purpose::Benchmark, phase);
        world.mesh.meter.propagation = Some(Propagation::new(world.plan().nodes));

        Self {
            world,
            is_checked,
            is_traced,
            failure: None,
            is_stopped: false,
        }
    }

    /// Advances the world to its next tick. Returns `false` if the requests have ended or the run was stopped.
    pub(super) fn tick(&mut self) -> bool {
        let from_us = self.world.now_us();
        while self.world.now_us() < next_tick_us(from_us) {
            if self.is_stopped || self.world.timeline.is_done() {
                return false;
            }
            if !self.world.step() {
                self.handle_interruption();
            }
        }

        if !self.is_stopped && self.world.timeline.is_checked() {
            for (is_full, period_us) in [(false, CHECK_US), (true, FULL_CHECK_US)] {
                if self.world.now_us() / period_us > from_us / period_us {
                    self.world.check(is_full);
                }
            }
        }
        if !self.world.timeline.violations.is_empty() {
            self.handle_interruption();
        }
        !self.is_stopped && !self.world.timeline.is_done()
    }

    /// Ends an automatic warm-up, and extends the traffic by `cooldown_ms`. Returns how much the plan was delayed.
    pub(super) fn end_warmup(&mut self, cooldown_ms: u64) -> u64 {
        if let Some(service) = &mut self.world.service {
            service.clients.end_warmup();
        }
        self.world.timeline.end_warmup(cooldown_ms)
    }

    /// Handles the end of the requests, a time limit or a violation.
    fn handle_interruption(&mut self) {
        if self.world.timeline.violations.is_empty() {
            self.is_stopped = !self.world.timeline.is_done();
        } else if self.is_checked && !self.is_traced {
            self.failure
                .get_or_insert_with(|| CheckResults::new(&self.world));
            self.world.timeline.violations.clear();
            self.world.timeline.checks = Checks::Off;
        } else {
            self.is_stopped = true;
        }
    }

    /// Completes the invariant checks, and returns their results. Returns `None` if the run has no checks.
    pub(super) fn finish_checks(&mut self) -> Option<CheckResults> {
        if !self.is_checked || self.failure.is_some() {
            return self.failure.take();
        }
        if !self.is_stopped {
            // The recovery phase ends the load, and checks that the replicas become identical (I10).
            self.world.timeline.keep_running();
            self.world.timeline.plan.faults_ms = self.world.now_us().div_ceil(1_000);
            self.world.schedule_checks();
            self.world.run_to_end();
        }
        Some(CheckResults::new(&self.world))
    }
}

pub(super) const fn next_tick_us(now_us: u64) -> u64 {
    (now_us / TICK_US + 1) * TICK_US
}
