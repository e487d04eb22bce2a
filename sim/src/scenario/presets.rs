//! The built-in protocol scenarios, embedded from `sim/scenarios/protocol`.

use std::path::Path;

use super::file::{Overrides, Scenario};

/// An embedded scenario file with `protocol_test = true`.
#[derive(Clone, Copy, Debug)]
pub struct Preset {
    /// The file name without its extension.
    pub name: &'static str,
    /// The file's contents.
    pub text: &'static str,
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
            .expect("every built-in scenario should be valid")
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
/// Scaled-down versions of [`SCENARIOS`], for tests.
pub const SMALL: &[Preset] = presets!("small-");

/// The user asked for a built-in scenario that does not exist. The message lists the valid names.
#[derive(Debug, thiserror::Error)]
#[error("the scenario {name:?} does not exist: use one of {}", known.join(", "))]
pub struct UnknownPreset {
    name: String,
    known: Vec<&'static str>,
}

/// Looks up a built-in scenario by name.
///
/// # Errors
/// Fails if no scenario has this name.
pub fn find(name: &str) -> Result<&'static Preset, UnknownPreset> {
    let presets = SCENARIOS.iter().chain(SMALL);
    let found = presets.clone().find(|preset| preset.name == name);
    found.ok_or_else(|| UnknownPreset {
        name: name.to_owned(),
        known: presets.map(|preset| preset.name).collect(),
    })
}
