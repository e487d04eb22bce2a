//! The arguments with which `run` and `shrink` select a scenario: a file, a built-in scenario, or the random faults
//! that `covey-sim swarm` generates from a seed.

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use covey_simulator::scenario::file::{Description, EXAMPLE, Overrides, Scenario, to_toml};
use covey_simulator::scenario::{Plan, presets};

/// The help heading for options that apply only to runs that check invariants.
pub(super) const CHECKS_HEADING: &str = "Protocol checks";

/// Arguments that select a scenario.
#[derive(Args, Clone, Debug)]
pub(super) struct ScenarioArgs {
    /// Scenario file in TOML
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// Override the file's first seed. Without a file, run the random faults that `swarm` generates from this seed
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Use a built-in scenario from `covey-sim scenarios` instead of a file
    #[arg(long, value_name = "NAME", conflicts_with_all = ["seed", "file"], help_heading = CHECKS_HEADING)]
    scenario: Option<String>,
    /// Inject a known bug; needs a build with `--features mutants`
    #[arg(long, value_name = "NAME", help_heading = CHECKS_HEADING)]
    pub(super) mutant: Option<String>,
}

/// The selected scenario.
pub(super) struct Selected {
    pub(super) scenario: Scenario,
    /// The scenario file's contents, for the HTML report.
    pub(super) toml: String,
}

impl ScenarioArgs {
    /// Loads the selected scenario, and applies the overrides from `--set`, `--trace` and `--quick`.
    pub(super) fn select(&self, overrides: Overrides<'_>) -> Result<Selected> {
        let has_overrides =
            overrides.is_quick || overrides.trace.is_some() || !overrides.settings.is_empty();

        let parse = |text: &str, name: &str| Description::parse(text, Path::new(name), overrides);

        let description = match (&self.file, &self.scenario, self.seed) {
            (Some(file), ..) => Description::read(file, overrides)?,
            (None, Some(name), _) => parse(presets::find(name)?.text, name)?,
            // On its own, --seed reproduces one run of `covey-sim swarm`.
            (None, None, Some(seed)) if !has_overrides => {
                let title = self.title();
                parse(&to_toml(&Plan::from_seed(seed), &title), &title)?
            }
            // Replay a trace on the default fleet, because the example's faults and expectations would not suit it.
            _ if overrides.trace.is_some() => parse("", "the default scenario")?,
            _ => parse(EXAMPLE, "the example")?,
        };

        let mut scenario = description.scenario()?;
        if let Some(seed) = self.seed {
            scenario.plan.seed = seed;
        }

        Ok(Selected {
            scenario,
            toml: description.text().to_owned(),
        })
    }

    /// Returns whether no scenario was selected, in which case an example fleet runs.
    pub(super) const fn is_example(&self) -> bool {
        self.file.is_none() && self.seed.is_none() && self.scenario.is_none()
    }

    /// Returns a title such as `fleet.toml` or `seed 42`.
    pub(super) fn title(&self) -> String {
        if self.is_example() {
            return "covey-sim run".to_owned();
        }
        self.selection().trim_start_matches('-').to_owned()
    }

    /// Returns the command-line arguments that reproduce this run.
    pub(super) fn to_command_line(&self) -> String {
        self.selection() + &self.mutant_flag()
    }

    /// Returns `--mutant NAME` with a leading space, or an empty string if no mutant is selected.
    pub(super) fn mutant_flag(&self) -> String {
        match &self.mutant {
            Some(name) => format!(" --mutant {name}"),
            None => String::new(),
        }
    }

    /// Returns the command-line arguments that select this scenario, without `--mutant`.
    fn selection(&self) -> String {
        match (&self.file, &self.scenario, self.seed) {
            (Some(file), _, Some(seed)) => format!("{} --seed {seed}", file.display()),
            (Some(file), ..) => file.display().to_string(),
            (None, Some(name), _) => format!("--scenario {name}"),
            (None, None, Some(seed)) => format!("--seed {seed}"),
            (None, None, None) => String::new(),
        }
    }
}
