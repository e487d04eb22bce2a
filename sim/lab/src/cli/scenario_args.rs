//! [`ScenarioArgs`]: the arguments that select a scenario: a file, a seed of the swarm, or a built-in one.

use std::path::{Path, PathBuf};

use clap::Args;

use covey_sim::check::run::CheckedRun;
use covey_sim::scenario::file::{Description, EXAMPLE, Overrides, Scenario};
use covey_sim::scenario::{Plan, presets};

/// Arguments that select a scenario.
#[derive(Args, Clone, Debug)]
pub(super) struct ScenarioArgs {
    /// Scenario file in TOML
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// First seed of the file. Without a file, use the random faults that `swarm` draws from this seed
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Instead of a file, use a built-in scenario of `covey-sim scenarios`
    #[arg(long, value_name = "NAME", conflicts_with_all = ["seed", "file"], help_heading = CHECKS)]
    scenario: Option<String>,
    /// Add a known bug; needs a build with `--features mutants`
    #[arg(long, value_name = "NAME", help_heading = CHECKS)]
    pub(super) mutant: Option<String>,
}

/// Heading of the options for runs that check the invariants.
pub(super) const CHECKS: &str = "Checks of the protocol";

/// The kind of run that the arguments select.
pub(super) enum Selected {
    /// A comparison of methods, and the text of its file.
    Compared(Box<Scenario>, String),
    /// One run that checks the invariants.
    Checked(Box<CheckedRun>),
}

impl ScenarioArgs {
    /// Returns the scenario. Without arguments, it is the example, or the default fleet for a trace.
    pub(super) fn select(&self, overrides: Overrides<'_>) -> Result<Selected, String> {
        let is_changed =
            overrides.is_quick || overrides.trace.is_some() || !overrides.settings.is_empty();
        let read =
            match (&self.file, &self.scenario, self.seed) {
                (Some(file), ..) => Description::read(file, overrides),
                (None, Some(_), _) if is_changed => return Err(
                    "--set, --trace and --quick need a file; --save writes this scenario as one"
                        .to_owned(),
                ),
                (None, Some(name), _) => {
                    return Ok(Selected::Checked(Box::new(
                        presets::find(name)
                            .map_err(|error| error.to_string())?
                            .scenario()
                            .into(),
                    )));
                }
                (None, None, Some(seed)) if !is_changed => {
                    return Ok(Selected::Checked(Box::new(Plan::from_seed(seed).into())));
                }
                // The faults and expectations of the example would not fit another workload.
                (None, None, _) if overrides.trace.is_some() => {
                    Description::parse("", Path::new("the default scenario"), overrides)
                }
                (None, None, _) => Description::parse(EXAMPLE, Path::new("the example"), overrides),
            };
        let description = read.map_err(|error| error.to_string())?;
        super::warn_about_deprecated_names(&description);
        let mut scenario = description.scenario().map_err(|error| error.to_string())?;
        scenario.plan.seed = self.seed.unwrap_or(scenario.plan.seed);
        Ok(if scenario.is_checked {
            Selected::Checked(Box::new(scenario.into()))
        } else {
            Selected::Compared(Box::new(scenario), description.text().to_owned())
        })
    }

    /// Returns whether no argument selects a scenario.
    pub(super) const fn is_example(&self) -> bool {
        self.file.is_none() && self.seed.is_none() && self.scenario.is_none()
    }

    /// Returns a title for the scenario.
    pub(super) fn title(&self) -> String {
        if self.is_example() {
            return "covey-sim run".to_owned();
        }
        self.selection().trim_start_matches('-').to_owned()
    }

    /// Returns the arguments that select the same run.
    pub(super) fn as_text(&self) -> String {
        self.selection() + &self.mutant_text()
    }

    /// Returns the argument that selects the same mutant, after a space.
    pub(super) fn mutant_text(&self) -> String {
        let text = self.mutant.as_ref().map(|name| format!(" --mutant {name}"));
        text.unwrap_or_default()
    }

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
