//! A parsed scenario file, from which runnable [`Scenario`]s are built.
//!
//! Parsing and building are separate steps, because the same file can run at different sizes. `--quick` scales the
//! fleet down, and a capacity search tries many fleet sizes and loads. A *pool* is all workers that serve one model.

use std::path::Path;

use covey_mesh::limits::GATEWAYS_MAX;

use covey_status::small_file::{self, SETTINGS_MIB_MAX};

use super::error::{FileError, KeyError, KeyResult, Under, in_range};
use super::expect::RunMode;
use super::keys::{Keys, NetworkKeys, SloKeys};
use super::origin::Origin;
use super::quantity::Time;
use super::schedule::Schedule;
use super::targets::FleetSize;
use super::workloads::{Context, parse_workloads, read_trace_option};
use super::{
    EngineProfile, Overrides, START_MS, Scenario, advanced, autoscaler, decode, groups, network,
    recorded_fleet, version,
};
use crate::scenario::{Checks, Method, Plan, SavePlan, Serving, WorkerGroup, Zone};
use crate::workload::trace::Trace;
use crate::workload::{Arrivals, Source, Traffic};

/// The fleet size that `--quick` scales down to.
const QUICK_WORKERS: usize = 24;
/// The default number of seeds for a small fleet. Larger fleets get one seed, because they vary less and run longer.
const SMALL_FLEET_SEEDS: u64 = 3;
const SMALL_FLEET_WORKERS_MAX: usize = 32;

/// A scenario file with the command-line overrides applied.
#[derive(Debug)]
pub struct Description {
    origin: Origin,
    keys: Keys,
    groups: Vec<WorkerGroup>,
    /// One profile per group.
    engines: Vec<EngineProfile>,
    block_tokens: u32,
    workloads: Vec<Traffic>,
    is_quick: bool,
    /// What a recorded fleet has supplied, and what it leaves open.
    fleet_notes: Vec<String>,
}

impl Description {
    /// Reads a scenario file. Paths in the file are relative to its directory.
    ///
    /// # Errors
    /// Fails if the file or its trace cannot be read, or a key is invalid.
    pub fn read(path: &Path, overrides: Overrides<'_>) -> Result<Self, FileError> {
        let text = small_file::read(path, SETTINGS_MIB_MAX)
            .map_err(|error| FileError::io(path, &error))?;
        Self::parse(&text, path, overrides)
    }

    /// Parses a scenario file's text. `path` is used for error messages and to resolve relative paths.
    ///
    /// # Errors
    /// Fails if a trace cannot be read, or a key is invalid.
    pub fn parse(text: &str, path: &Path, overrides: Overrides<'_>) -> Result<Self, FileError> {
        let (mut document, origin) = Origin::load(text, path, overrides.settings)?;
        let locate = |error| origin.locate(error);

        version::upgrade(&mut document).map_err(locate)?;
        decode::check_values(&document).map_err(locate)?;
        let mut keys: Keys = decode::deserialize(document.clone()).map_err(locate)?;
        check_protocol_test(&keys, overrides).map_err(locate)?;

        let trace = read_trace_option(keys.workload.as_ref(), overrides).map_err(locate)?;
        let mut fleet_notes = Vec::new();
        if let Some(fleet) = trace.as_ref().and_then(Trace::fleet) {
            fleet_notes = recorded_fleet::fill_in(&mut document, &keys, fleet);
            keys = decode::deserialize(document.clone()).map_err(locate)?;
        }

        let states_gateways = document.get("gateways").is_some();
        let states_methods = document.get("compare").is_some();
        if !states_gateways {
            keys.gateways = network::gateways_in_zones(&keys).unwrap_or(keys.gateways);
        }
        if !states_methods && keys.autoscaler.is_some() {
            keys.compare = vec![Method::Covey];
        }

        check_methods(&keys).map_err(locate)?;
        autoscaler::check(&keys).map_err(locate)?;
        check_zone_keys(&keys).map_err(locate)?;

        // The default load depends on the group sizes, and the engines in turn depend on the workloads' block size.
        let sizes = groups::group_sizes(&keys).map_err(locate)?;
        let folder = path.parent().unwrap_or(Path::new(""));
        let context = Context {
            groups: &sizes,
            zones: &keys.zone,
            folder,
            trace,
            progress: overrides.progress,
        };
        let workloads = parse_workloads(keys.workload.as_ref(), context).map_err(locate)?;
        if overrides.trace.is_some() && origin.is_overridden("workload.sessions") {
            check_rate_is_used(&workloads[0]).map_err(locate)?;
        }

        let block_tokens = groups::block_tokens(&keys, &workloads).map_err(locate)?;
        let (groups, engines) =
            groups::build_groups(&keys, &sizes, block_tokens, folder).map_err(locate)?;

        Ok(Self {
            origin,
            keys,
            groups,
            engines,
            block_tokens,
            workloads,
            is_quick: overrides.is_quick,
            fleet_notes,
        })
    }

    /// Removes the autoscaler, because a capacity search sets the fleet size itself.
    #[must_use]
    pub const fn without_autoscaler(mut self) -> Self {
        self.keys.autoscaler = None;
        self
    }

    /// Returns the file's original text.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.origin.text
    }

    /// Returns the worker groups. There is always at least one.
    #[must_use]
    pub fn groups(&self) -> &[WorkerGroup] {
        &self.groups
    }

    /// Builds the scenario that the file describes, scaled down if `--quick` is set.
    ///
    /// # Errors
    /// Fails if a key is invalid.
    pub fn scenario(&self) -> Result<Scenario, FileError> {
        let configured = self.total_workers();
        let target = if self.is_quick {
            quick_workers(&self.workloads, configured)
        } else {
            configured
        };
        let group_sizes: Vec<_> = self
            .groups
            .iter()
            .map(|group| (group.workers * target).div_ceil(configured))
            .collect();

        let mut workloads = self.workloads.clone();
        for workload in &mut workloads {
            self.scale_load_to_pool(workload, &group_sizes);
        }

        self.build(&group_sizes, workloads)
            .map_err(|error| self.origin.locate(error))
    }

    /// Scales a workload by the same factor as its pool. Because of rounding, a small pool shrinks less than the fleet
    /// as a whole.
    fn scale_load_to_pool(&self, workload: &mut Traffic, group_sizes: &[usize]) {
        let mut old_size = 0;
        let mut new_size = 0;
        for (group, size) in self.groups.iter().zip(group_sizes) {
            if group.model == workload.client.model {
                old_size += group.workers;
                new_size += size;
            }
        }

        if let Arrivals::Recorded { copies, .. } = &mut workload.arrivals {
            *copies = (*copies * new_size as u64 / old_size as u64).max(1);
        } else {
            workload.arrivals.scale(new_size as f64 / old_size as f64);
        }
    }

    /// Builds the scenario with different group sizes, and optionally with the load multiplied by `load_factor`. A
    /// capacity search has many runs, so the scenario has no invariant checks.
    pub(crate) fn resized(
        &self,
        group_sizes: &[usize],
        load_factor: Option<f64>,
    ) -> Result<Scenario, FileError> {
        let mut workloads = self.workloads.clone();
        if let Some(factor) = load_factor {
            for workload in &mut workloads {
                workload.arrivals.scale(factor);

                // Make the workload endless. Otherwise, a higher load would just finish sooner, and any fleet would
                // appear to sustain it.
                match &mut workload.arrivals {
                    Arrivals::Recorded { repeats, .. } => *repeats = true,
                    Arrivals::Clients { total, .. } => *total = None,
                    Arrivals::Rate { .. } => {}
                }
            }
        }

        let mut scenario = self
            .build(group_sizes, workloads)
            .map_err(|error| self.origin.locate(error))?;
        scenario.checks = Checks::Off;
        Ok(scenario)
    }

    fn total_workers(&self) -> usize {
        self.groups.iter().map(|group| group.workers).sum()
    }

    /// Schedules the faults, and assembles and validates the scenario for the given group sizes and workloads.
    fn build(&self, group_sizes: &[usize], workloads: Vec<Traffic>) -> KeyResult<Scenario> {
        let keys = &self.keys;
        let fleet = FleetSize {
            gateways: in_range("gateways", keys.gateways, 1, GATEWAYS_MAX)?,
            zones: &network::zones(keys, &self.groups)?,
            groups: &self.groups,
            group_sizes,
            scales_faults: self.is_quick,
            numbered_workers: &[],
        };
        let schedule = Schedule::new(keys, &workloads, fleet, self.is_quick)?;

        let workers = group_sizes.iter().sum();
        let quick_scale = if self.is_quick {
            workers as f64 / self.total_workers() as f64
        } else {
            1.0
        };
        let notes = self.notes(quick_scale);

        let mut plan = Plan {
            workers,
            capacity_tokens: self.groups[0].cache_tokens,
            faults_ms: schedule.measured_ms.end,
            events: schedule.timeline.events,
            ..gateway_plan(keys, fleet.zones)?
        };
        if !keys.protocol_test {
            plan.serving = Some(self.serving(fleet, workloads, schedule.runs_to_end));
        } else {
            // The gateways generate operations themselves. At this rate, a few hundred occur during each fault, and
            // checking a virtual minute takes about a second.
            plan.sessions = 200;
            plan.depth_max = 32;
            plan.ops_per_min = 1_200;
        }

        if let Some(keys) = &keys.autoscaler {
            autoscaler::add_to(&mut plan, keys, quick_scale).under("autoscaler")?;
        }

        keys.expect.check_zones(has_worker_zones(keys))?;
        let seeds = self.seed_count()?;
        let mut scenario = Scenario {
            plan: advanced::apply(plan, &keys.advanced)?,
            is_protocol_test: keys.protocol_test,
            checks: keys.expect.checks(keys.compare[0], run_mode(keys))?,
            methods: keys.compare.clone(),
            seeds,
            has_automatic_warmup: schedule.has_automatic_warmup,
            measured_ms: schedule.measured_ms,
            faults: schedule.timeline.windows,
            has_network_settings: keys.network != NetworkKeys::default(),
            slo: keys.slo.into(),
            has_slo: keys.slo != SloKeys::default(),
            expectations: keys.expect.parse(quick_scale, &self.workloads)?,
            engines: self.engines.clone(),
            notes,
        };
        if keys.protocol_test {
            let plan = &scenario.plan;
            let method = plan
                .serving
                .as_ref()
                .map_or(Method::Covey, |serving| serving.method);
            scenario.methods = vec![method];
            scenario.seeds = 1;

            // By default, the measurement leaves out the gateways' startup.
            let warmup_ms = keys
                .warmup
                .map_or(START_MS.min(plan.faults_ms / 2), Time::ms);
            scenario.measured_ms = warmup_ms.min(plan.faults_ms)..plan.faults_ms;
        }
        Ok(scenario)
    }

    /// Returns how many seeds each method runs with.
    fn seed_count(&self) -> KeyResult<u64> {
        let default = if self.total_workers() <= SMALL_FLEET_WORKERS_MAX {
            SMALL_FLEET_SEEDS
        } else {
            1
        };
        let seeds = in_range("seeds", self.keys.seeds.unwrap_or(default), 1, 1_000)?;
        Ok(if self.is_quick { 1 } else { seeds })
    }

    /// Returns the report's caveats about engines, traces and `--quick`.
    fn notes(&self, quick_scale: f64) -> Vec<String> {
        let mut notes = self.fleet_notes.clone();
        for note in self.engines.iter().flat_map(|engine| &engine.notes) {
            if !notes.contains(note) {
                notes.push(note.clone());
            }
        }

        for trace in self.workloads.iter().filter_map(Traffic::trace) {
            for warning in trace.warnings() {
                notes.push(format!("Trace warning: {warning}."));
            }
        }

        if quick_scale < 1.0 {
            notes.push(format!(
                "--quick scaled the load and the faults down from {} workers.",
                self.total_workers()
            ));
        }
        notes
    }

    /// Builds the part of the plan that describes clients, engines and routing. The plan uses the first method.
    fn serving(&self, fleet: FleetSize<'_>, workloads: Vec<Traffic>, runs_to_end: bool) -> Serving {
        // Only list explicit `[[group]]` tables. Without any, all workers use `engine`.
        let mut groups = self.groups[..self.keys.group.len()].to_vec();
        for (group, size) in groups.iter_mut().zip(fleet.group_sizes) {
            group.workers = *size;
        }

        Serving {
            workload: Source::Traffic(workloads),
            from_ms: START_MS,
            engine: self.groups[0].engine.clone(),
            block_tokens: Some(self.block_tokens),
            groups,
            runs_to_end,
            method: self.keys.compare[0],
            admission_control: self.keys.admission_control.is_on(),
            gateway_waiting_max: None,
            queue_timeout_ms: self.keys.limits.queue_timeout.map(Time::ms),
            assumed_cache_tokens: self.keys.assumed_cache_tokens.map(Into::into),
            tuning: self.keys.tuning,
            slo: Some(self.keys.slo.into()),
            worker_delay_ms: 0,
            has_local_clocks: false,
            autoscaler: None,
            zones: fleet.zones.to_vec(),
            ignores_zones: self.keys.ignore_zones,
            router_seed: 0,
        }
    }
}

/// Returns the fleet size for a `--quick` run.
fn quick_workers(workloads: &[Traffic], configured: usize) -> usize {
    let mut workers = configured.min(QUICK_WORKERS);
    for workload in workloads {
        // Slowing a trace down would distort its pauses, so its load can only shrink by dropping whole copies.
        if let Arrivals::Recorded { copies, .. } = workload.arrivals {
            let kept_copies = (copies as usize * workers / configured).max(1);
            workers = (configured * kept_copies).div_ceil(copies as usize);
        }
    }
    workers
}

/// Returns a plan with the file's seed, gateways and network, and defaults for everything else.
fn gateway_plan(keys: &Keys, zones: &[Zone]) -> KeyResult<Plan> {
    if let Some(interval) = keys.save_interval
        && !(100..=86_400_000).contains(&interval.ms())
    {
        let problem = "must be between \"100ms\" and \"24h\"";
        return Err(KeyError::new("save_interval", problem));
    }

    Ok(Plan {
        seed: keys.seed,
        nodes: keys.gateways,
        network: network::plan(&keys.network, zones).under("network")?,
        saves: keys.save_interval.map(|interval| SavePlan {
            interval_ms: interval.ms(),
            // Real gateways write their state file in sections, with this pause in between.
            section_ms: 5,
            lost_disks: 0,
            lost_replicas: 0,
        }),
        ..Plan::default()
    })
}

/// Validates the list of routing methods in `compare`.
fn check_methods(keys: &Keys) -> KeyResult<()> {
    if keys.compare.is_empty() {
        let problem = "list at least one method, such as \"covey\"";
        return Err(KeyError::new("compare", problem));
    }

    if keys.check && !keys.compare.iter().any(|method| method.has_mesh()) {
        let problem = "`check = true` needs a method with a mesh, such as \"covey\"";
        return Err(KeyError::new("compare", problem));
    }

    for (index, method) in keys.compare.iter().enumerate() {
        if keys.compare[..index].contains(method) {
            let problem = format!("`{method}` is listed twice");
            return Err(KeyError::new("compare", problem));
        }
    }
    Ok(())
}

/// Rejects clients in a protocol test, and generated operations in any other scenario.
fn check_protocol_test(keys: &Keys, overrides: Overrides<'_>) -> KeyResult<()> {
    if !keys.protocol_test {
        return advanced::reject_protocol_test_fields(&keys.advanced);
    }

    if keys.workload.is_some() || overrides.trace.is_some() || keys.seeds > Some(1) {
        let problem = "a protocol test is one run without clients; use `check = true` with a workload, a trace or `seeds`";
        return Err(KeyError::new("protocol_test", problem));
    }
    Ok(())
}

fn has_worker_zones(keys: &Keys) -> bool {
    keys.group.iter().any(|group| group.zone.is_some())
}

/// Rejects the keys that have no effect unless workers are in zones.
fn check_zone_keys(keys: &Keys) -> KeyResult<()> {
    if has_worker_zones(keys) {
        return Ok(());
    }

    let problem = "no worker is in a zone; set `zone` in the [[group]] tables, or remove this key";
    if keys.ignore_zones {
        return Err(KeyError::new("ignore_zones", problem));
    }
    match keys.zone.iter().position(|zone| zone.lists.is_some()) {
        Some(index) => Err(KeyError::new(&format!("zone[{index}].lists"), problem)),
        None => Ok(()),
    }
}

/// Rejects `--set workload.sessions` if the trace from `--trace` would ignore it.
fn check_rate_is_used(workload: &Traffic) -> KeyResult<()> {
    let problem = match workload.arrivals {
        Arrivals::Rate { .. } => return Ok(()),
        Arrivals::Recorded { .. } => {
            "--trace replays requests at their recorded times; set `workload.speed` or `workload.clients`"
        }
        Arrivals::Clients { .. } => {
            "--trace replaces `workload.kind` and its rate; remove `kind`, or set `workload.clients`"
        }
    };
    Err(KeyError::new("workload.sessions", problem))
}

const fn run_mode(keys: &Keys) -> RunMode {
    if keys.protocol_test {
        RunMode::ProtocolTest
    } else if keys.check {
        RunMode::Checked
    } else {
        RunMode::Unchecked
    }
}
