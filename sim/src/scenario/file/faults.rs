//! The faults of a scenario file: their times, and the events of the plan that cause them.

use std::collections::BTreeSet;
use std::ops::Range;

use serde_json::Value;

use super::error::{Invalid, within};
use super::keys::FaultKeys;
use super::outages::{Outage, Outages};
use super::targets::{FleetSize, Role, Targets};
use super::{
    START_MS,
    quantity::{Time, text_of},
};
use crate::scenario::{Cut, Event, Fault};
use crate::world::Process;

/// Default time between two faults and after the last one, in milliseconds.
pub const CALM_MS: u64 = 5_000;
/// Default duration of a fault in milliseconds.
const FAULT_MS: u64 = 15_000;
/// In a rolling restart, a gateway is down for this time by default, and the next one stops this much later. In
/// milliseconds.
const RESTART_STEP_MS: u64 = 1_000;
/// Default duration of a surge and of a change of the workers, in milliseconds. Queues and caches need this time to react.
const CHANGE_MS: u64 = 60_000;
/// Time after its grace period in which an updated worker completes its requests, in milliseconds. It is the default of
/// Kubernetes.
const SHUTDOWN_MS: u64 = 30_000;
/// Default time for which an updated worker is down, in milliseconds.
const STARTUP_MS: u64 = 30_000;
/// Default error of a wrong clock in milliseconds.
const CLOCK_ERROR_MS: i64 = 60_000;

/// A fault of a file and its time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultWindow {
    /// Its kind and targets, such as `kill w40..79`.
    pub name: String,
    /// Its start and end in the plan, in milliseconds.
    pub during_ms: Range<u64>,
    /// The processes that it stops.
    pub stops: Vec<Process>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Partition,
    Restart,
    Kill,
    Pause,
    Clock,
    Add,
    Drain,
    Slow,
    Update,
    Surge,
}

/// The faults of a file, and their events in the order of their times.
#[derive(Debug, Default)]
pub(super) struct Timeline {
    pub(super) windows: Vec<FaultWindow>,
    pub(super) events: Vec<Event>,
}

impl Timeline {
    /// Schedules the faults. The first one starts at `first_ms` by default.
    pub(super) fn new(
        faults: &[FaultKeys],
        size: FleetSize<'_>,
        first_ms: u64,
    ) -> Result<Self, Invalid> {
        let (mut timeline, mut outages) = (Self::default(), Outages::default());
        let values = faults.iter().filter_map(|keys| kind_of(keys).ok());
        let numbered: BTreeSet<_> = values
            .flat_map(|(.., value)| Targets::numbered(value, size))
            .collect();
        let size = FleetSize {
            numbered: &Vec::from_iter(numbered),
            ..size
        };
        let mut earlier = Vec::<(Described, Range<u64>)>::new();
        for (nth, keys) in faults.iter().enumerate() {
            let fault =
                Described::new(keys, size).map_err(|it| it.under(&format!("fault[{nth}]")))?;
            let next_ms = timeline.end_ms().map_or(first_ms, |end| end + CALM_MS);
            let from_ms = keys.at.map_or(next_ms, |at| START_MS + at.ms());
            let during_ms = from_ms..from_ms + keys.length.map_or(fault.default_ms(), Time::ms);
            let conflicts = |(other, other_ms): &&(Described, _)| {
                fault.is_undone_by(&during_ms, other, other_ms)
                    || other.is_undone_by(other_ms, &fault, &during_ms)
            };
            // A search also tries fleets that are too small for their faults.
            if let Some((other, _)) = earlier
                .iter()
                .find(conflicts)
                .filter(|_| !size.is_resized())
            {
                let problem = format!(
                    "it conflicts with `{}`: a worker cannot stop or be drained before its `add`, or during its `drain`; change the workers or `at`",
                    other.name
                );
                return Err(Invalid::new(&format!("fault[{nth}]"), problem));
            }
            timeline.events.extend(fault.events(&during_ms));
            let stops = fault.add_outages(&mut outages, &during_ms);
            timeline.windows.push(FaultWindow {
                name: fault.name.clone(),
                during_ms: during_ms.clone(),
                stops,
            });
            earlier.push((fault, during_ms));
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

/// One fault with its defaults.
struct Described {
    name: String,
    kind: Kind,
    targets: Targets,
    by_ms: i64,
    /// What a surge adds to the load, or a slowdown to each step.
    percent: i64,
    grace_ms: u64,
    startup_ms: u64,
    batch: usize,
}

impl Described {
    fn new(keys: &FaultKeys, size: FleetSize<'_>) -> Result<Self, Invalid> {
        let (kind, key, value) = kind_of(keys)?;
        check_options(keys, key)?;
        let targets =
            targets_of(kind, value, size).map_err(|problem| Invalid::new(key, problem))?;
        // These gateways share the last bit of a side.
        let further = targets.numbers.range(63..).count();
        if kind == Kind::Partition && further > 0 && 63 + further < size.gateways {
            return Err(Invalid::new(
                key,
                "put gw-63 and all later gateways on the same side",
            ));
        }
        let factor = if kind == Kind::Surge {
            let factor = value.as_f64().ok_or_else(|| {
                Invalid::new(
                    key,
                    "write the factor of the load without quotes, such as 2.5",
                )
            })?;
            within(key, factor, 0.0, 100.0)?
        } else {
            within("factor", keys.factor.unwrap_or(2.0), 1.0, 1_000.0)?
        };
        let text = text_of(value);
        Ok(Self {
            name: if kind == Kind::Surge {
                format!("surge × {factor}")
            } else if size.groups.iter().any(|group| group.name == text) {
                format!("{key} {text}")
            } else {
                format!("{key} {targets}")
            },
            kind,
            targets,
            by_ms: keys.by.map_or(CLOCK_ERROR_MS, |by| by.ms),
            percent: (factor * 100.0).round() as i64 - 100,
            grace_ms: keys.grace.map_or(0, Time::ms),
            startup_ms: keys.startup.map_or(STARTUP_MS, Time::ms).max(1),
            batch: within("batch", keys.batch.unwrap_or(1), 1, 4_096)?,
        })
    }

    /// Returns whether the end of another fault would put a worker into service that this one keeps out of it.
    fn is_undone_by(&self, own_ms: &Range<u64>, other: &Self, other_ms: &Range<u64>) -> bool {
        let absent_ms = match (self.kind, other.kind) {
            (_, Kind::Slow | Kind::Add) => return false,
            (Kind::Add, _) => 0..own_ms.start,
            (Kind::Drain, _) => own_ms.clone(),
            _ => return false,
        };
        other.targets.role == Role::Worker
            && !self.targets.numbers.is_disjoint(&other.targets.numbers)
            && other_ms.start < absent_ms.end
            && absent_ms.start < other_ms.end
    }

    fn default_ms(&self) -> u64 {
        match self.kind {
            Kind::Restart if self.targets.role == Role::Gateway => {
                self.restart_steps() * RESTART_STEP_MS
            }
            Kind::Partition | Kind::Restart | Kind::Kill | Kind::Pause | Kind::Clock => FAULT_MS,
            Kind::Add | Kind::Drain | Kind::Slow | Kind::Surge => self.grace_ms + CHANGE_MS,
            Kind::Update => self.update_ms(0, self.targets.numbers.len() - 1).end,
        }
    }

    /// Returns the number of equal steps of a rolling restart: one for each process, and one between two of them.
    fn restart_steps(&self) -> u64 {
        2 * self.targets.numbers.len() as u64 - 1
    }

    /// Returns the time from the drain of the `nth` worker of an update until it has started again.
    const fn update_ms(&self, from_ms: u64, nth: usize) -> Range<u64> {
        let for_ms = self.grace_ms + SHUTDOWN_MS + self.startup_ms;
        // The next batch waits until the health checks have found the new workers.
        let start_ms = from_ms + (nth / self.batch) as u64 * (for_ms + CALM_MS);
        start_ms..start_ms + for_ms
    }

    /// Adds the times in which the fault keeps its targets down. Returns these processes.
    fn add_outages(&self, outages: &mut Outages, fault_ms: &Range<u64>) -> Vec<Process> {
        let for_ms = fault_ms.end - fault_ms.start;
        let step_ms = |step: usize| fault_ms.start + for_ms * step as u64 / self.restart_steps();
        for (nth, number) in self.targets.numbers.iter().enumerate() {
            let during_ms = match self.kind {
                Kind::Restart => step_ms(2 * nth)..step_ms(2 * nth + 1),
                Kind::Kill => fault_ms.clone(),
                Kind::Update => {
                    let end_ms = self.update_ms(fault_ms.start, nth).end;
                    end_ms - self.startup_ms..end_ms
                }
                Kind::Partition
                | Kind::Pause
                | Kind::Clock
                | Kind::Add
                | Kind::Drain
                | Kind::Slow
                | Kind::Surge => return Vec::new(),
            };
            let outage = Outage {
                during_ms,
                is_graceful: self.kind == Kind::Restart,
            };
            outages.add(self.targets.role, *number, outage);
        }
        self.targets.processes()
    }

    /// Returns the events that stop no process.
    fn events(&self, during_ms: &Range<u64>) -> Vec<Event> {
        let Self {
            by_ms,
            percent,
            grace_ms,
            ..
        } = *self;
        let (from_ms, to_ms) = (during_ms.start, during_ms.end);
        let for_ms = to_ms - from_ms;
        let mut events = Vec::new();
        let mut add = |at_ms: u64, fault: Fault| events.push(Event { at_ms, fault });
        let numbers = self.targets.numbers.iter().copied();
        match self.kind {
            Kind::Partition => {
                let side = numbers.fold(0, |side, node| side | 1 << node.min(63));
                let cut = Cut::Split { side };
                add(from_ms, Fault::Cut { cut, for_ms });
            }
            Kind::Pause => numbers.for_each(|node| add(from_ms, Fault::Pause { node, for_ms })),
            Kind::Clock => numbers.for_each(|node| {
                add(from_ms, Fault::Step { node, ms: by_ms });
                add(to_ms, Fault::Step { node, ms: -by_ms });
            }),
            Kind::Add => numbers.for_each(|worker| add(from_ms, Fault::Add { worker })),
            Kind::Drain => numbers.for_each(|worker| {
                add(from_ms, Fault::Drain { worker, grace_ms });
                add(to_ms, Fault::Undrain { worker });
            }),
            Kind::Update => numbers.enumerate().for_each(|(nth, worker)| {
                add(
                    self.update_ms(from_ms, nth).start,
                    Fault::Drain { worker, grace_ms },
                );
            }),
            Kind::Slow => numbers.for_each(|worker| {
                add(from_ms, Fault::SlowDown { worker, percent });
                add(
                    to_ms,
                    Fault::SlowDown {
                        worker,
                        percent: -percent,
                    },
                );
            }),
            Kind::Surge => {
                add(from_ms, Fault::Surge { percent });
                add(to_ms, Fault::Surge { percent: -percent });
            }
            Kind::Restart | Kind::Kill => {}
        }
        events
    }
}

/// Returns the kind of a fault, its key, and the value of that key.
fn kind_of(keys: &FaultKeys) -> Result<(Kind, &'static str, &Value), Invalid> {
    let kinds = [
        (Kind::Partition, "partition", &keys.partition),
        (Kind::Restart, "restart", &keys.restart),
        (Kind::Kill, "kill", &keys.kill),
        (Kind::Pause, "pause", &keys.pause),
        (Kind::Clock, "clock", &keys.clock),
        (Kind::Add, "add", &keys.add),
        (Kind::Drain, "drain", &keys.drain),
        (Kind::Slow, "slow", &keys.slow),
        (Kind::Update, "update", &keys.update),
        (Kind::Surge, "surge", &keys.surge),
    ];
    let mut named = kinds
        .into_iter()
        .filter_map(|(kind, key, value)| Some((kind, key, value.as_ref()?)));
    match (named.next(), named.next()) {
        (None, _) => Err(Invalid::new(
            "",
            format!(
                "a fault needs one of the keys {}",
                kinds.map(|(_, key, _)| key).join(", ")
            ),
        )),
        (Some((_, first, _)), Some((_, second, _))) => Err(Invalid::new(
            second,
            format!("this fault already has `{first}`; start another [[fault]]"),
        )),
        (Some(only), None) => Ok(only),
    }
}

/// Rejects the keys that a kind of fault would ignore.
fn check_options(keys: &FaultKeys, kind: &str) -> Result<(), Invalid> {
    let options: [(_, _, &[&str]); 5] = [
        ("by", keys.by.is_some(), &["clock"]),
        ("factor", keys.factor.is_some(), &["slow"]),
        ("grace", keys.grace.is_some(), &["drain", "update"]),
        ("startup", keys.startup.is_some(), &["update"]),
        ("batch", keys.batch.is_some(), &["update"]),
    ];
    if let Some((key, _, kinds)) = options
        .iter()
        .find(|(_, is_set, kinds)| *is_set && !kinds.contains(&kind))
    {
        return Err(Invalid::new(
            key,
            format!(
                "only `{}` has this key; remove it, or write `for`",
                kinds.join("` or `")
            ),
        ));
    }
    match keys.length {
        Some(_) if kind == "update" => Err(Invalid::new(
            "for",
            "`grace`, `startup` and `batch` set the length of an update; remove this key",
        )),
        Some(Time { us: 0 }) => Err(Invalid::new("for", "write at least \"1ms\"")),
        Some(_) | None => Ok(()),
    }
}

fn targets_of(kind: Kind, value: &Value, size: FleetSize<'_>) -> Result<Targets, String> {
    if kind == Kind::Surge {
        return Ok(Targets {
            role: Role::Worker,
            numbers: [].into(),
        });
    }
    let targets = Targets::parse(value, size)?;
    let problem = match (kind, targets.role) {
        (Kind::Partition | Kind::Pause | Kind::Clock, Role::Worker) => {
            "this fault is for gateways; for workers, write `kill`, `restart` or `slow`"
        }
        (Kind::Add | Kind::Drain | Kind::Slow | Kind::Update, Role::Gateway) => {
            "this fault is for workers; for gateways, write `kill`, `restart` or `pause`"
        }
        (Kind::Partition, _) if targets.numbers.len() == size.gateways => {
            "a partition separates these gateways from the others, so name only some of them"
        }
        _ => return Ok(targets),
    };
    Err(problem.to_owned())
}
