//! Parses the gateways or workers that a fault targets: `"gw-2"`, `"gw-0..3"`, `"w40..79"`, `"gw-*"`, a zone, a group, or
//! a list of these. Ranges include both ends.
//!
//! Workers are numbered consecutively across groups. When `--quick` or a capacity search resizes the groups, the worker
//! numbers in the file are remapped to the fleet that actually runs.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;

use serde_json::Value;

use super::error::{KeyError, KeyResult, suggest};
use super::quantity::{items_of, text_of};
use crate::scenario::{Process, Span, WorkerGroup, Zone};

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

/// The fleet's size, both as configured and as it actually runs.
#[derive(Clone, Copy, Debug)]
pub(super) struct FleetSize<'a> {
    pub(super) gateways: usize,
    pub(super) zones: &'a [Zone],
    /// The groups with their configured sizes.
    pub(super) groups: &'a [WorkerGroup],
    /// Each group's size in this run.
    pub(super) group_sizes: &'a [usize],
    /// Whether a fault hits the same fraction of a resized group, rather than the same number of workers.
    pub(super) scales_faults: bool,
    /// All workers that any fault selects by number, in ascending order.
    pub(super) numbered_workers: &'a [usize],
}

impl FleetSize<'_> {
    /// Returns the names of all zones and groups.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        let zones = self.zones.iter().map(|zone| zone.name.as_str());
        let groups = self.groups.iter().map(|group| group.name.as_str());
        zones.chain(groups).filter(|name| !name.is_empty())
    }

    /// Returns whether any group's size differs from the file.
    pub(super) fn is_resized(self) -> bool {
        let configured_sizes = self.groups.iter().map(|group| &group.workers);
        configured_sizes.ne(self.group_sizes)
    }

    /// Returns the numbers of a group's workers in this run.
    fn workers_in(self, group: usize) -> Range<usize> {
        let first = self.group_sizes[..group].iter().sum();
        first..first + self.group_sizes[group]
    }
}

/// A set of gateways or a set of workers. Only a load surge has an empty set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Targets {
    pub(super) role: Role,
    pub(super) numbers: BTreeSet<usize>,
}

impl Targets {
    pub(super) fn new(role: Role, numbers: impl IntoIterator<Item = usize>) -> Self {
        Self {
            role,
            numbers: numbers.into_iter().collect(),
        }
    }

    /// Parses a string or a list of strings, each of which can hold several comma-separated names.
    pub(super) fn parse(value: &Value, fleet: FleetSize<'_>) -> KeyResult<Self> {
        let names = split_names(value);
        let Some((first, others)) = names.split_first() else {
            return Err(KeyError::here("the list is empty"));
        };

        let mut targets = Self::resolve(first, fleet)?;
        for name in others {
            let more = Self::resolve(name, fleet)?;
            if more.role != targets.role {
                let problem =
                    "gateways and workers need separate faults; use `at` to start them together";
                return Err(KeyError::here(problem));
            }
            targets.numbers.extend(more.numbers);
        }
        Ok(targets)
    }

    /// Returns the workers that a value selects by number rather than by group or wildcard, before any remapping.
    pub(super) fn numbered_workers(value: &Value, fleet: FleetSize<'_>) -> Vec<usize> {
        split_names(value)
            .into_iter()
            .filter(|name| name != "w*")
            .filter_map(|name| Self::parse_range(&name, fleet).ok())
            .filter(|targets| targets.role == Role::Worker)
            .flat_map(|targets| targets.numbers)
            .collect()
    }

    /// Returns the workers in all zones that a value names.
    pub(super) fn zone_workers(value: &Value, fleet: FleetSize<'_>) -> Self {
        let names = split_names(value);

        let mut numbers = BTreeSet::new();
        for (index, group) in fleet.groups.iter().enumerate() {
            if group.zone.as_ref().is_some_and(|zone| names.contains(zone)) {
                numbers.extend(fleet.workers_in(index));
            }
        }
        Self::new(Role::Worker, numbers)
    }

    /// Resolves one zone, group, wildcard or range to the gateways or workers in this run.
    fn resolve(name: &str, fleet: FleetSize<'_>) -> KeyResult<Self> {
        if let Some(zone) = fleet.zones.iter().find(|zone| zone.name == name) {
            return Ok(Self::new(Role::Gateway, zone.gateways.nodes()));
        }

        let group = fleet
            .groups
            .iter()
            .position(|group| !name.is_empty() && group.name == name);
        let workers = match group {
            Some(index) => fleet.workers_in(index),
            None if name == "w*" => 0..fleet.group_sizes.iter().sum(),
            None => return Ok(Self::parse_range(name, fleet)?.remap(fleet)),
        };

        if workers.is_empty() {
            let problem = format!("the group `{name}` has no workers; choose another group");
            return Err(KeyError::here(problem));
        }
        Ok(Self::new(Role::Worker, workers))
    }

    /// Returns the gateways that are not among these.
    pub(super) fn other_gateways(&self, fleet: FleetSize<'_>) -> Self {
        let others = (0..fleet.gateways).filter(|node| !self.numbers.contains(node));
        Self::new(Role::Gateway, others)
    }

    /// Returns the runs of consecutive numbers.
    pub(super) fn spans(&self) -> Vec<Span> {
        let numbers: Vec<usize> = self.numbers.iter().copied().collect();
        let runs = numbers.chunk_by(|number, next| number + 1 == *next);
        runs.map(|run| Span::new(run[0], run[run.len() - 1]))
            .collect()
    }

    pub(super) fn processes(&self) -> Vec<Process> {
        let to_process = match self.role {
            Role::Gateway => Process::Gateway,
            Role::Worker => Process::Worker,
        };
        self.numbers.iter().copied().map(to_process).collect()
    }

    /// Parses a name such as `w7`, `w0..9` or `gw-*`, and checks it against the configured fleet.
    fn parse_range(name: &str, fleet: FleetSize<'_>) -> KeyResult<Self> {
        let workers = fleet.groups.iter().map(|group| group.workers).sum();
        let (role, count) = match name.chars().next() {
            Some('g') => (Role::Gateway, fleet.gateways),
            Some('w') => (Role::Worker, workers),
            _ => return Err(unknown_name(name, fleet)),
        };
        let prefix = role.prefix();
        let last = count - 1;

        // Skip any leading word, so that a near miss such as `gw2` or `worker-3` gets a precise suggestion.
        let range =
            name.trim_start_matches(|c: char| c.is_ascii_alphabetic() || c == '-' || c == ' ');
        let (from, to) =
            parse_bounds(range, prefix, last).ok_or_else(|| unknown_name(name, fleet))?;
        if name.strip_prefix(prefix) != Some(range) {
            let problem = format!("unknown name `{name}`; did you mean `{prefix}{range}`?");
            return Err(KeyError::here(problem));
        }

        if from > to || to > last {
            let valid = Self::new(role, 0..=last);
            let nearest = Self::new(role, from.min(to).min(last)..=from.max(to).min(last));
            let problem =
                format!("`{name}` is not a range within {valid}; did you mean `{nearest}`?");
            return Err(KeyError::here(problem));
        }
        Ok(Self::new(role, from..=to))
    }

    /// Converts worker numbers in the file to worker numbers in this run. Each worker stays in its group.
    fn remap(self, fleet: FleetSize<'_>) -> Self {
        if self.role == Role::Gateway {
            return self;
        }

        let mut numbers = BTreeSet::new();
        let mut old_start = 0;
        for (index, (group, &new_size)) in fleet.groups.iter().zip(fleet.group_sizes).enumerate() {
            let old_range = old_start..old_start + group.workers;
            let targeted = offsets_in(&old_range, &self.numbers);
            let offsets = if fleet.scales_faults && !targeted.is_empty() {
                scale_offsets(&targeted, group.workers, new_size)
            } else {
                let targeted_by_any_fault = offsets_in(&old_range, fleet.numbered_workers);
                compact_offsets(targeted, &targeted_by_any_fault, new_size)
            };

            let new_start = fleet.workers_in(index).start;
            numbers.extend(offsets.into_iter().map(|offset| new_start + offset));
            old_start = old_range.end;
        }
        Self { numbers, ..self }
    }
}

impl fmt::Display for Targets {
    /// Collapses consecutive numbers into ranges, as in `w0..2,w7`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = self.role.prefix();
        let range = |Span { first, last }| {
            if first == last {
                format!("{prefix}{first}")
            } else {
                format!("{prefix}{first}..{last}")
            }
        };
        let ranges: Vec<_> = self.spans().into_iter().map(range).collect();
        f.write_str(&ranges.join(","))
    }
}

/// Parses `*`, `N` or `N..M` into inclusive bounds. The upper bound may repeat the prefix, as in `w0..w3`.
fn parse_bounds(range: &str, prefix: &str, last: usize) -> Option<(usize, usize)> {
    if range == "*" {
        return Some((0, last));
    }

    let (from, to) = range.split_once("..").unwrap_or((range, range));
    let to = to.trim_start_matches(prefix);
    Some((from.parse().ok()?, to.parse().ok()?))
}

/// Returns the workers that belong to a group, as offsets from its first worker.
fn offsets_in<'a>(
    group: &Range<usize>,
    workers: impl IntoIterator<Item = &'a usize>,
) -> Vec<usize> {
    workers
        .into_iter()
        .filter(|worker| group.contains(worker))
        .map(|worker| worker - group.start)
        .collect()
}

/// Picks the same fraction of a resized group, at proportional offsets. The result has at least one worker. Beyond
/// that, a partial outage never becomes a total one.
fn scale_offsets(offsets: &[usize], old_size: usize, new_size: usize) -> Vec<usize> {
    let count_max = if offsets.len() == old_size {
        new_size
    } else {
        new_size - 1
    };
    let rounded_count = (offsets.len() * new_size + old_size / 2) / old_size;
    let count = rounded_count.min(count_max).max(1);

    let scaled: BTreeSet<_> = offsets
        .iter()
        .map(|offset| offset * new_size / old_size)
        .collect();
    scaled.into_iter().take(count).collect()
}

/// Keeps a fault's offsets unless some fault targets a worker that the resized group no longer has.
///
/// In that case, the workers in `all_targeted` (sorted) are renumbered from 0, so that different workers stay different
/// as long as the group is large enough.
fn compact_offsets(offsets: Vec<usize>, all_targeted: &[usize], new_size: usize) -> Vec<usize> {
    if all_targeted.iter().all(|offset| *offset < new_size) {
        return offsets;
    }

    offsets
        .iter()
        .map(|offset| all_targeted.partition_point(|other| other < offset) % new_size)
        .collect()
}

/// Splits a string, or each string in a list, at its commas.
fn split_names(value: &Value) -> Vec<String> {
    let mut names = Vec::new();
    for item in items_of(value) {
        names.extend(text_of(item).split(',').map(|name| name.trim().to_owned()));
    }
    names
}

/// Builds the error for an unrecognized name. If the file defines zones or groups, the error suggests one of them.
fn unknown_name(name: &str, fleet: FleetSize<'_>) -> KeyError {
    let known: Vec<_> = fleet.names().collect();
    if known.is_empty() {
        return KeyError::here(format!(
            "unknown name `{name}`; write gateways as \"gw-2\", \"gw-0..3\" or \"gw-*\", and workers as \"w7\", \"w0..9\" or \"w*\""
        ));
    }

    let advice = suggest(name, &known);
    let problem = format!("`{name}` is not a gateway, worker, zone or group; {advice}");
    KeyError::here(problem)
}
