//! [`Targets`]: the gateways or workers of a fault: `"gw-2"`, `"gw-0..3"`, `"w40..79"`, `"gw-*"`, or a list of these.

use std::collections::BTreeSet;
use std::fmt;

use serde_json::Value;

use super::quantity::text_of;

/// The kind of process that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    Gateway,
    Worker,
}

impl Role {
    const fn prefix(self) -> &'static str {
        match self {
            Self::Gateway => "gw-",
            Self::Worker => "w",
        }
    }
}

/// Numbers of gateways and workers.
#[derive(Clone, Copy, Debug)]
pub(super) struct FleetSize {
    pub(super) gateways: usize,
    pub(super) workers: usize,
}

/// At least one gateway, or at least one worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Targets {
    pub(super) role: Role,
    pub(super) numbers: BTreeSet<usize>,
}

impl Targets {
    /// Parses a text or a list of texts. A text can contain several names, separated by commas.
    pub(super) fn parse(value: &Value, size: FleetSize) -> Result<Self, String> {
        let texts: Vec<String> = match value.as_array() {
            Some(list) => list.iter().map(text_of).collect(),
            None => vec![text_of(value)],
        };
        let names = texts.iter().flat_map(|text| text.split(','));
        let mut parts = names.map(|name| Self::parse_one(name.trim(), size));
        let mut all = parts.next().ok_or("the list is empty")??;
        for part in parts {
            let part = part?;
            if part.role != all.role {
                return Err(
                    "gateways and workers need separate faults; `at` lets them start together"
                        .to_owned(),
                );
            }
            all.numbers.extend(part.numbers);
        }
        Ok(all)
    }

    fn parse_one(name: &str, size: FleetSize) -> Result<Self, String> {
        let (role, count, plural) = match name.chars().next() {
            Some('g') => (Role::Gateway, size.gateways, "gateways"),
            Some('w') => (Role::Worker, size.workers, "workers"),
            _ => return Err(unknown(name)),
        };
        let (prefix, last) = (role.prefix(), count - 1);
        let is_name = |c: char| c.is_ascii_alphabetic() || c == '-' || c == ' ';
        let range = name.trim_start_matches(is_name);
        let (from, to) = match (range, range.split_once("..")) {
            ("*", _) => (Some(0), Some(last)),
            (_, Some((from, to))) => (
                from.parse().ok(),
                to.trim_start_matches(prefix).parse().ok(),
            ),
            (_, None) => (range.parse().ok(), range.parse().ok()),
        };
        let (Some(from), Some(to)) = (from, to) else {
            return Err(unknown(name));
        };
        if name.strip_prefix(prefix) != Some(range) {
            return Err(format!(
                "unknown name `{name}`; did you mean `{prefix}{range}`?"
            ));
        }
        let numbers = (from.min(to).min(last)..=from.max(to).min(last)).collect();
        let nearest = Self { role, numbers };
        if from > to || to > last {
            return Err(format!(
                "`{name}` is not a range within the {plural} {prefix}0 to {prefix}{last}; did you mean `{nearest}`?"
            ));
        }
        Ok(nearest)
    }

    /// Returns the same share of a fleet that has `to` workers instead of `from`: at least one, and all only if these
    /// are all.
    pub(super) fn scaled(mut self, from: usize, to: usize) -> Self {
        if self.role == Role::Worker {
            let named = self.numbers.len();
            let most = if named == from { to } else { to - 1 };
            let count = ((named * to + from / 2) / from).min(most).max(1);
            let numbers: BTreeSet<_> = self.numbers.iter().map(|nth| nth * to / from).collect();
            self.numbers = numbers.into_iter().take(count).collect();
        }
        self
    }

    /// Returns the first number and the length of each run of consecutive numbers.
    fn runs(&self) -> Vec<(usize, usize)> {
        let numbers: Vec<usize> = self.numbers.iter().copied().collect();
        let runs = numbers.chunk_by(|one, next| one + 1 == *next);
        runs.map(|run| (run[0], run.len())).collect()
    }
}

impl fmt::Display for Targets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = self.role.prefix();
        let name = |(first, count): (usize, usize)| match count {
            1 => format!("{prefix}{first}"),
            _ => format!("{prefix}{first}..{}", first + count - 1),
        };
        let names: Vec<String> = self.runs().into_iter().map(name).collect();
        f.write_str(&names.join(","))
    }
}

fn unknown(name: &str) -> String {
    format!(
        "unknown name `{name}`; write gateways as \"gw-2\", \"gw-0..3\" or \"gw-*\", and workers as \"w7\", \"w0..9\" or \"w*\""
    )
}
