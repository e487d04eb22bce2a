//! Arguments that select a plan (from a seed, a file or a scenario) and the recording of its run.
//!
//! Not here: the content of plans (`plan`).

use std::path::{Path, PathBuf};

use clap::Args;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::units::moment_us;
use crate::check::trace::node_name;
use crate::scenario::Plan;
use crate::scenario::presets;

/// Arguments that select a plan.
#[derive(Args, Clone, Debug)]
pub struct PlanArgs {
    /// Seed of the plan
    #[arg(long, default_value_t = 0, conflicts_with = "plan")]
    pub seed: u64,
    /// Read the plan from a JSON file, as printed by `run` or written by `shrink --out`
    #[arg(long, value_name = "FILE")]
    pub plan: Option<PathBuf>,
    /// Use the plan of a scenario; `covey-sim scenarios` prints their names
    #[arg(long, value_name = "NAME", conflicts_with_all = ["seed", "plan"])]
    pub scenario: Option<String>,
    /// Run with a mutant; needs a build with `--features mutants`
    #[arg(long, value_name = "NAME")]
    pub mutant: Option<String>,
}

/// A plan that had a violation, as it is committed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Regression {
    /// The violation in one line.
    pub why: String,
    /// The plan.
    pub plan: Plan,
}

impl PlanArgs {
    /// Returns the plan.
    ///
    /// # Errors
    /// If the plan cannot be read or is invalid. The text names the file and the field.
    pub fn plan(&self) -> Result<Plan, String> {
        match (&self.plan, &self.scenario) {
            (Some(file), _) => read_plan(file),
            (None, Some(name)) => presets::find(name).map(|scenario| (scenario.plan)()),
            (None, None) => Ok(Plan::from_seed(self.seed)),
        }
    }

    /// Returns a title for the plan.
    #[must_use]
    pub fn title(&self) -> String {
        self.selection().trim_start_matches('-').to_owned()
    }

    /// Returns the arguments that select the same plan.
    pub(super) fn as_text(&self) -> String {
        let mutant = self
            .mutant
            .as_ref()
            .map(|name| format!(" --mutant {name}"))
            .unwrap_or_default();
        self.selection() + &mutant
    }

    fn selection(&self) -> String {
        match (&self.plan, &self.scenario) {
            (Some(file), _) => format!("--plan {}", file.display()),
            (None, Some(name)) => format!("--scenario {name}"),
            (None, None) => format!("--seed {}", self.seed),
        }
    }
}

/// Arguments for the recording of snapshots.
#[derive(Args, Clone, Debug)]
pub struct HistoryArgs {
    /// Virtual time between two snapshots, for example 100ms; at least 10ms
    #[arg(long, value_name = "TIME", default_value = "250ms", value_parser = moment_us)]
    every: u64,
    /// Record the view of this gateway, for example gw-2 [default: the reports of all gateways]
    #[arg(long = "as", value_name = "NAME")]
    viewer: Option<String>,
}

impl HistoryArgs {
    /// Returns the milliseconds between snapshots and the number of the viewer.
    ///
    /// # Errors
    /// If the plan does not have the gateway, or the interval is too short.
    pub fn check(&self, plan: &Plan) -> Result<(u64, Option<usize>), String> {
        let every_ms = self.every / 1_000;
        if every_ms < 10 {
            return Err("--every must be at least 10ms".to_owned());
        }
        let Some(name) = &self.viewer else {
            return Ok((every_ms, None));
        };
        let found = (0..plan.nodes).find(|node| node_name(*node) == *name);
        let last = node_name(plan.nodes - 1);
        found
            .map(|node| (every_ms, Some(node)))
            .ok_or(format!("--as {name}: the plan has gw-0 to {last}"))
    }
}

/// Reads and checks a plan.
fn read_plan(file: &Path) -> Result<Plan, String> {
    let name = file.display();
    let text = std::fs::read_to_string(file)
        .map_err(|error| format!("plan {name} cannot be read: {error}"))?;
    let is_regression = serde_json::from_str::<Value>(&text)
        .is_ok_and(|value| value.get("plan").is_some_and(Value::is_object));
    // The text is parsed directly, so that an error contains line and column.
    let parsed = if is_regression {
        serde_json::from_str::<Regression>(&text).map(|regression| regression.plan)
    } else {
        serde_json::from_str::<Plan>(&text)
    };
    let plan = parsed.map_err(|error| {
        format!("plan {name} does not parse: {error}; `covey-sim run --seed 0` prints a plan with every field")
    })?;
    plan.check()
        .map_err(|error| format!("plan {name}: {error}"))?;
    Ok(plan)
}
