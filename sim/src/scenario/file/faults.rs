//! The faults of a scenario file: their times, and the events of the plan that cause them.

use std::ops::Range;

use serde_json::Value;

use super::error::Invalid;
use super::keys::FaultKeys;
use super::outages::{Outage, Outages};
use super::targets::{FleetSize, Role, Targets};
use super::{START_MS, quantity::Time};
use crate::scenario::{Cut, Event, Fault};

/// Default time between two faults and after the last one, in milliseconds.
pub const CALM_MS: u64 = 5_000;
/// Default duration of a fault in milliseconds.
const FAULT_MS: u64 = 15_000;
/// In a rolling restart, a gateway is down for this time by default, and the next one stops this much later. In
/// milliseconds.
const RESTART_STEP_MS: u64 = 1_000;
/// Default error of a wrong clock in milliseconds.
const CLOCK_ERROR_MS: i64 = 60_000;

/// A fault of a file and its time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultWindow {
    /// Its kind and targets, such as `kill w40..79`.
    pub name: String,
    /// Its start and end in the plan, in milliseconds.
    pub during_ms: Range<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Partition,
    Restart,
    Kill,
    Pause,
    Clock,
}

/// The faults of a file, and their events in the order of their times.
#[derive(Debug, Default)]
pub(super) struct Timeline {
    pub(super) windows: Vec<FaultWindow>,
    pub(super) events: Vec<Event>,
}

impl Timeline {
    /// Schedules the faults of a fleet of `size` in a plan with `workers`. The first one starts at `first_ms` by
    /// default.
    pub(super) fn new(
        faults: &[FaultKeys],
        size: FleetSize,
        workers: usize,
        first_ms: u64,
    ) -> Result<Self, Invalid> {
        let (mut timeline, mut outages) = (Self::default(), Outages::default());
        for (nth, keys) in faults.iter().enumerate() {
            let table = format!("fault[{nth}]");
            let (kind, key, value) = kind_of(keys, &table)?;
            let targets = targets_of(kind, value, size)
                .map_err(|problem| Invalid::new(&format!("{table}.{key}"), problem))?
                .scaled(size.workers, workers);
            let next_ms = timeline.end_ms().map_or(first_ms, |end| end + CALM_MS);
            let from_ms = keys.at.map_or(next_ms, |at| START_MS + at.ms());
            let for_ms = keys.length.map_or(default_ms(kind, &targets), Time::ms);
            if for_ms == 0 {
                return Err(Invalid::new(
                    &format!("{table}.for"),
                    "write at least \"1ms\"",
                ));
            }
            let during_ms = from_ms..from_ms + for_ms;
            let by_ms = keys.by.map_or(CLOCK_ERROR_MS, |by| by.ms);
            timeline
                .events
                .extend(events(kind, &targets, &during_ms, by_ms));
            add_outages(&mut outages, kind, &targets, &during_ms);
            let name = format!("{key} {targets}");
            timeline.windows.push(FaultWindow { name, during_ms });
        }
        timeline.events.extend(outages.into_events());
        timeline.events.sort_by_key(|event| event.at_ms);
        Ok(timeline)
    }

    /// Returns the end of the last fault in milliseconds.
    pub(super) fn end_ms(&self) -> Option<u64> {
        self.windows.iter().map(|fault| fault.during_ms.end).max()
    }
}

/// Returns the kind of a fault, its key, and the value that names the targets.
fn kind_of<'a>(
    keys: &'a FaultKeys,
    table: &str,
) -> Result<(Kind, &'static str, &'a Value), Invalid> {
    let kinds = [
        (Kind::Partition, "partition", &keys.partition),
        (Kind::Restart, "restart", &keys.restart),
        (Kind::Kill, "kill", &keys.kill),
        (Kind::Pause, "pause", &keys.pause),
        (Kind::Clock, "clock", &keys.clock),
    ];
    let mut named = kinds
        .into_iter()
        .filter_map(|(kind, key, value)| Some((kind, key, value.as_ref()?)));
    match (named.next(), named.next()) {
        (None, _) => Err(Invalid::new(
            table,
            "a fault needs one of the keys partition, restart, kill, pause and clock",
        )),
        (Some((_, first, _)), Some((_, second, _))) => Err(Invalid::new(
            &format!("{table}.{second}"),
            format!("this fault already has `{first}`; start another [[fault]]"),
        )),
        (Some((kind, ..)), None) if kind != Kind::Clock && keys.by.is_some() => Err(Invalid::new(
            &format!("{table}.by"),
            "only `clock` has this key; did you mean `for`?",
        )),
        (Some(only), None) => Ok(only),
    }
}

fn targets_of(kind: Kind, value: &Value, size: FleetSize) -> Result<Targets, String> {
    let targets = Targets::parse(value, size)?;
    if targets.role == Role::Worker && !matches!(kind, Kind::Restart | Kind::Kill) {
        return Err(
            "this fault is for gateways; for workers, write `kill` or `restart`".to_owned(),
        );
    }
    if kind == Kind::Partition && targets.numbers.len() == size.gateways {
        return Err(
            "a partition separates these gateways from the others, so name only some of them"
                .to_owned(),
        );
    }
    Ok(targets)
}

fn default_ms(kind: Kind, targets: &Targets) -> u64 {
    if (kind, targets.role) == (Kind::Restart, Role::Gateway) {
        restart_steps(targets) * RESTART_STEP_MS
    } else {
        FAULT_MS
    }
}

/// Returns the number of equal steps of a rolling restart: one for each process, and one between two of them.
fn restart_steps(targets: &Targets) -> u64 {
    2 * targets.numbers.len() as u64 - 1
}

/// Adds the times in which a fault keeps its targets down.
fn add_outages(outages: &mut Outages, kind: Kind, targets: &Targets, fault_ms: &Range<u64>) {
    let for_ms = fault_ms.end - fault_ms.start;
    let step_ms = |step: u64| fault_ms.start + for_ms * step / restart_steps(targets);
    for (nth, number) in (0..).zip(&targets.numbers) {
        let during_ms = match kind {
            Kind::Restart => step_ms(2 * nth)..step_ms(2 * nth + 1),
            Kind::Kill => fault_ms.clone(),
            Kind::Partition | Kind::Pause | Kind::Clock => return,
        };
        let outage = Outage {
            during_ms,
            is_graceful: kind == Kind::Restart,
        };
        outages.add(targets.role, *number, outage);
    }
}

/// Returns the events of a fault that stops no process.
fn events(kind: Kind, targets: &Targets, during_ms: &Range<u64>, by_ms: i64) -> Vec<Event> {
    let (from_ms, to_ms) = (during_ms.start, during_ms.end);
    let for_ms = to_ms - from_ms;
    let mut events = Vec::new();
    let mut add = |at_ms: u64, fault: Fault| events.push(Event { at_ms, fault });
    let numbers = targets.numbers.iter().copied();
    match kind {
        Kind::Partition => {
            let side = numbers.map(|node| 1 << node).sum();
            let cut = Cut::Split { side };
            add(from_ms, Fault::Cut { cut, for_ms });
        }
        Kind::Pause => numbers.for_each(|node| add(from_ms, Fault::Pause { node, for_ms })),
        Kind::Clock => numbers.for_each(|node| {
            add(from_ms, Fault::Step { node, ms: by_ms });
            add(to_ms, Fault::Step { node, ms: -by_ms });
        }),
        Kind::Restart | Kind::Kill => {}
    }
    events
}
