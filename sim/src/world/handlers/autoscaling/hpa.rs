//! [`Hpa`] is the algorithm of the Kubernetes Horizontal Pod Autoscaler, for an external metric with an `AverageValue`
//! target, as KEDA configures it. See <https://kubernetes.io/docs/tasks/run-application/horizontal-pod-autoscale/>.

use std::collections::VecDeque;

use crate::scenario::AutoscalerPlan;

/// The time between two decisions, in seconds.
pub(crate) const SYNC_PERIOD_S: u64 = 15;
/// The replica count stays as it is while the metric is within this fraction of its target.
const TOLERANCE: f64 = 0.1;
/// By default, one decision can double the pods, or add this many.
const SCALE_UP_PODS: usize = 4;

pub(crate) struct Hpa {
    plan: AutoscalerPlan,
    replicas_max: usize,
    /// The number of pods that should exist, including those that are still starting.
    replicas: usize,
    /// Pairs of a time in milliseconds and the replica count that the metric called for, oldest first.
    recommendations: VecDeque<(u64, usize)>,
    next_scale_down_ms: u64,
}

impl Hpa {
    pub(crate) fn new(plan: AutoscalerPlan, replicas_max: usize) -> Self {
        Self {
            plan,
            replicas_max,
            replicas: plan.initial_workers,
            recommendations: VecDeque::from([(0, plan.initial_workers)]),
            next_scale_down_ms: 0,
        }
    }

    /// Returns the new replica count. `now_ms` counts from the autoscaler's creation.
    pub(crate) fn decide(&mut self, metric: f64, now_ms: u64) -> usize {
        let wanted = metric / self.plan.threshold;
        let tolerated = (1.0 - TOLERANCE)..=(1.0 + TOLERANCE);
        let recommended = if tolerated.contains(&(wanted / self.replicas as f64)) {
            self.replicas
        } else {
            (wanted.ceil() as usize).max(self.plan.workers_min)
        };

        self.recommendations
            .retain(|(at_ms, _)| now_ms - at_ms < self.plan.scale_down_window_ms);
        self.recommendations.push_back((now_ms, recommended));

        if recommended > self.replicas {
            let limit = self.replicas + self.replicas.max(SCALE_UP_PODS);
            self.replicas = recommended.min(limit).min(self.replicas_max);
        } else {
            self.scale_down(now_ms);
        }
        self.replicas
    }

    /// Moves toward the highest recommendation in the stabilization window, if that is below the replica count.
    fn scale_down(&mut self, now_ms: u64) {
        let recommendations = self.recommendations.iter().map(|(_, replicas)| *replicas);
        let stabilized = recommendations.max().unwrap_or(self.replicas);
        if stabilized >= self.replicas || now_ms < self.next_scale_down_ms {
            return;
        }

        if self.plan.scale_down_period_ms == 0 {
            self.replicas = stabilized;
        } else {
            self.replicas -= 1;
            self.next_scale_down_ms = now_ms + self.plan.scale_down_period_ms;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::ScalingMetric;

    fn hpa(initial_workers: usize) -> Hpa {
        let plan = AutoscalerPlan {
            metric: ScalingMetric::EngineWaiting,
            threshold: 5.0,
            initial_workers,
            workers_min: 2,
            startup_ms: 0,
            scale_down_window_ms: 600_000,
            scale_down_period_ms: 120_000,
            grace_ms: 0,
        };
        Hpa::new(plan, 30)
    }

    #[test]
    fn scaling_up_is_limited_to_four_pods_or_a_doubling() {
        let mut hpa = hpa(2);

        let replicas = [15, 30, 45, 60].map(|second| hpa.decide(1_000.0, second * 1_000));
        assert_eq!(replicas, [6, 12, 24, 30]);
    }

    #[test]
    fn a_metric_near_its_target_changes_nothing() {
        assert_eq!(hpa(20).decide(110.0, 0), 20);
        assert_eq!(hpa(20).decide(111.0, 0), 23);
    }

    #[test]
    fn scaling_down_waits_for_the_window_and_removes_one_pod_per_period() {
        let mut hpa = hpa(4);

        let replicas = [9, 10, 11, 12, 14].map(|minute| hpa.decide(0.0, minute * 60_000));
        assert_eq!(replicas, [4, 3, 3, 2, 2]);
    }
}
