//! [`Timeline`]: the plan of a run, how far the run has got, and the events that are still to come.
//!
//! Simultaneous events run in an order that is drawn when they are scheduled. The order of the calls to [`Timeline::at`]
//! therefore affects the trace hash.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::event::Event;
use super::findings::Findings;
use crate::check::invariants::Violation;
use crate::kernel::{EventQueue, Random};
use crate::scenario::{Checks, Plan};

/// What a run is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The run checks invariants, and ends with a recovery phase.
    ProtocolTest,
    /// The run measures requests. It has no recovery phase unless its caller starts one.
    Benchmark,
}

/// The phases of a run, in order. A protocol test only has `Faults`, `Recovery` and `Finished`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// Requests arrive and warm the caches, but the plan's faults have to wait.
    WarmUp,
    /// Requests arrive, and faults are injected.
    Faults,
    /// A benchmark's requests have ended. The run stops here, unless its caller continues it.
    Drained,
    /// A benchmark continues beyond its requests, so that the mesh can converge.
    Settling,
    /// All faults have ended. The replicas must converge, and then stay equal and quiet.
    Recovery,
    /// The mesh has recovered.
    Finished,
}

/// The virtual time of a run. Every part schedules its events here, and reports what the run has found.
pub(crate) struct Timeline {
    pub(crate) plan: Plan,
    pub(crate) purpose: Purpose,
    pub(crate) phase: Phase,
    pub(crate) checks: Checks,
    pub(crate) now_us: u64,
    /// The number of events so far, which also identifies the current one.
    pub(crate) events: u64,
    /// The run ends after the first event that adds a violation.
    pub(crate) violations: Vec<Violation>,
    pub(crate) coverage_counters: BTreeMap<&'static str, u64>,
    /// Decides the details of a fault that the plan leaves open.
    pub(crate) fault_random: Random,
    /// Scheduled events, each with the number of the event that scheduled it.
    queue: EventQueue<(u64, Event)>,
    /// A copy of `now_us` for the routers' clocks.
    shared_now_us: Arc<AtomicU64>,
}

impl Timeline {
    pub(crate) fn new(plan: Plan, purpose: Purpose, phase: Phase, checks: Checks) -> Self {
        Self {
            purpose,
            phase,
            checks,
            now_us: 0,
            events: 0,
            violations: Vec::new(),
            coverage_counters: BTreeMap::new(),
            fault_random: Random::new(plan.seed, "faults"),
            queue: EventQueue::new(Random::new(plan.seed, "ties")),
            shared_now_us: Arc::default(),
            plan,
        }
    }

    /// Schedules an event at an absolute virtual time, and records the current event as its cause.
    pub(crate) fn at(&mut self, at_us: u64, event: impl Into<Event>) {
        self.queue.push(at_us, (self.events, event.into()));
    }

    /// Schedules an event relative to the current time.
    pub(crate) fn after(&mut self, delay_us: u64, event: impl Into<Event>) {
        self.at(self.now_us + delay_us, event);
    }

    /// Schedules an event again that came due too early.
    pub(crate) fn postpone(&mut self, at_us: u64, cause: u64, event: Event) {
        self.queue.push(at_us, (cause, event));
    }

    /// Advances to the next event, and returns it with its cause. Returns `None` if the plan ends first, or if the event
    /// is later than `until_us` on the scenario file's timeline.
    pub(crate) fn advance(&mut self, until_us: Option<u64>) -> Option<(u64, Event)> {
        let (at_us, scheduled) = self.queue.pop()?;
        let until_us = until_us.filter(|_| self.phase != Phase::WarmUp);
        let ends_us = [self.plan.end_us, until_us.map(|us| us + self.start_us())];
        if ends_us.into_iter().flatten().any(|end_us| at_us > end_us) {
            return None;
        }

        self.now_us = at_us;
        self.shared_now_us.store(at_us, Ordering::Relaxed);
        Some(scheduled)
    }

    /// Returns a function that reads the virtual time.
    pub(crate) fn clock(&self) -> impl Fn() -> u64 + use<> {
        let now_us = Arc::clone(&self.shared_now_us);
        move || now_us.load(Ordering::Relaxed)
    }

    /// Schedules every fault in the plan. Overdue faults are injected immediately.
    pub(crate) fn schedule_faults(&mut self) {
        for nth in 0..self.plan.events.len() {
            let at_us = self.now_us.max(self.plan.events[nth].at_ms * 1_000);
            self.at(at_us, Event::Fault { nth });
        }
    }

    /// Ends the warm-up by shifting the plan to start now, and extends the traffic by `cooldown_ms`. Returns the shift in
    /// milliseconds.
    pub(crate) fn end_warmup(&mut self, cooldown_ms: u64) -> u64 {
        let Some(serving) = &mut self.plan.serving else {
            return 0;
        };

        let now_ms = self.now_us / 1_000;
        let shift_ms = now_ms - serving.from_ms;
        serving.from_ms = now_ms;
        self.plan.faults_ms += shift_ms + cooldown_ms;
        for event in &mut self.plan.events {
            event.at_ms += shift_ms;
        }

        self.phase = Phase::Faults;
        self.schedule_faults();
        shift_ms
    }

    /// Lets a benchmark continue after its requests have ended.
    pub(crate) fn keep_running(&mut self) {
        if matches!(self.phase, Phase::Faults | Phase::Drained) {
            self.phase = Phase::Settling;
        }
    }

    /// Returns the virtual time from which the scenario file counts: the start of the traffic or the end of an automatic
    /// warm-up in a benchmark, and zero otherwise.
    pub(crate) fn start_us(&self) -> u64 {
        match &self.plan.serving {
            Some(serving) if self.purpose == Purpose::Benchmark => serving.from_ms * 1_000,
            _ => 0,
        }
    }

    /// Returns when the fault phase ends.
    pub(crate) const fn faults_end_us(&self) -> u64 {
        self.plan.faults_ms * 1_000
    }

    /// Returns when a fault that starts now and lasts `for_ms` ends. No fault outlasts the fault phase.
    pub(crate) fn fault_end_us(&self, for_ms: u64) -> u64 {
        (self.now_us + for_ms * 1_000).min(self.faults_end_us())
    }

    /// Returns whether the fault phase has ended.
    pub(crate) fn is_recovering(&self) -> bool {
        self.phase >= Phase::Recovery
    }

    /// Returns whether the run has reached its regular end, as opposed to a violation or a time limit.
    pub(crate) const fn is_done(&self) -> bool {
        matches!(self.phase, Phase::Drained | Phase::Finished)
    }

    /// Returns whether invariants are checked.
    pub(crate) fn is_checked(&self) -> bool {
        self.checks > Checks::Off
    }

    /// Returns whether the plan leaves a gateway without a permanent defect.
    pub(crate) fn is_healthy(&self, gateway: usize) -> bool {
        self.plan.defect(gateway).is_none()
    }

    /// Increments a coverage counter to record that the run exercised a situation.
    pub(crate) fn count(&mut self, situation: &'static str) {
        *self.coverage_counters.entry(situation).or_default() += 1;
    }

    /// Increments a coverage counter if its situation has `occurred`.
    pub(crate) fn count_if(&mut self, occurred: bool, situation: &'static str) {
        if occurred {
            self.count(situation);
        }
    }

    /// Records what a checker has found.
    pub(crate) fn report(&mut self, found: impl Into<Findings>) {
        let mut found = found.into();
        self.violations.append(&mut found.violations);
        for situation in found.situations {
            self.count(situation);
        }
    }
}
