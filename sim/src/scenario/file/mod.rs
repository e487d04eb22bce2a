//! [`Scenario`]: a scenario file in TOML, and the plans that it describes.
//!
//! Times in a file count from the end of an automatic warm-up, or else from the first request.
//! Times in a [`Scenario`] are those of its [`Plan`], in which the
//! gateways start [`START_MS`] earlier. `gateway-plugin/docs/scenario-keys.md` documents each key, and a test compares that
//! page with this module.

mod advanced;
mod decode;
mod description;
mod error;
mod expect;
mod faults;
mod groups;
mod keys;
mod outages;
pub mod quantity;
mod schedule;
mod setting;
mod targets;
mod workloads;

use std::ops::Range;
use std::path::Path;

use super::Plan;
use crate::compare::Method;
use crate::world::Checks;

pub use advanced::to_toml;
pub use description::Description;
pub use error::FileError;
pub use expect::{Expectation, Metric, ProtocolMetric, Unit, Verdict, describe_verdicts};
pub use faults::{CALM_MS, FaultWindow};
pub use groups::WORKERS_MAX;
pub use keys::GoodputLimits;
pub use schedule::seconds;
pub use setting::Setting;

/// The scenario that runs without a file.
pub const EXAMPLE: &str = include_str!("../../../scenarios/examples/small.toml");
/// Time in which the gateways start and connect before the first request, in milliseconds.
pub const START_MS: u64 = 10_000;

/// Changes of a scenario from the command line.
#[derive(Clone, Copy, Debug, Default)]
pub struct Overrides<'a> {
    /// A recording that replaces the workload.
    pub trace: Option<&'a Path>,
    /// Whether to reduce the workers and their load in proportion.
    pub is_quick: bool,
    /// Values that replace those of the file.
    pub settings: &'a [Setting],
}

/// A fleet with its workload and faults, the methods to compare, and the expected results.
#[derive(Clone, Debug, PartialEq)]
pub struct Scenario {
    /// The run of the first method with the first seed.
    pub plan: Plan,
    /// Whether the plan runs once with checks of the invariants, instead of a comparison.
    pub is_checked: bool,
    /// Extent of these checks.
    pub checks: Checks,
    /// The methods to compare, at least one.
    pub methods: Vec<Method>,
    /// Number of runs of each method.
    pub seeds: u64,
    /// Whether each run first warms up until it has settled. All times are then later by its warm-up.
    pub settles: bool,
    /// Requests that arrive in this time count, in milliseconds. It starts after the warm-up.
    pub measured_ms: Range<u64>,
    /// The faults in the order of the file.
    pub faults: Vec<FaultWindow>,
    /// Limits within which a request counts as goodput.
    pub limits: GoodputLimits,
    /// Expected results of the first method.
    pub expectations: Vec<Expectation>,
    /// Sentences about its presets and traces that a report should have.
    pub notes: Vec<String>,
}

impl Scenario {
    /// Parses the text of the file at `path`.
    ///
    /// # Errors
    /// If its trace cannot be read, or a key is invalid.
    pub fn parse(text: &str, path: &Path, overrides: Overrides<'_>) -> Result<Self, FileError> {
        Description::parse(text, path, overrides)?.scenario()
    }

    /// Returns the plan of one method in run number `nth`. All methods receive the same requests in a run.
    #[must_use]
    pub fn plan_of(&self, method: Method, nth: u64) -> Plan {
        let mut plan = self.plan.clone();
        plan.seed = plan.seed.wrapping_add(nth);
        if let Some(serving) = &mut plan.serving {
            serving.method = method;
        }
        plan
    }
}

#[cfg(test)]
mod tests;
