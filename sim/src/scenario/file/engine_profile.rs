//! [`EngineProfile`]: the real deployment that a simulated engine represents, and how closely they agree.

use serde::Deserialize;

/// What reports say about one worker group's engine.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EngineProfile {
    /// The model and its GPUs, such as "Qwen3-32B on 2 H100". `None` if the scenario names no model or preset.
    pub description: Option<String>,
    /// The GPUs of one worker, if the scenario names them.
    pub gpus: Option<Gpus>,
    /// The engine model's measured error. `None` if the speeds have no known source.
    pub step_time_range: Option<StepTimeRange>,
    /// Where the speeds come from and what has not been validated, as sentences.
    pub notes: Vec<String>,
}

/// The GPUs of one worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gpus {
    /// The GPU type, such as "H100".
    pub name: String,
    /// Number of GPUs per worker.
    pub per_worker: usize,
}

/// Real step times as multiples of simulated ones. The range covers at least 90 % of published measurements.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
pub struct StepTimeRange {
    /// The optimistic end of the range, at most 1.
    pub fastest: f64,
    /// The pessimistic end of the range, at least 1.
    pub slowest: f64,
}
