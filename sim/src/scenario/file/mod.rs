//! Parses TOML scenario files into runnable [`Scenario`]s.
//!
//! There are two timelines. Times in a file count from the end of the automatic warm-up, or from the first request if
//! there is none. Times in a [`Scenario`] and its [`Plan`] count from when the gateways start, [`START_MS`] earlier.
//! A protocol test has no first request, so its file uses the plan's timeline.
//!
//! `gateway-plugin/docs/scenario-keys.md` documents every key outside `[tuning]`, and a test keeps that page in sync
//! with this module.

mod advanced;
mod autoscaler;
mod decode;
mod description;
mod distribution;
mod engine_presets;
mod engine_profile;
mod engines;
mod error;
mod expect;
mod faults;
mod groups;
mod keys;
mod network;
mod origin;
mod outages;
pub mod quantity;
mod recorded_fleet;
mod schedule;
mod setting;
mod targets;
mod tasks;
mod version;
mod workloads;

use std::ops::Range;
use std::path::Path;

use covey_router::Slo;

use super::{Checks, Method, Plan, WorkerGroup};

pub use advanced::to_toml;
pub use description::Description;
pub use engine_profile::{EngineProfile, Gpus, StepTimeRange};
pub use error::FileError;
pub use expect::{Expectation, MeshMetric, Metric, Unit, Verdict, describe_verdicts};
pub use faults::{FAULT_RECOVERY_MS, FaultWindow};
pub use groups::WORKERS_MAX;
pub use schedule::to_file_seconds;
pub use setting::{Setting, SettingError};

/// The scenario that runs without a file.
pub const EXAMPLE: &str = include_str!("../../../scenarios/examples/small.toml");
/// How long the gateways have to start and connect before the first request, in milliseconds.
pub const START_MS: u64 = 10_000;

/// Command-line options that modify a scenario.
#[derive(Clone, Copy, Debug, Default)]
pub struct Overrides<'a> {
    /// A trace that replaces the first workload's sessions (`--trace`).
    pub trace: Option<&'a Path>,
    /// Whether to scale down the fleet and its load (`--quick`).
    pub is_quick: bool,
    /// Values that override the file's (`--set`).
    pub settings: &'a [Setting],
    /// Receives progress messages while a request log is read.
    pub progress: Option<fn(&str)>,
}

/// A fleet with its workload and faults, the methods to compare, and the expected results.
#[derive(Clone, Debug, PartialEq)]
pub struct Scenario {
    /// The plan for the first method and the first seed.
    pub plan: Plan,
    /// Whether the plan runs once as in the fault swarm, and only its mesh is measured.
    pub is_protocol_test: bool,
    /// How thoroughly to check the invariants.
    pub checks: Checks,
    /// The methods to compare, at least one.
    pub methods: Vec<Method>,
    /// Number of runs per method.
    pub seeds: u64,
    /// Whether each run first warms up until it reaches a steady state, which delays all scheduled times.
    pub has_automatic_warmup: bool,
    /// The measurement window in milliseconds. Only requests that arrive during it are counted.
    pub measured_ms: Range<u64>,
    /// The faults in file order.
    pub faults: Vec<FaultWindow>,
    /// Whether the file's `[network]` table differs from the default.
    pub has_network_settings: bool,
    /// The SLO against which goodput is measured.
    pub slo: Slo,
    /// Whether the file sets any key of the SLO. The default is so lenient that meeting it says little.
    pub has_slo: bool,
    /// Expected results of the first method.
    pub expectations: Vec<Expectation>,
    /// The source and accuracy of each worker group's engine.
    pub engines: Vec<EngineProfile>,
    /// Caveats about presets and traces, as sentences for the report.
    pub notes: Vec<String>,
}

impl Scenario {
    /// Parses a scenario file's text.
    ///
    /// # Errors
    /// Fails if a trace cannot be read, or a key is invalid.
    pub fn parse(text: &str, path: &Path, overrides: Overrides<'_>) -> Result<Self, FileError> {
        Description::parse(text, path, overrides)?.scenario()
    }

    /// Returns whether the runs check the protocol's invariants.
    #[must_use]
    pub fn is_checked(&self) -> bool {
        self.checks > Checks::Off
    }

    /// Returns when a fault is active, in seconds on the scenario file's timeline.
    #[must_use]
    pub fn fault_seconds(&self, fault: &FaultWindow) -> Range<f64> {
        let start_ms = if self.is_protocol_test { 0 } else { START_MS };
        let to_seconds = |plan_ms: u64| (plan_ms - start_ms) as f64 / 1e3;
        to_seconds(fault.during_ms.start)..to_seconds(fault.during_ms.end)
    }

    /// Returns the groups that have workers, each with its engine's profile.
    #[must_use]
    pub fn groups_with_engines(&self) -> Vec<(WorkerGroup, &EngineProfile)> {
        // `Plan::groups` omits empty groups, which would misalign the profiles.
        let groups = match &self.plan.serving {
            Some(serving) if !serving.groups.is_empty() => serving.groups.clone(),
            _ => self.plan.groups(),
        };
        groups
            .into_iter()
            .zip(&self.engines)
            .filter(|(group, _)| group.workers > 0)
            .collect()
    }

    /// Returns the plan for one method and seed. With the same `seed_index`, all methods receive the same requests.
    #[must_use]
    pub fn plan_of(&self, method: Method, seed_index: u64) -> Plan {
        let mut plan = self.plan.clone();
        plan.seed = plan.seed.wrapping_add(seed_index);
        if let Some(serving) = &mut plan.serving {
            serving.method = method;
        }
        plan
    }
}

#[cfg(test)]
mod tests;
