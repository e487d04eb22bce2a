//! [`ScalingResults`]: the size and the cost of an autoscaled fleet.

use std::ops::Range;

use serde::Serialize;

use super::statistics::mean;
use crate::world::ScalingSample;

/// The time between the samples in [`ScalingResults::over_time`], in seconds.
const SAMPLE_PERIOD_S: usize = 5;

/// What an autoscaler did in the measurement window. Workers count while they start and drain, because they occupy GPUs.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct ScalingResults {
    /// The fleet's cost. A worker has one GPU, unless the scenario's engine names its GPUs.
    pub gpu_hours: f64,
    /// The mean fleet size.
    pub mean_workers: f64,
    /// The largest fleet size.
    pub peak_workers: f64,
    /// The fleet size at the end.
    pub final_workers: f64,
    /// The autoscaler's state every few seconds. Empty in a mean.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub over_time: Vec<ScalingSample>,
}

impl ScalingResults {
    /// Summarizes one sample per second. `measured_s` is on the scenario file's timeline.
    pub(super) fn new(
        samples: &[ScalingSample],
        measured_s: &Range<u64>,
        gpus_per_worker: usize,
    ) -> Self {
        let measured = samples
            .iter()
            .filter(|sample| measured_s.contains(&sample.at_s));
        let sizes = || measured.clone().map(|sample| sample.workers as f64);
        let worker_hours = sizes().sum::<f64>() / 3_600.0;

        Self {
            gpu_hours: worker_hours * gpus_per_worker as f64,
            mean_workers: mean(sizes()).unwrap_or_default(),
            peak_workers: sizes().fold(0.0, f64::max),
            final_workers: sizes().next_back().unwrap_or_default(),
            over_time: measured.step_by(SAMPLE_PERIOD_S).copied().collect(),
        }
    }

    /// Averages the runs, or returns `None` if there are none.
    pub(super) fn mean(runs: &[&Self]) -> Option<Self> {
        let mean = |field: fn(&Self) -> f64| mean(runs.iter().copied().map(field));

        Some(Self {
            gpu_hours: mean(|run| run.gpu_hours)?,
            mean_workers: mean(|run| run.mean_workers)?,
            peak_workers: mean(|run| run.peak_workers)?,
            final_workers: mean(|run| run.final_workers)?,
            over_time: Vec::new(),
        })
    }
}
