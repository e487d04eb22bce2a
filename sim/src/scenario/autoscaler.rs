//! The part of a plan that describes an autoscaler for the workers.

use serde::{Deserialize, Serialize};

/// A Kubernetes Horizontal Pod Autoscaler (HPA) with one pod per worker. The plan's worker count is its maximum.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AutoscalerPlan {
    /// The metric, as a total for the pool.
    #[serde(rename = "metric")]
    pub metric: ScalingMetric,
    /// The metric's target value per pod.
    #[serde(rename = "threshold")]
    pub threshold: f64,
    /// Number of workers at the start.
    #[serde(rename = "initial_workers")]
    pub initial_workers: usize,
    /// The autoscaler keeps at least this many workers.
    #[serde(rename = "workers_min")]
    pub workers_min: usize,
    /// The time from a pod's creation until its engine serves requests, in milliseconds.
    #[serde(rename = "startup_ms")]
    pub startup_ms: u64,
    /// The stabilization window for scaling down, in milliseconds.
    #[serde(rename = "scale_down_window_ms")]
    pub scale_down_window_ms: u64,
    /// At most one pod is removed in this many milliseconds. Zero sets no limit.
    #[serde(rename = "scale_down_period_ms")]
    pub scale_down_period_ms: u64,
    /// How long conversations can continue on a terminating pod, in milliseconds.
    #[serde(rename = "grace_ms")]
    pub grace_ms: u64,
}

/// A metric on which an autoscaler can act.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScalingMetric {
    /// Covey's estimate with its margin, `covey:desired_workers:max`.
    #[serde(rename = "desired-workers")]
    #[default]
    DesiredWorkers,
    /// The requests queued in gateways and engines, `covey_fleet_model_waiting_requests`.
    #[serde(rename = "waiting-requests")]
    WaitingRequests,
    /// `sum(vllm:kv_cache_usage_perc)`
    #[serde(rename = "kv-cache-usage")]
    KvCacheUsage,
    /// `sum(vllm:num_requests_running)`
    #[serde(rename = "engine-running")]
    EngineRunning,
    /// `sum(vllm:num_requests_waiting)`
    #[serde(rename = "engine-waiting")]
    EngineWaiting,
}

impl ScalingMetric {
    /// Returns whether Covey's gateways export the metric, rather than the engines.
    #[must_use]
    pub const fn is_from_gateways(self) -> bool {
        matches!(self, Self::DesiredWorkers | Self::WaitingRequests)
    }
}
