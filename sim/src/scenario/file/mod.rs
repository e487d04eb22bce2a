//! [`Scenario`]: a scenario file in TOML, and the plans that it describes.
//!
//! Times in a file count from the first request. Times in a [`Scenario`] are those of its [`Plan`], in which the
//! gateways start [`START_MS`] earlier. `gateway-plugin/docs/simulator.md` documents each key, and a test compares that
//! page with this module.

mod advanced;
mod decode;
mod error;
mod expect;
mod faults;
mod keys;
mod outages;
mod plan;
pub mod quantity;
mod targets;

use std::ops::Range;
use std::path::Path;

use serde_json::Value;

use super::Plan;
use crate::compare::Method;
use crate::world::Checks;
use error::Invalid;
use keys::Keys;

pub use advanced::to_toml;
pub use error::FileError;
pub use expect::{Expectation, Metric, ProtocolMetric, Unit, describe_verdicts};
pub use faults::{CALM_MS, FaultWindow};
pub use keys::GoodputLimits;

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
    /// Requests that arrive in this time count, in milliseconds. It starts after the warm-up.
    pub measured_ms: Range<u64>,
    /// The faults in the order of the file.
    pub faults: Vec<FaultWindow>,
    /// Limits within which a request counts as goodput.
    pub limits: GoodputLimits,
    /// Expected results of the first method.
    pub expectations: Vec<Expectation>,
    /// Number of workers in the file. The plan of a quick run has fewer.
    pub workers_in_file: usize,
}

impl Scenario {
    /// Reads a file. Paths in it are relative to its folder.
    ///
    /// # Errors
    /// If the file or its trace cannot be read, or a key is invalid.
    pub fn read(path: &Path, overrides: Overrides<'_>) -> Result<Self, FileError> {
        let text = std::fs::read_to_string(path).map_err(|error| FileError::io(path, &error))?;
        Self::parse(&text, path, overrides)
    }

    /// Parses the text of the file at `path`.
    ///
    /// # Errors
    /// If its trace cannot be read, or a key is invalid.
    pub fn parse(text: &str, path: &Path, overrides: Overrides<'_>) -> Result<Self, FileError> {
        let value: Value =
            toml::from_str(text).map_err(|error| FileError::syntax(path, text, &error))?;
        let folder = path.parent().unwrap_or(Path::new(""));
        decode::check_values(&value)
            .and_then(|()| decode::deserialize::<Keys>(value))
            .and_then(|keys| plan::scenario(&keys, folder, overrides))
            .map_err(|invalid: Invalid| invalid.in_file(path, text))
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
