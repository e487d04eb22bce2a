//! Turns a scenario file's `[autoscaler]` table into the plan's autoscaler.

use super::error::{KeyError, KeyResult, in_range};
use super::groups::WORKERS_MAX;
use super::keys::{AutoscalerKeys, Keys};
use crate::scenario::{AutoscalerPlan, Plan, ScalingMetric};

/// The default for `max_workers`, as a multiple of the initial size.
const GROWTH_MAX: usize = 4;

/// Rejects the scenarios that an autoscaler cannot run in.
pub(super) fn check(keys: &Keys) -> KeyResult<()> {
    let Some(autoscaler) = &keys.autoscaler else {
        return Ok(());
    };

    if keys.protocol_test {
        let problem = "a protocol test has no clients to scale for; use `check = true` instead";
        return Err(KeyError::new("autoscaler", problem));
    }
    if keys.group.len() > 1 {
        let problem = "an autoscaler needs identical workers; simulate each group in its own file";
        return Err(KeyError::new("autoscaler", problem));
    }
    if autoscaler.metric.is_from_gateways()
        && let Some(method) = keys.compare.iter().find(|method| !method.has_mesh())
    {
        let problem = format!(
            "`{method}` cannot supply the autoscaler's metric; remove the method, or set `autoscaler.metric = \"kv-cache-usage\"`"
        );
        return Err(KeyError::new("compare", problem));
    }
    Ok(())
}

/// Adds the autoscaler to a plan, together with the workers that it may start. `scale` is the factor of `--quick`.
pub(super) fn add_to(plan: &mut Plan, keys: &AutoscalerKeys, scale: f64) -> KeyResult<()> {
    let Some(serving) = &mut plan.serving else {
        return Ok(());
    };
    let scaled = |workers: usize| (workers as f64 * scale).round().max(1.0) as usize;

    let initial_workers = plan.workers;
    let workers_min = scaled(in_range("min_workers", keys.min_workers, 1, WORKERS_MAX)?);
    let workers_max = match keys.max_workers {
        Some(workers) => scaled(in_range("max_workers", workers, 1, WORKERS_MAX)?),
        None => (GROWTH_MAX * initial_workers).min(WORKERS_MAX),
    };
    if workers_min > initial_workers {
        let problem = "must not exceed `workers`, the initial size";
        return Err(KeyError::new("min_workers", problem));
    }
    if workers_max < initial_workers {
        let problem = "must be at least `workers`, the initial size";
        return Err(KeyError::new("max_workers", problem));
    }

    serving.autoscaler = Some(AutoscalerPlan {
        metric: keys.metric,
        threshold: threshold(keys)?,
        initial_workers,
        workers_min,
        startup_ms: keys.startup.ms(),
        scale_down_window_ms: keys.scale_down_window.ms(),
        scale_down_period_ms: keys.scale_down_period.ms(),
        grace_ms: keys.grace.ms(),
    });

    plan.workers = workers_max;
    for group in &mut serving.groups {
        group.workers = workers_max;
    }
    Ok(())
}

fn threshold(keys: &AutoscalerKeys) -> KeyResult<f64> {
    let threshold = keys.threshold.unwrap_or(match keys.metric {
        ScalingMetric::DesiredWorkers => 1.0,
        ScalingMetric::KvCacheUsage => 0.5,
        ScalingMetric::EngineRunning => 16.0,
        ScalingMetric::WaitingRequests | ScalingMetric::EngineWaiting => 5.0,
    });

    if threshold <= 0.0 {
        return Err(KeyError::new("threshold", "must be greater than 0"));
    }
    if keys.metric == ScalingMetric::KvCacheUsage && threshold > 1.0 {
        let problem = "KV cache usage is a fraction; write 0.5 for 50 %";
        return Err(KeyError::new("threshold", problem));
    }
    Ok(threshold)
}
