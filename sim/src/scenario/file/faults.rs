//! Turns a scenario file's `[[fault]]` tables into timed plan events.
//!
//! Each table has exactly one key that gives the fault's kind, and whose value selects the *targets*, as in `kill =
//! "w0..2"`. Faults without an explicit start time run one after another.

use std::collections::BTreeSet;
use std::ops::Range;

use serde_json::Value;

use super::START_MS;
use super::error::{KeyError, KeyResult, Under, in_range};
use super::keys::FaultKeys;
use super::network::PathKeys;
use super::outages::{Outage, Outages};
use super::quantity::{Time, text_of};
use super::targets::{FleetSize, Role, Targets};
use crate::scenario::{Cut, Event, Fault, Process, Span};

/// The default recovery time after a fault, before the next fault starts or the run ends.
pub const FAULT_RECOVERY_MS: u64 = 5_000;
/// The default fault duration.
const FAULT_MS: u64 = 15_000;
/// The default downtime per gateway in a rolling restart, and also the gap before the next gateway stops.
const RESTART_STEP_MS: u64 = 1_000;
/// The default duration of a load or capacity change. Queues and caches need this long to react.
const CHANGE_MS: u64 = 60_000;
/// How long a worker in a rolling update has to finish its requests after the grace period. This matches the default
/// termination grace period in Kubernetes.
const SHUTDOWN_MS: u64 = 30_000;
/// The default downtime per worker in a rolling update.
const STARTUP_MS: u64 = 30_000;
/// The default offset for a `clock` fault.
const CLOCK_ERROR_MS: i64 = 60_000;
/// One side of a [`Cut::Split`] is a 64-bit mask. This gateway and all later ones share its last bit.
const LAST_MASK_BIT: usize = 63;

/// A scheduled fault, as reports show it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultWindow {
    /// The fault's kind and targets, such as `kill w40..79`.
    pub name: String,
    /// When the fault is active, in milliseconds on the plan's timeline.
    pub during_ms: Range<u64>,
    /// The gateways or workers that the fault stops.
    pub stops: Vec<Process>,
    /// Whether the fault targets gateways or their links, as opposed to workers or the load.
    pub affects_mesh: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Partition,
    Cut,
    Degrade,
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

/// All faults in file order, and their events in chronological order.
#[derive(Debug, Default)]
pub(super) struct Timeline {
    pub(super) windows: Vec<FaultWindow>,
    pub(super) events: Vec<Event>,
}

impl Timeline {
    /// Validates and schedules the faults. Unless it has an explicit time, the first one starts at `first_start_ms`.
    pub(super) fn new(
        tables: &[FaultKeys],
        fleet: FleetSize<'_>,
        first_start_ms: u64,
    ) -> KeyResult<Self> {
        let fleet = FleetSize {
            numbered_workers: &numbered_workers(tables, fleet),
            ..fleet
        };

        let mut timeline = Self::default();
        let mut outages = Outages::default();
        let mut scheduled = Vec::new();
        for (index, keys) in tables.iter().enumerate() {
            let table = format!("fault[{index}]");
            let default_start_ms = timeline
                .end_ms()
                .map_or(first_start_ms, |end_ms| end_ms + FAULT_RECOVERY_MS);
            let fault = ScheduledFault::new(keys, fleet, default_start_ms).under(&table)?;

            // A capacity search may try a fleet so small that its faults have to share workers, which is not an error.
            if !fleet.is_resized() {
                fault.check_conflicts(&scheduled).under(&table)?;
            }

            timeline.events.extend(fault.events());
            let stops = fault.add_outages(&mut outages);
            timeline.windows.push(FaultWindow {
                name: fault.name.clone(),
                during_ms: fault.during_ms.clone(),
                stops,
                affects_mesh: fault.targets.role == Role::Gateway,
            });
            scheduled.push(fault);
        }

        timeline.events.extend(outages.into_events());
        timeline.events.sort_by_key(|event| event.at_ms);
        Ok(timeline)
    }

    /// Returns when the last fault ends, or `None` if there are no faults.
    pub(super) fn end_ms(&self) -> Option<u64> {
        self.windows.iter().map(|fault| fault.during_ms.end).max()
    }
}

/// A validated `[[fault]]` table with its defaults filled in.
struct ScheduledFault {
    name: String,
    kind: Kind,
    targets: Targets,
    /// The workers that a `kill` stops together with the gateways of their zones.
    zone_workers: Option<Targets>,
    /// The paths that a network fault affects.
    links: Vec<Cut>,
    path: PathKeys,
    during_ms: Range<u64>,
    clock_offset_ms: i64,
    /// How much a surge adds to the load, or a slowdown to the step time.
    increase_percent: i64,
    grace_ms: u64,
    startup_ms: u64,
    batch_size: usize,
}

impl ScheduledFault {
    /// Validates a table. The fault starts at `default_start_ms` unless the table sets `at`.
    fn new(keys: &FaultKeys, fleet: FleetSize<'_>, default_start_ms: u64) -> KeyResult<Self> {
        let (kind, key, value) = find_kind(keys)?;
        check_options(keys, key)?;
        let targets = parse_targets(kind, value, fleet).under(key)?;

        let peers = keys.to.as_ref().map(|to| parse_targets(kind, to, fleet));
        let peers = peers.transpose().under("to")?;
        let links = affected_links(kind, &targets, peers.as_ref(), fleet).under(key)?;
        let path = PathKeys {
            delay: keys.delay,
            jitter: keys.jitter,
            loss: keys.loss,
            bandwidth: keys.bandwidth,
        };
        if kind == Kind::Degrade {
            path.check()?;
        }

        let factor = if kind == Kind::Surge {
            let problem = "the factor must be a number without quotes, such as 2.5";
            let factor = value.as_f64().ok_or_else(|| KeyError::new(key, problem))?;
            in_range(key, factor, 0.0, 100.0)?
        } else {
            in_range("factor", keys.factor.unwrap_or(2.0), 1.0, 1_000.0)?
        };

        let mut name = if kind == Kind::Surge {
            format!("surge × {factor}")
        } else {
            format!("{key} {}", label(value, &targets, fleet))
        };
        if let Some((to, peers)) = keys.to.as_ref().zip(peers) {
            name = format!("{name} to {}", label(to, &peers, fleet));
        }

        let start_ms = keys.at.map_or(default_start_ms, |at| START_MS + at.ms());
        let mut fault = Self {
            name,
            kind,
            targets,
            zone_workers: (kind == Kind::Kill).then(|| Targets::zone_workers(value, fleet)),
            links,
            path,
            during_ms: start_ms..start_ms,
            clock_offset_ms: keys.by.map_or(CLOCK_ERROR_MS, |offset| offset.ms),
            increase_percent: (factor * 100.0).round() as i64 - 100,
            grace_ms: keys.grace.map_or(0, Time::ms),
            startup_ms: keys.startup.map_or(STARTUP_MS, Time::ms).max(1),
            batch_size: in_range("batch", keys.batch.unwrap_or(1), 1, 4_096)?,
        };
        fault.during_ms.end += keys.length.map_or(fault.default_duration_ms(), Time::ms);
        Ok(fault)
    }

    /// Rejects the fault if it would undo an earlier one, or the other way around.
    fn check_conflicts(&self, earlier: &[Self]) -> KeyResult<()> {
        for other in earlier {
            if self.is_undone_by(other) || other.is_undone_by(self) {
                return Err(KeyError::here(format!(
                    "this fault conflicts with `{}`: a worker cannot stop or be drained before its `add`, or during its `drain`; change the workers or `at`",
                    other.name
                )));
            }
        }
        Ok(())
    }

    /// Returns whether `other` could return a worker to service while this fault is meant to keep it out.
    fn is_undone_by(&self, other: &Self) -> bool {
        let out_of_service_ms = match (self.kind, other.kind) {
            (_, Kind::Slow | Kind::Add) => return false,
            (Kind::Add, _) => 0..self.during_ms.start,
            (Kind::Drain, _) => self.during_ms.clone(),
            _ => return false,
        };

        let shares_workers = other.all_targets().any(|targets| {
            targets.role == Role::Worker && !self.targets.numbers.is_disjoint(&targets.numbers)
        });
        let overlaps = other.during_ms.start < out_of_service_ms.end
            && out_of_service_ms.start < other.during_ms.end;
        shares_workers && overlaps
    }

    fn all_targets(&self) -> impl Iterator<Item = &Targets> {
        std::iter::once(&self.targets).chain(&self.zone_workers)
    }

    /// Returns how long the fault lasts if its table does not set `for`.
    fn default_duration_ms(&self) -> u64 {
        match self.kind {
            Kind::Restart if self.targets.role == Role::Gateway => {
                self.restart_steps() * RESTART_STEP_MS
            }
            Kind::Partition
            | Kind::Cut
            | Kind::Degrade
            | Kind::Restart
            | Kind::Kill
            | Kind::Pause
            | Kind::Clock => FAULT_MS,
            Kind::Add | Kind::Drain | Kind::Slow | Kind::Surge => self.grace_ms + CHANGE_MS,
            Kind::Update => {
                let last_target = self.targets.numbers.len() - 1;
                self.update_window_ms(last_target).end - self.during_ms.start
            }
        }
    }

    /// Returns the number of equal steps in a rolling restart, which alternates between downtimes and gaps.
    fn restart_steps(&self) -> u64 {
        2 * self.targets.numbers.len() as u64 - 1
    }

    /// Returns when the target at `position` is down during a rolling restart.
    fn restart_window_ms(&self, position: usize) -> Range<u64> {
        let Range { start, end } = self.during_ms;
        let step_start_ms =
            |step: usize| start + (end - start) * step as u64 / self.restart_steps();
        step_start_ms(2 * position)..step_start_ms(2 * position + 1)
    }

    /// Returns the time from when a rolling update drains the target at `position` until that worker is back up.
    const fn update_window_ms(&self, position: usize) -> Range<u64> {
        let duration_ms = self.grace_ms + SHUTDOWN_MS + self.startup_ms;
        let batch = (position / self.batch_size) as u64;

        // The gap between batches gives health checks time to find the new workers.
        let start_ms = self.during_ms.start + batch * (duration_ms + FAULT_RECOVERY_MS);
        start_ms..start_ms + duration_ms
    }

    /// Records when the fault keeps each target down. Returns the stopped processes, if the fault stops any.
    fn add_outages(&self, outages: &mut Outages) -> Vec<Process> {
        self.all_targets()
            .flat_map(|targets| self.add_outages_of(targets, outages))
            .collect()
    }

    fn add_outages_of(&self, targets: &Targets, outages: &mut Outages) -> Vec<Process> {
        for (position, number) in targets.numbers.iter().enumerate() {
            let during_ms = match self.kind {
                Kind::Restart => self.restart_window_ms(position),
                Kind::Kill => self.during_ms.clone(),
                Kind::Update => {
                    let ready_ms = self.update_window_ms(position).end;
                    ready_ms - self.startup_ms..ready_ms
                }
                Kind::Partition
                | Kind::Cut
                | Kind::Degrade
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
            outages.add(targets.role, *number, outage);
        }
        targets.processes()
    }

    /// Returns the events that start and end the fault. Process stops and restarts are left to [`Self::add_outages`],
    /// because they must be merged across faults.
    fn events(&self) -> Vec<Event> {
        let Range { start, end } = self.during_ms;
        let for_ms = end - start;
        let grace_ms = self.grace_ms;
        let percent = self.increase_percent;
        let targets = self.targets.numbers.iter().copied();

        let mut events = Vec::new();
        let mut schedule = |at_ms: u64, fault: Fault| events.push(Event { at_ms, fault });
        match self.kind {
            Kind::Partition | Kind::Cut => {
                for &cut in &self.links {
                    schedule(start, Fault::Cut { cut, for_ms });
                }
            }
            Kind::Degrade => {
                for &links in &self.links {
                    let change = self.path.apply_to(links);
                    schedule(start, Fault::Degrade { change, for_ms });
                }
            }
            Kind::Pause => {
                for node in targets {
                    schedule(start, Fault::Pause { node, for_ms });
                }
            }
            Kind::Clock => {
                let ms = self.clock_offset_ms;
                for node in targets {
                    schedule(start, Fault::Step { node, ms });
                    schedule(end, Fault::Step { node, ms: -ms });
                }
            }
            Kind::Add => {
                for worker in targets {
                    schedule(start, Fault::Add { worker });
                }
            }
            Kind::Drain => {
                for worker in targets {
                    schedule(start, Fault::Drain { worker, grace_ms });
                    schedule(end, Fault::Undrain { worker });
                }
            }
            Kind::Update => {
                for (position, worker) in targets.enumerate() {
                    let drain_ms = self.update_window_ms(position).start;
                    schedule(drain_ms, Fault::Drain { worker, grace_ms });
                }
            }
            Kind::Slow => {
                for worker in targets {
                    let slow_down = |percent| Fault::SlowDown { worker, percent };
                    schedule(start, slow_down(percent));
                    schedule(end, slow_down(-percent));
                }
            }
            Kind::Surge => {
                schedule(start, Fault::Surge { percent });
                schedule(end, Fault::Surge { percent: -percent });
            }
            Kind::Restart | Kind::Kill => {}
        }
        events
    }
}

/// Returns the workers that any fault selects by number, in ascending order. Invalid tables are skipped here, and
/// reported when they are scheduled.
fn numbered_workers(tables: &[FaultKeys], fleet: FleetSize<'_>) -> Vec<usize> {
    let mut workers = BTreeSet::new();
    for keys in tables {
        if let Ok((_, _, value)) = find_kind(keys) {
            workers.extend(Targets::numbered_workers(value, fleet));
        }
    }
    workers.into_iter().collect()
}

/// Finds the one key that gives a fault's kind. Returns the kind, the key and its value.
fn find_kind(keys: &FaultKeys) -> KeyResult<(Kind, &'static str, &Value)> {
    let kinds = [
        (Kind::Partition, "partition", &keys.partition),
        (Kind::Cut, "cut", &keys.cut),
        (Kind::Degrade, "degrade", &keys.degrade),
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
    let mut present = kinds
        .into_iter()
        .filter_map(|(kind, key, value)| Some((kind, key, value.as_ref()?)));

    let Some((kind, key, value)) = present.next() else {
        let valid = kinds.map(|(_, key, _)| key).join(", ");
        let problem = format!("a fault needs one of the keys {valid}");
        return Err(KeyError::here(problem));
    };
    if let Some((_, second_key, _)) = present.next() {
        let problem = format!("this fault already has `{key}`; start another [[fault]]");
        return Err(KeyError::new(second_key, problem));
    }
    Ok((kind, key, value))
}

/// Rejects options that do not apply to the fault's kind, and a zero duration.
fn check_options(keys: &FaultKeys, kind: &str) -> KeyResult<()> {
    let options: [(_, _, &[&str]); 10] = [
        ("to", keys.to.is_some(), &["partition", "cut", "degrade"]),
        ("delay", keys.delay.is_some(), &["degrade"]),
        ("jitter", keys.jitter.is_some(), &["degrade"]),
        ("loss", keys.loss.is_some(), &["degrade"]),
        ("bandwidth", keys.bandwidth.is_some(), &["degrade"]),
        ("by", keys.by.is_some(), &["clock"]),
        ("factor", keys.factor.is_some(), &["slow"]),
        ("grace", keys.grace.is_some(), &["drain", "update"]),
        ("startup", keys.startup.is_some(), &["update"]),
        ("batch", keys.batch.is_some(), &["update"]),
    ];
    for (option, is_set, valid_kinds) in options {
        if is_set && !valid_kinds.contains(&kind) {
            let kinds = valid_kinds.join("` or `");
            let problem = format!("only `{kinds}` accepts this key; remove it, or use `for`");
            return Err(KeyError::new(option, problem));
        }
    }

    match keys.length {
        Some(_) if kind == "update" => Err(KeyError::new(
            "for",
            "`grace`, `startup` and `batch` determine an update's duration; remove this key",
        )),
        Some(Time { us: 0 }) => Err(KeyError::new("for", "must be at least \"1ms\"")),
        Some(_) | None => Ok(()),
    }
}

/// Parses a fault's targets, and checks that they suit its kind. A surge has no targets.
fn parse_targets(kind: Kind, value: &Value, fleet: FleetSize<'_>) -> KeyResult<Targets> {
    if kind == Kind::Surge {
        return Ok(Targets::new(Role::Worker, []));
    }

    let targets = Targets::parse(value, fleet)?;
    let problem = match (kind, targets.role) {
        (Kind::Partition | Kind::Cut | Kind::Degrade | Kind::Pause | Kind::Clock, Role::Worker) => {
            "this fault is for gateways; for workers, use `kill`, `restart` or `slow`"
        }
        (Kind::Add | Kind::Drain | Kind::Slow | Kind::Update, Role::Gateway) => {
            "this fault is for workers; for gateways, use `kill`, `restart` or `pause`"
        }
        _ => return Ok(targets),
    };
    Err(KeyError::here(problem))
}

/// Returns how reports show targets: a zone or group by its name, and all others by their numbers.
fn label(value: &Value, targets: &Targets, fleet: FleetSize<'_>) -> String {
    let text = text_of(value);
    if fleet.names().any(|name| name == text) {
        text
    } else {
        targets.to_string()
    }
}

/// Returns the paths that a network fault affects, or none for other faults. `peers` is the value of `to`.
fn affected_links(
    kind: Kind,
    targets: &Targets,
    peers: Option<&Targets>,
    fleet: FleetSize<'_>,
) -> KeyResult<Vec<Cut>> {
    if !matches!(kind, Kind::Partition | Kind::Cut | Kind::Degrade) {
        return Ok(Vec::new());
    }

    let far_side = match peers {
        Some(peers) => peers.spans(),
        None if kind == Kind::Degrade => vec![Span::new(0, fleet.gateways - 1)],
        None => targets.other_gateways(fleet).spans(),
    };
    if far_side.is_empty() {
        return Err(KeyError::here(
            "a partition separates these gateways from the others, so list only some of them",
        ));
    }
    if targets.numbers.len() == 1 && peers == Some(targets) {
        let problem = "a gateway has no link to itself; name another one in `to`";
        return Err(KeyError::here(problem));
    }

    // Timelines show a split as one fault, however its gateways are numbered.
    if kind == Kind::Partition && peers.is_none() && targets.numbers.last() < Some(&LAST_MASK_BIT) {
        return Ok(vec![Cut::around(targets.numbers.iter().copied())]);
    }

    let mut links = Vec::new();
    for one in targets.spans() {
        for &other in &far_side {
            links.push(if kind == Kind::Cut {
                Cut::Directed {
                    from: one,
                    to: other,
                }
            } else {
                Cut::Between { one, other }
            });
        }
    }
    Ok(links)
}
