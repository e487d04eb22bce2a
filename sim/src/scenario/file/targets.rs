//! [`Targets`]: the gateways or workers of a fault: `"gw-2"`, `"gw-0..3"`, `"w40..79"`, `"gw-*"`, a group, or a list
//! of these.

use std::collections::BTreeSet;
use std::fmt;

use serde_json::Value;

use super::decode::suggest;
use super::quantity::text_of;
use crate::scenario::WorkerGroup;
use crate::world::Process;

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
pub(super) struct FleetSize<'a> {
    pub(super) gateways: usize,
    /// The groups as the file states them.
    pub(super) groups: &'a [WorkerGroup],
    /// The workers of each group in the run.
    pub(super) workers: &'a [usize],
    /// Whether a fault of numbered workers keeps its share of a resized group. Otherwise, it keeps their number.
    pub(super) keeps_shares: bool,
    /// The workers that any fault names by their numbers, in rising order.
    pub(super) numbered: &'a [usize],
}

impl FleetSize<'_> {
    /// Returns whether the run has other numbers of workers than the file.
    pub(super) fn is_resized(self) -> bool {
        self.groups.iter().map(|it| &it.workers).ne(self.workers)
    }

    /// Returns the number of the first worker of a group in the run.
    fn first_of(self, group: usize) -> usize {
        self.workers[..group].iter().sum()
    }
}

/// Gateways or workers. Only a surge has none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Targets {
    pub(super) role: Role,
    pub(super) numbers: BTreeSet<usize>,
}

impl Targets {
    /// Parses a text or a list of texts. A text can contain several names, separated by commas.
    pub(super) fn parse(value: &Value, size: FleetSize<'_>) -> Result<Self, String> {
        let mut parts = names(value)
            .into_iter()
            .map(|name| Self::parse_named(&name, size));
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

    /// Returns the workers that a value names by their numbers in the file.
    pub(super) fn numbered(value: &Value, size: FleetSize<'_>) -> Vec<usize> {
        let names = names(value).into_iter().filter(|name| name != "w*");
        let all = names.filter_map(|name| Self::parse_one(&name, size).ok());
        all.filter(|it| it.role == Role::Worker)
            .flat_map(|it| it.numbers)
            .collect()
    }

    fn parse_named(name: &str, size: FleetSize<'_>) -> Result<Self, String> {
        let group = size
            .groups
            .iter()
            .position(|it| !name.is_empty() && it.name == name);
        let numbers = match group {
            Some(nth) => size.first_of(nth)..size.first_of(nth + 1),
            None if name == "w*" => 0..size.first_of(size.groups.len()),
            None => return Ok(Self::parse_one(name, size)?.resized(size)),
        };
        if numbers.is_empty() {
            return Err(format!(
                "the group `{name}` has no workers; name another one"
            ));
        }
        Ok(Self {
            role: Role::Worker,
            numbers: numbers.collect(),
        })
    }

    /// Returns the gateways or workers.
    pub(super) fn processes(&self) -> Vec<Process> {
        let process = match self.role {
            Role::Gateway => Process::Gateway,
            Role::Worker => Process::Worker,
        };
        self.numbers.iter().copied().map(process).collect()
    }

    fn parse_one(name: &str, size: FleetSize<'_>) -> Result<Self, String> {
        let (role, count, plural) = match name.chars().next() {
            Some('g') => (Role::Gateway, size.gateways, "gateways"),
            Some('w') => (
                Role::Worker,
                size.groups.iter().map(|it| it.workers).sum(),
                "workers",
            ),
            _ => return Err(unknown(name, size)),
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
            return Err(unknown(name, size));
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

    /// Converts the numbers of workers in the file to those in the run.
    fn resized(self, size: FleetSize<'_>) -> Self {
        if self.role == Role::Gateway {
            return self;
        }
        let (mut first, mut numbers) = (0, BTreeSet::new());
        for (group, (from, &to)) in size
            .groups
            .iter()
            .map(|it| it.workers)
            .zip(size.workers)
            .enumerate()
        {
            let named = self
                .numbers
                .range(first..first + from)
                .map(|nth| nth - first);
            let mut count = named.clone().count();
            let moved: BTreeSet<_> = if size.keeps_shares && count > 0 {
                // At least one, and all only if these are all.
                let most = if count == from { to } else { to - 1 };
                count = ((count * to + from / 2) / from).min(most).max(1);
                named.map(|nth| nth * to / from).collect()
            } else if size
                .numbered
                .iter()
                .any(|nth| (first + to..first + from).contains(nth))
            {
                // They move to the start of the group, so that different workers stay different as far as it has room.
                let rank = |number: usize| size.numbered.partition_point(|nth| *nth < number);
                named
                    .map(|nth| (rank(first + nth) - rank(first)) % to)
                    .collect()
            } else {
                named.collect()
            };
            numbers.extend(
                moved
                    .into_iter()
                    .take(count)
                    .map(|nth| size.first_of(group) + nth),
            );
            first += from;
        }
        Self { numbers, ..self }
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

fn names(value: &Value) -> Vec<String> {
    let values = value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice);
    let texts: Vec<_> = values.iter().map(text_of).collect();
    texts
        .iter()
        .flat_map(|text| text.split(','))
        .map(|name| name.trim().to_owned())
        .collect()
}

fn unknown(name: &str, size: FleetSize<'_>) -> String {
    let groups: Vec<_> = size.groups.iter().map(|it| it.name.as_str()).collect();
    if groups != [""] {
        return format!(
            "`{name}` is no gateway, worker or group; {}",
            suggest(name, &groups)
        );
    }
    format!(
        "unknown name `{name}`; write gateways as \"gw-2\", \"gw-0..3\" or \"gw-*\", and workers as \"w7\", \"w0..9\" or \"w*\""
    )
}
