//! [`Preset`]: the built-in scenarios. They are the files in `sim/scenarios/protocol`.

use std::path::Path;

use super::file::{Overrides, Scenario};

/// A scenario file with `check = true` that is part of the program.
#[derive(Clone, Copy, Debug)]
pub struct Preset {
    /// The name of the file without its extension.
    pub name: &'static str,
    text: &'static str,
}

impl Preset {
    /// Returns the comment in the first line of the file.
    #[must_use]
    pub fn description(&self) -> &'static str {
        let line = self.text.lines().next().unwrap_or_default();
        line.trim_start_matches("# ")
    }

    /// Parses the file.
    #[must_use]
    pub fn scenario(&self) -> Scenario {
        Scenario::parse(self.text, Path::new(self.name), Overrides::default())
            .expect("a test parses each built-in file")
    }
}

macro_rules! presets {
    ($prefix:literal) => {
        presets!($prefix: "partition", "rolling-restart", "cold-gateway", "killed-gateway", "workers-removed",
            "long-partition", "month", "restarts", "fleet", "fleet-events", "sidecars")
    };
    ($prefix:literal: $($name:literal),*) => {
        &[$(Preset {
            name: concat!($prefix, $name),
            text: include_str!(concat!("../../scenarios/protocol/", $prefix, $name, ".toml")),
        }),*]
    };
}

/// The scenarios at full size.
pub const SCENARIOS: &[Preset] = presets!("");
/// The same scenarios at a reduced size, for tests.
pub const SMALL: &[Preset] = presets!("small-");

/// Returns the scenario with this name.
///
/// # Errors
/// If no scenario has this name. The text lists all names.
pub fn find(name: &str) -> Result<&'static Preset, String> {
    let all = || SCENARIOS.iter().chain(SMALL);
    all().find(|preset| preset.name == name).ok_or_else(|| {
        let names: Vec<_> = all().map(|preset| preset.name).collect();
        let names = names.join(", ");
        format!("the scenario {name:?} does not exist: use one of {names}")
    })
}
