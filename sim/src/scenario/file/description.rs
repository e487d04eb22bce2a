//! [`Description`]: a valid scenario file. It gives a [`Scenario`] for its own fleet and load, or for others.

use std::path::{Path, PathBuf};

use serde_json::Value;

use super::error::{FileError, Invalid, within};
use super::expect::Metric;
use super::keys::Keys;
use super::schedule::Schedule;
use super::targets::FleetSize;
use super::workloads::{Context, workloads};
use super::{Overrides, START_MS, Scenario, Setting, advanced, decode, groups};
use crate::scenario::{NetworkPlan, Plan, SavePlan, Serving, WorkerGroup};
use crate::workload::{Arrivals, Source, Traffic};

/// Most workers of a quick run.
const QUICK_WORKERS: usize = 24;
/// Default number of seeds, and the largest fleet that gets them. Larger ones vary less, and take longer.
const SEEDS: u64 = 3;
const SEEDS_WORKERS_MAX: usize = 32;

/// The fleet, the workloads and the other keys of a file, with the changes of the command line.
#[derive(Debug)]
pub struct Description {
    origin: Origin,
    keys: Keys,
    groups: Vec<WorkerGroup>,
    traffic: Vec<Traffic>,
    is_quick: bool,
}

/// Where the keys come from.
#[derive(Debug)]
struct Origin {
    path: PathBuf,
    text: String,
    /// Each setting of the command line, after the path of its key.
    settings: Vec<(String, Setting)>,
}

impl Origin {
    fn locate(&self, invalid: Invalid) -> FileError {
        let is_within = |inner: &str, outer: &str| {
            inner
                .strip_prefix(outer)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
        };
        match self
            .settings
            .iter()
            .rfind(|(key, _)| is_within(key, &invalid.key) || is_within(&invalid.key, key))
        {
            Some((_, setting)) => FileError(format!("--set {setting}: {}", invalid.problem)),
            None => invalid.in_file(&self.path, &self.text),
        }
    }
}

impl Description {
    /// Reads a file. Paths in it are relative to its folder.
    ///
    /// # Errors
    /// If the file or its trace cannot be read, or a key is invalid.
    pub fn read(path: &Path, overrides: Overrides<'_>) -> Result<Self, FileError> {
        let text = std::fs::read_to_string(path).map_err(|error| FileError::io(path, &error))?;
        Self::parse(&text, path, overrides)
    }

    /// Parses the text of the file at `path`.
    ///
    /// # Errors
    /// If its trace cannot be read, or a key is invalid.
    pub fn parse(text: &str, path: &Path, overrides: Overrides<'_>) -> Result<Self, FileError> {
        let mut value: Value =
            toml::from_str(text).map_err(|error| FileError::syntax(path, text, &error))?;
        let mut origin = Origin {
            path: path.to_owned(),
            text: text.to_owned(),
            settings: Vec::new(),
        };
        for setting in overrides.settings {
            let key = setting
                .apply(&mut value)
                .map_err(|why| FileError(format!("--set {setting}: {why}")))?;
            origin.settings.push((key, setting.clone()));
        }
        let locate = |invalid| origin.locate(invalid);
        decode::check_values(&value).map_err(locate)?;
        let keys: Keys = decode::deserialize(value).map_err(locate)?;
        check_methods(&keys).map_err(locate)?;
        if overrides.trace.is_some()
            && origin
                .settings
                .iter()
                .any(|(key, _)| key == "workload.sessions")
        {
            return Err(locate(Invalid::new(
                "workload.sessions",
                "--trace keeps its recorded times; set `workload.speed` or `workload.clients`",
            )));
        }
        let context = Context {
            groups: &groups::sizes(&keys).map_err(locate)?,
            folder: path.parent().unwrap_or(Path::new("")),
            trace: overrides.trace,
        };
        let traffic = workloads(keys.workload.as_ref(), context).map_err(locate)?;
        let groups = groups::groups(&keys, Traffic::block_tokens(&traffic)).map_err(locate)?;
        Ok(Self {
            origin,
            keys,
            groups,
            traffic,
            is_quick: overrides.is_quick,
        })
    }

    /// Returns the text of the file.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.origin.text
    }

    /// Returns the groups of workers, at least one.
    #[must_use]
    pub fn groups(&self) -> &[WorkerGroup] {
        &self.groups
    }

    /// Returns the scenario that the file describes.
    ///
    /// # Errors
    /// If a key is invalid.
    pub fn scenario(&self) -> Result<Scenario, FileError> {
        let (all, mut traffic) = (self.workers(), self.traffic.clone());
        let fewer = if self.is_quick {
            quick_workers(&traffic, all)
        } else {
            all
        };
        let workers: Vec<_> = self
            .groups
            .iter()
            .map(|it| (it.workers * fewer).div_ceil(all))
            .collect();
        for it in &mut traffic {
            // A small pool shrinks less than the fleet, and so must its load.
            let pool = self
                .groups
                .iter()
                .zip(&workers)
                .filter(|(group, _)| group.model == it.client.model);
            let (from, to) = pool.fold((0, 0), |(from, to), (group, workers)| {
                (from + group.workers, to + workers)
            });
            match &mut it.arrivals {
                Arrivals::Recorded { copies, .. } => {
                    *copies = (*copies * to as u64 / from as u64).max(1)
                }
                Arrivals::Rate { .. } | Arrivals::Clients { .. } => {
                    it.arrivals.scale(to as f64 / from as f64)
                }
            }
        }
        self.build(&workers, traffic)
            .map_err(|invalid| self.origin.locate(invalid))
    }

    /// Returns the scenario with other numbers of workers in the groups, or with a multiple of the load.
    pub(crate) fn resized(
        &self,
        workers: &[usize],
        load: Option<f64>,
    ) -> Result<Scenario, FileError> {
        let mut traffic = self.traffic.clone();
        for (it, load) in traffic.iter_mut().filter_map(|it| Some((it, load?))) {
            it.arrivals.scale(load);
            // A higher load would use up the sessions sooner, so that any fleet could sustain it.
            match &mut it.arrivals {
                Arrivals::Recorded { repeats, .. } => *repeats = true,
                Arrivals::Clients { total, .. } => *total = None,
                Arrivals::Rate { .. } => {}
            }
        }
        self.build(workers, traffic)
            .map_err(|invalid| self.origin.locate(invalid))
    }

    fn workers(&self) -> usize {
        self.groups.iter().map(|group| group.workers).sum()
    }

    fn build(&self, workers: &[usize], traffic: Vec<Traffic>) -> Result<Scenario, Invalid> {
        let (keys, total) = (&self.keys, workers.iter().sum());
        let size = FleetSize {
            gateways: within(
                "gateways",
                keys.gateways,
                1,
                covey_mesh::limits::GATEWAYS_MAX,
            )?,
            groups: &self.groups,
            workers,
            keeps_shares: self.is_quick,
            numbered: &[],
        };
        let schedule = Schedule::new(keys, &traffic, size, self.is_quick)?;
        let mut notes = groups::preset_notes(keys);
        let warnings = traffic
            .iter()
            .filter_map(Traffic::trace)
            .flat_map(|trace| trace.warnings());
        notes.extend(warnings.map(|warning| format!("About the trace: {warning}.")));
        let scale = if self.is_quick {
            total as f64 / self.workers() as f64
        } else {
            1.0
        };
        notes.extend((scale < 1.0).then(|| {
            format!(
                "--quick has scaled the load and the faults down from {} workers.",
                self.workers()
            )
        }));
        let mut plan = Plan {
            workers: total,
            capacity_tokens: self.groups[0].cache_tokens,
            faults_ms: schedule.measured_ms.end,
            events: schedule.timeline.events,
            ..gateways(keys)?
        };
        // Without clients, the gateways of a checked plan write generated ops.
        if !keys.check || keys.workload.is_some() || traffic[0].trace().is_some() {
            plan.serving = Some(self.serving(workers, traffic, schedule.runs_to_end));
        } else {
            // Each fault meets some hundred ops, and a checked minute takes about a second.
            (plan.sessions, plan.depth_max, plan.ops_per_min) = (200, 32, 1_200);
        }
        let seeds = keys
            .seeds
            .unwrap_or(if self.workers() <= SEEDS_WORKERS_MAX {
                SEEDS
            } else {
                1
            });
        let seeds = within("seeds", seeds, 1, 1_000)?;
        let scenario = Scenario {
            plan: advanced::apply(plan, &keys.advanced)?,
            is_checked: keys.check,
            checks: keys.expect.checks(keys.check)?,
            methods: keys.compare.clone(),
            seeds: if self.is_quick { 1 } else { seeds },
            settles: schedule.settles,
            measured_ms: schedule.measured_ms,
            faults: schedule.timeline.windows,
            limits: keys.goodput,
            expectations: keys.expect.parse(scale)?,
            notes,
        };
        check_expectations(&scenario)?;
        Ok(scenario)
    }

    fn serving(&self, workers: &[usize], traffic: Vec<Traffic>, runs_to_end: bool) -> Serving {
        let stated = self.groups.iter().zip(workers).take(self.keys.group.len());
        Serving {
            workload: Source::Traffic(traffic),
            from_ms: START_MS,
            engine: self.groups[0].engine.clone(),
            groups: stated
                .map(|(group, &workers)| WorkerGroup {
                    workers,
                    ..group.clone()
                })
                .collect(),
            runs_to_end,
            method: self.keys.compare[0],
            gateway_waiting_max: None,
            assumed_cache_tokens: self.keys.assumed_cache_tokens.map(Into::into),
            tuning: self.keys.tuning,
            slo: Some(self.keys.goodput.into()),
        }
    }
}

/// Returns the number of workers of a quick run.
fn quick_workers(traffic: &[Traffic], workers: usize) -> usize {
    let mut fewer = workers.min(QUICK_WORKERS);
    for it in traffic {
        // A slower trace would have other pauses, so only whole copies are left out.
        if let Arrivals::Recorded { copies, .. } = it.arrivals {
            let kept = (copies as usize * fewer / workers).max(1);
            fewer = (workers * kept).div_ceil(copies as usize);
        }
    }
    fewer
}

/// Returns a plan with the gateways of a file and their network.
fn gateways(keys: &Keys) -> Result<Plan, Invalid> {
    let delay = keys.network.delay;
    if delay.ms() > 60_000 {
        return Err(Invalid::new("network.delay", "write at most \"60s\""));
    }
    if keys
        .save_interval
        .is_some_and(|it| !(100..=86_400_000).contains(&it.ms()))
    {
        return Err(Invalid::new(
            "save_interval",
            "it must be between 100ms and 24h",
        ));
    }
    Ok(Plan {
        seed: keys.seed,
        nodes: keys.gateways,
        network: NetworkPlan {
            delay_ms: delay.us / 1_000,
            delay_rest_us: Some((delay.us % 1_000) as u16).filter(|us| *us > 0),
            ..NetworkPlan::default()
        },
        saves: keys.save_interval.map(|interval| SavePlan {
            interval_ms: interval.ms(),
            // Real gateways pause for this time between two sections.
            section_ms: 5,
            lost_disks: 0,
        }),
        ..Plan::default()
    })
}

fn check_methods(keys: &Keys) -> Result<(), Invalid> {
    if keys.compare.is_empty() {
        return Err(Invalid::new(
            "compare",
            "name at least one method, such as \"mesh\"",
        ));
    }
    // Gateways without a mesh never converge, which the checks would report as a violation.
    if keys.check && !keys.compare[0].has_mesh() {
        let first = keys.compare[0];
        let problem = format!("`check = true` runs the first method, and `{first}` has no mesh");
        return Err(Invalid::new("compare", problem));
    }
    let mut methods = keys.compare.iter().enumerate();
    match methods.find(|(nth, method)| keys.compare[..*nth].contains(method)) {
        Some((_, method)) => Err(Invalid::new(
            "compare",
            format!("`{method}` is in the list twice"),
        )),
        None => Ok(()),
    }
}

fn check_expectations(scenario: &Scenario) -> Result<(), Invalid> {
    let (first, expectations) = (scenario.methods[0], &scenario.expectations);
    let expects_convergence = expectations.iter().any(|it| it.metric == Metric::Converge);
    if expects_convergence && !first.has_mesh() {
        let problem = format!("expectations apply to the first method, and `{first}` has no mesh");
        return Err(Invalid::new("expect.converge", problem));
    }
    Ok(())
}
