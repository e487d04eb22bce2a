//! [`Deployment`] tracks the workers' pods from their creation to their termination, as Kubernetes does.

use std::collections::VecDeque;

use crate::scenario::AutoscalerPlan;

/// After its grace period, a pod has this long to finish its requests, in milliseconds.
const FINISHING_MS_MAX: u64 = 780_000;

/// The pods. Workers are identified by their index in the plan, and times are in milliseconds.
pub(crate) struct Deployment {
    plan: AutoscalerPlan,
    /// When each starting pod becomes ready, earliest first.
    starting: VecDeque<u64>,
    /// The workers that serve requests, oldest first.
    ready: Vec<usize>,
    /// The draining workers, each with the end of its grace period.
    terminating: Vec<(usize, u64)>,
    /// The worker indexes that no pod uses.
    unused: VecDeque<usize>,
}

impl Deployment {
    pub(crate) fn new(plan: AutoscalerPlan, workers_max: usize) -> Self {
        Self {
            plan,
            starting: VecDeque::new(),
            ready: (0..plan.initial_workers).collect(),
            terminating: Vec::new(),
            unused: (plan.initial_workers..workers_max).collect(),
        }
    }

    /// Returns the number of pods that occupy GPUs.
    pub(crate) fn pods(&self) -> usize {
        self.starting.len() + self.ready.len() + self.terminating.len()
    }

    pub(crate) const fn ready_pods(&self) -> usize {
        self.ready.len()
    }

    /// Sets the replica count, and returns the workers to drain. Like a ReplicaSet, removes the newest pods first.
    pub(crate) fn scale_to(&mut self, replicas: usize, now_ms: u64) -> Vec<usize> {
        // Terminating pods still hold their GPUs, so a pool at its maximum size has to wait for them.
        let missing = replicas.saturating_sub(self.ready.len());
        let starting = missing.min(self.unused.len());
        self.starting
            .resize(starting, now_ms + self.plan.startup_ms);

        let surplus = self.ready.split_off(replicas.min(self.ready.len()));
        for worker in &surplus {
            self.terminating
                .push((*worker, now_ms + self.plan.grace_ms));
        }
        surplus
    }

    /// Returns the workers whose pods have finished starting.
    pub(crate) fn take_started(&mut self, now_ms: u64) -> Vec<usize> {
        let count = self
            .starting
            .partition_point(|ready_ms| *ready_ms <= now_ms);
        self.starting.drain(..count);

        let started: Vec<_> = self.unused.drain(..count).collect();
        self.ready.extend(&started);
        started
    }

    /// Returns the workers whose pods have finished draining.
    pub(crate) fn take_drained(
        &mut self,
        now_ms: u64,
        is_idle: impl Fn(usize) -> bool,
    ) -> Vec<usize> {
        let drained = self.terminating.extract_if(.., |(worker, grace_end_ms)| {
            let is_finished = is_idle(*worker) && now_ms >= *grace_end_ms;
            is_finished || now_ms >= *grace_end_ms + FINISHING_MS_MAX
        });

        let drained: Vec<_> = drained.map(|(worker, _)| worker).collect();
        self.unused.extend(&drained);
        drained
    }
}
