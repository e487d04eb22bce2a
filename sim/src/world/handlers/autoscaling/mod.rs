//! Closes the autoscaling loop: a metric drives the [`Hpa`], which resizes the [`Deployment`], whose workers change the
//! metric. Like the faults, the autoscaler starts after an automatic warm-up.

mod deployment;
mod exporter;
mod hpa;

use covey_engine::Stats;

use self::deployment::Deployment;
use self::exporter::Exporter;
use self::hpa::{Hpa, SYNC_PERIOD_S};
use super::action::Action;
use crate::scenario::{AutoscalerPlan, ScalingMetric};
use crate::world::snapshot::WorldSnapshot;
use crate::world::timeline::{Phase, Timeline};
use crate::world::workers::Engines;

/// An autoscaler's input and its fleet at one instant.
#[derive(Clone, Copy, Debug, PartialEq, serde::Serialize)]
pub struct ScalingSample {
    /// Seconds on the scenario file's timeline.
    pub at_s: u64,
    /// The metric's total for the pool, or `None` while nothing exports it.
    pub metric: Option<f64>,
    /// `covey_fleet_model_needed_workers`, if the autoscaler reads the gateways' metrics.
    pub needed_workers: Option<f64>,
    /// All workers, including those that are starting or draining.
    pub workers: usize,
    /// The workers that are neither starting nor draining.
    pub ready_workers: usize,
}

/// An autoscaler, and the pods that it controls.
pub(crate) struct Autoscaler {
    /// One sample for each second of the scenario file's timeline.
    pub(crate) samples: Vec<ScalingSample>,
    plan: AutoscalerPlan,
    exporter: Exporter,
    hpa: Hpa,
    deployment: Deployment,
}

impl Autoscaler {
    pub(crate) fn new(plan: AutoscalerPlan, workers_max: usize) -> Self {
        Self {
            samples: Vec::new(),
            plan,
            exporter: Exporter::default(),
            hpa: Hpa::new(plan, workers_max),
            deployment: Deployment::new(plan, workers_max),
        }
    }

    /// Returns what has to happen to the workers, if a new second has begun. `snapshot` gives the global view of the mesh.
    pub(crate) fn tick(
        &mut self,
        timeline: &Timeline,
        engines: &Engines,
        snapshot: impl FnOnce() -> Option<WorldSnapshot>,
    ) -> Vec<Action> {
        let mut actions = Vec::new();
        let second = self.samples.len() as u64;
        let now_ms = second * 1_000;
        if timeline.phase == Phase::WarmUp || timeline.now_us < timeline.start_us() + now_ms * 1_000
        {
            return actions;
        }

        let metric = self.read_metric(engines, snapshot);
        if let Some(metric) = metric
            && second.is_multiple_of(SYNC_PERIOD_S)
        {
            let replicas = self.hpa.decide(metric, now_ms);
            for worker in self.deployment.scale_to(replicas, now_ms) {
                actions.push(Action::Drain(worker, Some(self.plan.grace_ms)));
            }
        }

        let is_idle = |worker: usize| {
            engines[worker]
                .stats()
                .is_none_or(|stats| stats.running + stats.waiting == 0)
        };
        let drained = self.deployment.take_drained(now_ms, is_idle);
        actions.extend(drained.into_iter().map(Action::ScaleIn));
        let started = self.deployment.take_started(now_ms);
        actions.extend(started.into_iter().map(Action::ScaleOut));

        self.samples.push(ScalingSample {
            at_s: second,
            metric,
            needed_workers: self.exporter.needed_workers,
            workers: self.deployment.pods(),
            ready_workers: self.deployment.ready_pods(),
        });
        actions
    }

    /// Returns the metric's total for the pool, or `None` if nothing exports it.
    fn read_metric(
        &mut self,
        engines: &Engines,
        snapshot: impl FnOnce() -> Option<WorldSnapshot>,
    ) -> Option<f64> {
        if self.plan.metric.is_from_gateways() {
            self.exporter.update(&snapshot()?);
        }

        let sum = |read: fn(&Stats) -> f64| {
            let values = engines
                .iter()
                .filter_map(|server| Some(read(&server.stats()?)));
            values.reduce(|sum, value| sum + value)
        };
        match self.plan.metric {
            ScalingMetric::DesiredWorkers => self.exporter.desired_workers(),
            ScalingMetric::WaitingRequests => self.exporter.waiting_requests,
            ScalingMetric::KvCacheUsage => sum(Stats::kv_usage),
            ScalingMetric::EngineRunning => sum(|stats| stats.running as f64),
            ScalingMetric::EngineWaiting => sum(|stats| stats.waiting as f64),
        }
    }
}
