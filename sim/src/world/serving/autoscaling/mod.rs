//! Closes the autoscaling loop: a metric drives the [`Hpa`], which resizes the [`Deployment`], whose workers change the
//! metric. Like the faults, the autoscaler starts after an automatic warm-up.

mod deployment;
mod exporter;
mod hpa;

use covey_engine::Stats;

use self::deployment::Deployment;
use self::exporter::Exporter;
use self::hpa::{Hpa, SYNC_PERIOD_S};
use crate::scenario::{AutoscalerPlan, ScalingMetric};
use crate::world::{ScalingSample, World};

pub(super) struct Autoscaler {
    plan: AutoscalerPlan,
    exporter: Exporter,
    hpa: Hpa,
    deployment: Deployment,
    /// One sample for each second of the scenario file's timeline.
    samples: Vec<ScalingSample>,
}

impl Autoscaler {
    pub(super) fn new(plan: AutoscalerPlan, workers_max: usize) -> Self {
        Self {
            plan,
            exporter: Exporter::default(),
            hpa: Hpa::new(plan, workers_max),
            deployment: Deployment::new(plan, workers_max),
            samples: Vec::new(),
        }
    }
}

impl World {
    /// Returns the autoscaler's state in each second so far, or `None` if the plan has no autoscaler.
    pub(crate) fn scaling_samples(&self) -> Option<&[ScalingSample]> {
        Some(&self.autoscaler()?.samples)
    }

    /// Returns whether a worker has no pod, so that only the autoscaler can start it.
    pub(in crate::world) fn is_scaled_in(&self, worker: usize) -> bool {
        self.autoscaler()
            .is_some_and(|autoscaler| autoscaler.deployment.is_unused(worker))
    }

    /// Removes the autoscaler and starts all remaining workers, because the recovery phase expects a complete fleet.
    pub(in crate::world) fn end_autoscaling(&mut self) {
        for worker in 0..self.plan.workers {
            if self.is_scaled_in(worker) {
                self.deploy(worker, 1, false);
            }
        }
        if let Some(service) = &mut self.service {
            service.autoscaler = None;
        }
    }

    /// Runs the autoscaler, if there is one and a new second has begun.
    pub(super) fn autoscale(&mut self) {
        let Some(autoscaler) = self.autoscaler() else {
            return;
        };
        let second = autoscaler.samples.len() as u64;
        let is_due = self.now_us >= self.timeline_start_us() + second * 1_000_000;
        if !is_due || self.is_warming_up {
            return;
        }

        if let Some(mut autoscaler) = self.service().autoscaler.take() {
            self.run_autoscaler(&mut autoscaler, second);
            self.service().autoscaler = Some(autoscaler);
        }
    }

    fn autoscaler(&self) -> Option<&Autoscaler> {
        self.service.as_ref()?.autoscaler.as_ref()
    }

    fn run_autoscaler(&mut self, autoscaler: &mut Autoscaler, second: u64) {
        let now_ms = second * 1_000;
        let metric = self.read_metric(autoscaler.plan.metric, &mut autoscaler.exporter);
        let deployment = &mut autoscaler.deployment;

        if let Some(metric) = metric
            && second.is_multiple_of(SYNC_PERIOD_S)
        {
            let replicas = autoscaler.hpa.decide(metric, now_ms);
            for worker in deployment.scale_to(replicas, now_ms) {
                self.set_drain(worker, Some(autoscaler.plan.grace_ms));
            }
        }

        for worker in deployment.take_drained(now_ms, |worker| self.is_engine_idle(worker)) {
            self.retire_worker(worker);
        }
        for worker in deployment.take_started(now_ms) {
            self.deploy(worker, 1, false);
        }

        autoscaler.samples.push(ScalingSample {
            at_s: second,
            metric,
            needed_workers: autoscaler.exporter.needed_workers,
            workers: deployment.pods(),
            ready_workers: deployment.ready_pods(),
        });
    }

    /// Returns a metric's total for the pool, or `None` if nothing exports it.
    fn read_metric(&self, metric: ScalingMetric, exporter: &mut Exporter) -> Option<f64> {
        if metric.is_from_gateways() {
            exporter.update(&self.snapshot(None)?);
        }

        match metric {
            ScalingMetric::DesiredWorkers => exporter.desired_workers(),
            ScalingMetric::WaitingRequests => exporter.waiting_requests,
            ScalingMetric::KvCacheUsage => self.sum_engines(Stats::kv_usage),
            ScalingMetric::EngineRunning => self.sum_engines(|stats| stats.running as f64),
            ScalingMetric::EngineWaiting => self.sum_engines(|stats| stats.waiting as f64),
        }
    }

    fn sum_engines(&self, read: fn(&Stats) -> f64) -> Option<f64> {
        (0..self.plan.workers)
            .filter_map(|worker| self.engine_stats(worker))
            .map(|stats| read(&stats))
            .reduce(|sum, value| sum + value)
    }

    fn is_engine_idle(&self, worker: usize) -> bool {
        self.engine_stats(worker)
            .is_none_or(|stats| stats.running + stats.waiting == 0)
    }

    fn engine_stats(&self, worker: usize) -> Option<Stats> {
        Some(self.serving().servers[worker].engine.as_ref()?.stats())
    }
}
