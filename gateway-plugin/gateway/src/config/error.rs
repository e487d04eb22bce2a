//! [`ConfigError`] tells the operator what is wrong with a configuration, where, and how to fix it.

use std::fmt;
use std::path::Path;

/// Minimum Jaro-Winkler similarity (0 to 1) for a "did you mean" suggestion.
const SIMILARITY_MIN: f64 = 0.7;
/// Keys that earlier versions accepted. Deleting or renaming one without its upgrade step can lose the coverage.
const REMOVED_KEYS: [&str; 2] = ["accepted_secret_files", "hash_key_file"];

/// The error message for a value that is not a socket address.
pub(crate) const NO_ADDRESS: &str =
    "expected an IP address and a port, such as 127.0.0.1:8080 or [::]:8080, not a host name";

/// Settings that have a command-line flag. Their errors mention both.
const FLAGS: [&str; 13] = [
    "listen",
    "admin_listen",
    "metrics_listen",
    "zone",
    "models",
    "workers",
    "tokens.tokenizers",
    "picker.endpoints_max",
    "mesh.name",
    "mesh.listen",
    "mesh.advertise",
    "mesh.seeds",
    "mesh.secret_file",
];

/// Reason for rejecting a configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{location}: {problem}")]
pub struct ConfigError {
    /// File and line, or the setting.
    location: String,
    problem: String,
}

impl ConfigError {
    /// Creates an error for a setting, such as `mesh.name`.
    pub(crate) fn new(setting: &str, problem: impl fmt::Display) -> Self {
        let location = if FLAGS.contains(&setting) {
            format!("{setting} (--{})", flag_for_setting(setting))
        } else {
            setting.to_owned()
        };
        Self {
            location,
            problem: problem.to_string(),
        }
    }

    /// Creates the error for a configuration file that contains nothing. It may have been truncated, and the defaults
    /// would turn authentication off.
    pub(crate) fn blank_file() -> Self {
        Self::new(
            "--config",
            "the file is empty; restore it, or create one with `covey init`",
        )
    }

    /// Converts a TOML error in `text`: invalid syntax, an unknown key, or a value of the wrong type. `is_top_level`
    /// tells whether a key would be valid outside any table.
    pub(super) fn syntax(
        text: &str,
        error: &toml::de::Error,
        is_top_level: impl Fn(&str) -> bool,
    ) -> Self {
        let offset = error.span().map_or(0, |span| span.start);
        let message = error.message().trim_end().replace('\n', ", ");
        let problem = unknown_key(&message, is_top_level)
            .unwrap_or_else(|| message.replace("invalid socket address syntax", NO_ADDRESS));

        Self::at_line(line_number(text, offset), problem)
    }

    /// Creates an error for a line of the configuration file.
    pub(super) fn at_line(line: usize, problem: String) -> Self {
        Self {
            location: format!("line {line}"),
            problem,
        }
    }

    /// Returns where the error is. Unlike the full message, this never quotes a value, which could be a misplaced secret.
    pub(crate) fn location(&self) -> &str {
        &self.location
    }

    pub(super) fn in_file(self, path: &Path) -> Self {
        Self {
            location: format!("{}, {}", path.display(), self.location),
            ..self
        }
    }
}

/// Returns the 1-based number of the line that contains the byte at `offset`.
fn line_number(text: &str, offset: usize) -> usize {
    let before = text.get(..offset).unwrap_or_default();
    before.matches('\n').count() + 1
}

/// Returns the name of a setting's flag, without the leading dashes.
#[must_use]
pub fn flag_for_setting(setting: &str) -> String {
    match setting {
        "models" => "model".to_owned(),
        "workers" => "worker".to_owned(),
        "tokens.tokenizers" => "tokenizer".to_owned(),
        "picker.endpoints_max" => "endpoints-max".to_owned(),
        other => other.replace(['.', '_'], "-"),
    }
}

/// Rewrites serde's "unknown field" message to suggest the closest valid key. Returns `None` for other messages.
fn unknown_key(message: &str, is_top_level: impl Fn(&str) -> bool) -> Option<String> {
    // The message has the form: unknown field `x`, expected one of `a`, `b`, `c`
    let mut words = message.strip_prefix("unknown field `")?.split('`');
    let unknown = words.next()?;
    if REMOVED_KEYS.contains(&unknown) {
        return Some(format!(
            "the setting `{unknown}` was removed; follow the upgrade steps in CHANGELOG.md"
        ));
    }

    let known: Vec<&str> = words.skip(1).step_by(2).collect();

    let similarity = |key: &str| strsim::jaro_winkler(unknown, key);
    let nearest = known
        .iter()
        .copied()
        .max_by(|one, other| similarity(one).total_cmp(&similarity(other)));

    let placement_hint = if is_top_level(unknown) {
        " in this table (for the top-level setting, move it above the first [table])"
    } else {
        ""
    };
    let advice = match nearest.filter(|nearest| similarity(nearest) >= SIMILARITY_MIN) {
        Some(nearest) => format!("did you mean `{nearest}`?"),
        None => format!("valid keys are: {}", known.join(", ")),
    };
    Some(format!("unknown key `{unknown}`{placement_hint}; {advice}"))
}
