//! Runs a scenario with one routing method and seed, and reports results for the periods with and without faults.
//!
//! A run consists of a warm-up and a *measurement window*. A request belongs to the period in which it arrives. A
//! failed request belongs to the period in which it fails instead, because a fault also breaks requests that arrived
//! earlier.
//!
//! A restart lasts longer than scheduled if its gateways need more time to drain their requests.
//!
//! A fault's *impact window* is the fault itself plus up to [`FAULT_RECOVERY_MS`] of recovery. Failures in that window
//! count against the fault. The time outside all impact windows is *fault-free*, and the fault-free time at the end of
//! the run is the *tail*.
//!
//! The *goodput ratio* is the fraction of requests that meet the SLO.

use std::ops::Range;
use std::slice;

use covey_mesh::node::Node;

use super::history::{History, is_open_loop};
use super::mesh_observer::MeshObserver;
use super::results::{
    FaultResults, GatewayCost, GroupResults, Period, Results, Sample, Unsettled, WorkloadResults,
    cache_hit_rate,
};
use super::simulation::{Simulation, TICK_US, next_tick_us};
use super::{CheckResults, ScalingResults};
use crate::check::invariants::Violation;
use crate::check::trace::Collector;
use crate::scenario::Plan;
use crate::scenario::file::{FAULT_RECOVERY_MS, FaultWindow, START_MS, Scenario, to_file_seconds};
use crate::workload::{Arrivals, Traffic};
use crate::world::{Checks, Process, Propagation, RunOptions, Served, World};

/// How long the mesh may take to converge after the measurement window, in seconds.
pub const SETTLING_S_MAX: u64 = 120;
/// Charts divide the measurement window into time buckets with about this many requests each.
const REQUESTS_PER_BUCKET: usize = 200;
const BUCKETS_MIN: usize = 10;
const BUCKETS_MAX: usize = 120;
/// The shortest tail that shows whether the fleet has recovered.
const TAIL_US_MIN: u64 = 20_000_000;
/// How long requests keep arriving after a steady-state measurement. Without them, the last measured requests would
/// have the engines to themselves.
const COOLDOWN_MS: u64 = 60_000;
/// The goodput ratio at which a fleet counts as keeping up with a constant load.
const KEEPING_UP_GOODPUT: f64 = 0.995;
/// Resident memory of a busy gateway with an empty replica.
///
/// This constant and [`BYTES_PER_LOG_BYTE`] are fitted to two real gateways. With 70,000 to 200,000 blocks and 0.7 to
/// 2.5 MB of retained operations, they used 40 to 53 MiB, and the estimate was accurate to 2 MiB.
const BASE_BYTES: u64 = 35 << 20;
/// Replica and index memory per cached block (see the `fleet_rss*` rows of `make bench`).
const BYTES_PER_BLOCK: u64 = 12;
/// Memory per encoded byte in the operation logs.
const BYTES_PER_LOG_BYTE: u64 = 6;

/// A run stopped early because it violated an invariant. This is a bug in Covey or in the simulator.
#[derive(Debug, thiserror::Error)]
#[error("{} is violated: {}", .0.invariant, .0.message)]
pub struct InvariantError(Violation);

/// A simulation that has finished its warm-up.
pub(super) struct Run<'a> {
    scenario: &'a Scenario,
    simulation: Simulation,
    history: History,
    /// `None` if the method has no mesh.
    mesh: Option<MeshObserver>,
    peak_memory_bytes: u64,
    /// How much the automatic warm-up delayed the scenario's schedule. The times below include this shift.
    shift_ms: u64,
    measured_us: Range<u64>,
    faults: Vec<FaultWindow>,
    /// For each workload, what had not yet settled when the warm-up ended.
    unsettled: Vec<Option<Unsettled>>,
}

impl<'a> Run<'a> {
    /// Simulates the warm-up, calling `on_tick` every 10 virtual milliseconds.
    ///
    /// During an automatic warm-up, `should_abort` periodically receives the workloads that have no hope
    /// of meeting the SLO. Returns `None` if the callback aborts the run.
    pub(super) fn warm_up(
        scenario: &'a Scenario,
        plan: Plan,
        options: RunOptions,
        on_tick: &mut dyn FnMut(&World),
        should_abort: &dyn Fn(&[&Traffic]) -> bool,
    ) -> Option<Self> {
        let is_automatic = scenario.has_automatic_warmup;
        let mut history = History::new(&plan);
        let has_mesh = uses_mesh(&plan);
        let mut simulation = Simulation::new(plan, options, is_automatic);

        let mut shift_ms = 0;
        while simulation.tick() {
            let world = &simulation.world;
            on_tick(world);

            let took_sample = history.observe(world);
            if took_sample && is_automatic && history.is_test_due(world.served()) {
                if should_abort(&history.slo_unreachable(world.served(), &scenario.slo)) {
                    return None;
                }
                if history.is_warm(world.served()) {
                    shift_ms = simulation.end_warmup(COOLDOWN_MS);
                    break;
                }
            }
            if !is_automatic && world.now_us() >= scenario.measured_ms.start * 1_000 {
                break;
            }
        }

        let shifted = |window_ms: &Range<u64>| window_ms.start + shift_ms..window_ms.end + shift_ms;
        let mut faults = scenario.faults.clone();
        for fault in &mut faults {
            fault.during_ms = shifted(&fault.during_ms);
        }

        let measured_us = to_us(&shifted(&scenario.measured_ms));
        let mut unsettled = history.unsettled(simulation.world.served());
        if !is_automatic && scenario.measured_ms.start == START_MS {
            // Without a warm-up, nothing was meant to settle.
            unsettled.fill(None);
        }

        let faults_us: Vec<_> = faults.iter().map(|fault| to_us(&fault.during_ms)).collect();
        Some(Self {
            scenario,
            shift_ms,
            mesh: has_mesh.then(|| MeshObserver::new(measured_us.start, &faults_us)),
            peak_memory_bytes: BASE_BYTES,
            measured_us,
            faults,
            unsettled,
            history,
            simulation,
        })
    }

    /// Simulates the rest of the run and returns its results, including those of the mesh and the invariant checks.
    pub(super) fn finish(
        mut self,
        on_tick: &mut dyn FnMut(&World),
    ) -> Result<Results, InvariantError> {
        self.serve_requests(on_tick);
        self.require_no_violation()?;
        let mut results = self.results();

        self.await_convergence(on_tick);
        self.require_no_violation()?;
        if let Some(observer) = &self.mesh {
            for (fault, convergence) in results.faults.iter_mut().zip(&observer.faults) {
                fault.converge_s = convergence.time_s.ok();
                fault.bandwidth_bound_s = convergence.bandwidth_bound_us as f64 / 1e6;
            }
            results.mesh = observer.results(&self.simulation.world);

            let mesh = results.mesh.as_ref();
            results.gateway = Some(GatewayCost {
                sent_bytes_per_s: mesh.map_or(0.0, |mesh| mesh.whole.bytes_per_s),
                memory_estimate_bytes: self.peak_memory_bytes as f64,
            });
        }

        results.checks = self.simulation.finish_checks();
        Ok(results)
    }

    const fn world(&self) -> &World {
        &self.simulation.world
    }

    /// Simulates the measurement window, and continues until its requests have ended.
    fn serve_requests(&mut self, on_tick: &mut dyn FnMut(&World)) {
        let serving = self.world().plan().serving.as_ref();
        let runs_to_end = serving.is_some_and(|serving| serving.runs_to_end);

        let mut previous_us = self.world().now_us();
        while self.simulation.tick() {
            let now_us = self.world().now_us();
            on_tick(self.world());

            // A finite workload is measured until its last session ends.
            if runs_to_end {
                self.measured_us.end = self.measured_us.end.max(now_us + TICK_US);
            }
            self.extend_late_restarts(previous_us);
            previous_us = now_us;

            let world = &mut self.simulation.world;
            if let Some(observer) = &mut self.mesh {
                observe_mesh(observer, world, self.measured_us.end);
            }

            let took_sample = self.history.observe(world);
            if took_sample {
                for (_, node, _) in world.running() {
                    self.peak_memory_bytes = self.peak_memory_bytes.max(memory_bytes(node));
                }
                if self.scenario.has_automatic_warmup && self.has_all_results() {
                    break;
                }
            }
        }
    }

    /// Extends the faults that were due to end since `previous_us`, but whose gateways are still shutting down. No fault
    /// extends beyond the measurement window.
    fn extend_late_restarts(&mut self, previous_us: u64) {
        let world = &self.simulation.world;
        let is_shutting_down = |process: &Process| matches!(*process, Process::Gateway(gateway) if world.mesh.hosts[gateway].is_shutting_down());
        let end_ms = (world.now_us() / 1_000 + 1).min(self.measured_us.end / 1_000);

        for (index, fault) in self.faults.iter_mut().enumerate() {
            let is_due =
                (previous_us + 1..=world.now_us()).contains(&(fault.during_ms.end * 1_000));
            if is_due && fault.stops.iter().any(is_shutting_down) {
                fault.during_ms.end = end_ms;
                if let Some(observer) = &mut self.mesh {
                    observer.extend_fault(index, end_ms * 1_000);
                }
            }
        }
    }

    /// Continues until the mesh has converged, or until [`SETTLING_S_MAX`] after the measurement window.
    fn await_convergence(&mut self, on_tick: &mut dyn FnMut(&World)) {
        let Some(observer) = &mut self.mesh else {
            return;
        };
        let simulation = &mut self.simulation;
        let deadline_us = self.measured_us.end + SETTLING_S_MAX * 1_000_000;

        simulation.world.timeline.keep_running();
        while !observer.is_finished()
            && simulation.world.now_us() < deadline_us
            && simulation.tick()
        {
            on_tick(&simulation.world);
            observe_mesh(observer, &mut simulation.world, self.measured_us.end);
        }
    }

    /// Fails if a violation has stopped the run. A few cheap checks are active even without `check = true`.
    fn require_no_violation(&self) -> Result<(), InvariantError> {
        match self.world().timeline.violations.first() {
            None => Ok(()),
            Some(violation) => Err(InvariantError(violation.clone())),
        }
    }

    /// Returns whether the measurement window is over and all its requests have ended.
    fn has_all_results(&self) -> bool {
        if self.world().now_us() < self.measured_us.end {
            return false;
        }

        let newest_first = self.world().served().iter().rev();
        newest_first
            .filter(|request| request.arrived_us < self.measured_us.end)
            .all(|request| request.completed_us.is_some() || request.has_failed())
    }

    /// Returns the fault-free window at the end of the run, unless it is too short to be meaningful.
    fn tail_us(&self) -> Option<Range<u64>> {
        let last = self.fault_free_us().pop()?;
        let reaches_end = last.end == u64::MAX;
        (reaches_end && last.start + TAIL_US_MIN <= self.measured_us.end).then_some(last)
    }

    /// Aggregates the results by period, workload and worker group. [`Self::finish`] adds the mesh's results.
    fn results(&self) -> Results {
        let plan = self.world().plan();
        let whole = self.whole_period(None);

        let starts_us = self
            .faults
            .iter()
            .map(|fault| fault.during_ms.start * 1_000);
        let before_faults_us = self.measured_us.start..starts_us.min().unwrap_or(u64::MAX);
        let after_faults_us = self.tail_us().filter(|_| !self.faults.is_empty());
        let is_warmup = |request: &Served| request.arrived_us < self.measured_us.start;

        let mut groups = Vec::new();
        for (index, group) in plan.groups().into_iter().enumerate() {
            let utilization = self
                .history
                .utilization(slice::from_ref(&self.measured_us), Some(index));
            groups.push(GroupResults {
                name: group.name,
                workers: group.workers,
                utilization,
                engines: self.history.engine_metrics(&self.measured_us, index),
            });
        }

        Results {
            whole,
            fault_free: self.period(&self.fault_free_us(), None),
            before_faults: self.period(&[before_faults_us], None),
            after_faults: after_faults_us.map(|window_us| self.period(&[window_us], None)),
            faults: (0..self.faults.len())
                .map(|index| self.fault_results(index))
                .collect(),
            workloads: plan
                .traffic()
                .iter()
                .enumerate()
                .map(|(index, traffic)| self.workload_results(index, traffic))
                .collect(),
            groups,
            warmup_s: to_file_seconds(self.measured_us.start / 1_000),
            warmup_requests: self.world().served().partition_point(is_warmup) as f64,
            measured_s: (self.measured_us.end - self.measured_us.start) as f64 / 1e6,
            over_time: self.time_series(whole.requests as usize),
            autoscaling: self.scaling_results(),
            ..Results::default()
        }
    }

    fn scaling_results(&self) -> Option<ScalingResults> {
        let samples = &self.world().autoscaler.as_ref()?.samples;
        let to_seconds = |at_us: u64| (at_us - self.world().timeline_start_us()) / 1_000_000;
        let measured_s = to_seconds(self.measured_us.start)..to_seconds(self.measured_us.end);

        let gpus = self.scenario.engines[0].gpus.as_ref();
        let gpus_per_worker = gpus.map_or(1, |gpus| gpus.per_worker);
        Some(ScalingResults::new(samples, &measured_s, gpus_per_worker))
    }

    /// Aggregates one workload's results, including its worst goodput ratio in any period.
    fn workload_results(&self, workload: usize, traffic: &Traffic) -> WorkloadResults {
        let whole = self.whole_period(Some(workload));
        let fault_free = self.period(&self.fault_free_us(), Some(workload));

        // The SLO counts every failure in a fault's impact window, even if an overlapping fault caused it.
        let mut periods = Vec::new();
        for (fault, impact_us) in self.faults.iter().zip(impact_windows_us(&self.faults)) {
            let counts_failure = |_: &Served, at_us| impact_us.contains(&at_us);
            periods.push(self.period_with_failures(
                &[to_us(&fault.during_ms)],
                Some(workload),
                &counts_failure,
            ));
        }
        periods.extend([fault_free, whole]);
        if let Some(tail_us) = self.tail_us() {
            periods.push(self.period(&[tail_us], Some(workload)));
        }

        let is_overloaded = self.unsettled[workload] == Some(Unsettled::Overload);
        let can_queue_grow =
            is_open_loop(traffic) && (is_overloaded || !self.keeps_up(traffic, &whole));
        let queue_growth_per_s = if can_queue_grow {
            self.queue_growth_per_s(workload, &fault_free)
        } else {
            None
        };

        WorkloadResults {
            name: traffic.name.clone(),
            model: traffic.client.model.clone(),
            unsettled: self.unsettled[workload],
            queue_growth_per_s,
            goodput_ratio_min: periods
                .iter()
                .filter_map(|period| period.goodput_ratio)
                .min_by(f64::total_cmp),
            whole,
        }
    }

    /// Returns whether a workload's goodput ratio is high enough to rule out a growing queue.
    fn keeps_up(&self, traffic: &Traffic, whole: &Period) -> bool {
        let is_replay = matches!(traffic.arrivals, Arrivals::Recorded { .. });
        let workloads = self.world().plan().traffic();
        let load_varies = is_replay || workloads.iter().any(|workload| !workload.load.is_empty());

        // A rising load naturally puts more requests in flight. That only indicates a queue if the SLO is missed.
        let required = if load_varies {
            self.scenario.slo.target
        } else {
            KEEPING_UP_GOODPUT
        };
        whole.goodput_ratio >= Some(required)
    }

    /// Returns how fast a workload's queue was still growing at the end, or `None` if it was not growing.
    fn queue_growth_per_s(&self, workload: usize, fault_free: &Period) -> Option<f64> {
        let to_seconds = |at_us: u64| (at_us / 1_000_000) as usize;

        let from_s = if self.unsettled[workload] == Some(Unsettled::Overload) {
            // Include the second half of the warm-up, where the overload was detected.
            to_seconds(self.measured_us.start) / 2
        } else if let Some(tail_us) = self.tail_us() {
            to_seconds(tail_us.start)
        } else if fault_free.goodput_ratio < Some(self.scenario.slo.target) {
            to_seconds(self.measured_us.start)
        } else {
            // The fleet met the SLO without faults, so any growth is due to a fault rather than overload.
            return None;
        };

        // Stop at the scheduled end, because a trace's queue drains after its last arrival.
        let to_s = to_seconds((self.scenario.measured_ms.end + self.shift_ms) * 1_000);
        self.history
            .in_flight_trend_per_s(workload, from_s..to_s, self.world().served())
            .filter(|growth| *growth > 0.0)
    }

    /// Divides the measurement window into equal buckets. Returns each bucket's midpoint, in seconds on the scenario
    /// file's timeline, and its results.
    fn time_series(&self, requests: usize) -> Vec<(f64, Period)> {
        let Range { start, end } = self.measured_us;
        let buckets = (requests / REQUESTS_PER_BUCKET).clamp(BUCKETS_MIN, BUCKETS_MAX) as u64;
        let boundary_us = |bucket: u64| start + (end - start) * bucket / buckets;

        let mut series = Vec::new();
        for bucket in 0..buckets {
            let window_us = boundary_us(bucket)..boundary_us(bucket + 1);
            let midpoint_ms = window_us.start.midpoint(window_us.end) / 1_000 - self.shift_ms;
            let period = self.period(&[window_us], None);
            series.push((to_file_seconds(midpoint_ms), period));
        }
        series
    }

    fn fault_free_us(&self) -> Vec<Range<u64>> {
        subtract_windows(&self.measured_us, &impact_windows_us(&self.faults))
    }

    /// Aggregates the requests during one fault.
    ///
    /// When faults overlap, a failure is blamed on the fault that stopped the request's gateway or worker. If none did,
    /// the failure counts against all of them.
    fn fault_results(&self, index: usize) -> FaultResults {
        let impacts_us = impact_windows_us(&self.faults);
        let counts_failure = |request: &Served, at_us| {
            let is_active = |fault: usize| impacts_us[fault].contains(&at_us);
            let is_cause =
                |fault: usize| is_active(fault) && stops_request(&self.faults[fault], request);
            is_cause(index) || (is_active(index) && !(0..self.faults.len()).any(is_cause))
        };

        let fault = &self.faults[index];
        let scheduled_end_ms = self.scenario.faults[index].during_ms.end + self.shift_ms;
        FaultResults {
            name: fault.name.clone(),
            overrun_s: (fault.during_ms.end - scheduled_end_ms) as f64 / 1e3,
            converge_s: None,
            bandwidth_bound_s: 0.0,
            restarted_cache_hit_rate: self.restarted_cache_hit_rate(fault),
            during: self.period_with_failures(&[to_us(&fault.during_ms)], None, &counts_failure),
        }
    }

    /// Returns the cache hit rate at the gateways that a fault stopped, right after the fault.
    fn restarted_cache_hit_rate(&self, fault: &FaultWindow) -> Option<f64> {
        let end_ms = fault.during_ms.end;
        let window_us = to_us(&(end_ms..end_ms + FAULT_RECOVERY_MS));

        cache_hit_rate(self.world().served().iter().filter(|request| {
            window_us.contains(&request.arrived_us)
                && fault.stops.contains(&Process::Gateway(request.gateway))
                && !request.has_failed()
        }))
    }

    /// Aggregates all requests after the warm-up.
    fn whole_period(&self, workload: Option<usize>) -> Period {
        self.period(&subtract_windows(&self.measured_us, &[]), workload)
    }

    /// Aggregates the requests that belong to the given windows. A `workload` of `None` selects all workloads.
    fn period(&self, windows_us: &[Range<u64>], workload: Option<usize>) -> Period {
        self.period_with_failures(windows_us, workload, &|_, at_us| {
            contains(windows_us, at_us)
        })
    }

    /// Like [`Self::period`], but `counts_failure` decides which failed requests to include, given their failure time.
    fn period_with_failures(
        &self,
        windows_us: &[Range<u64>],
        workload: Option<usize>,
        counts_failure: &dyn Fn(&Served, u64) -> bool,
    ) -> Period {
        let windows_us: Vec<_> = windows_us
            .iter()
            .map(|window| window.start..window.end.min(self.measured_us.end))
            .collect();
        let length_us: u64 = windows_us
            .iter()
            .map(|window| window.end - window.start)
            .sum();
        let mut sample = Sample {
            waiting: self.history.waiting(&windows_us, workload),
            seconds: length_us as f64 / 1e6,
            end_us: self.world().now_us(),
            ..Sample::default()
        };

        // Workloads share their workers, so utilization is only known for all workloads together.
        if workload.is_none() {
            sample.utilization = self.history.utilization(&windows_us, None);
        }

        for request in self.world().served() {
            if workload.is_some_and(|selected| request.workload != selected) {
                continue;
            }

            let belongs_to_period = match request.failed_at_us {
                Some(at_us) => self.is_failure_measured(request) && counts_failure(request, at_us),
                None => contains(&windows_us, request.arrived_us),
            };
            if belongs_to_period {
                sample.requests.push(request);
            }
            if let Some(latency_us) = request.completed_us
                && contains(&windows_us, request.arrived_us + latency_us)
            {
                sample.completed.push(request);
            }
            if let Some(task) = request.task_end
                && contains(&windows_us, task.ended_us)
            {
                sample.tasks.push(task);
            }
        }

        Period::new(&sample, &self.scenario.slo, self.world().plan().workers)
    }

    /// Returns whether a failed request counts at all. Failures must come from the same arrival window as successes, or
    /// the error rate would be inflated. The exception is an earlier request that a fault broke.
    fn is_failure_measured(&self, request: &Served) -> bool {
        (request.arrived_us >= self.measured_us.start || request.broken_by.is_some())
            && request.arrived_us <= self.measured_us.end
    }
}

/// Runs one of a scenario's plans, calling `on_tick` every 10 virtual milliseconds.
///
/// # Errors
/// Fails if a run without checks notices a violation. With checks, violations are part of the results.
pub fn measure(
    scenario: &Scenario,
    plan: Plan,
    mut on_tick: impl FnMut(&World),
) -> Result<Results, InvariantError> {
    let options = run_options(scenario, &plan);
    if scenario.is_protocol_test {
        let world = World::new(plan, options);
        return Ok(measure_protocol_test(scenario, world, on_tick));
    }

    Run::warm_up(scenario, plan, options, &mut on_tick, &|_| false)
        .expect("the callback should never abort the run")
        .finish(&mut on_tick)
}

/// Repeats a run of [`measure`] with a tracer. Returns the world at the first violation, at `until_us` on the scenario
/// file's timeline, or at the end.
#[must_use]
pub fn replay(scenario: &Scenario, plan: Plan, tracer: Collector, until_us: Option<u64>) -> World {
    let options = RunOptions {
        tracer: Some(Box::new(tracer)),
        until_us,
        ..run_options(scenario, &plan)
    };
    if scenario.is_protocol_test {
        let mut world = World::new(plan, options);
        world.run_to_end();
        return world;
    }

    let mut run = Run::warm_up(scenario, plan, options, &mut |_| (), &|_| false)
        .expect("the callback should never abort the run");
    run.serve_requests(&mut |_| ());
    run.await_convergence(&mut |_| ());
    run.simulation.finish_checks();
    run.simulation.world
}

/// Shows the world to an observer, which also directs the measurement of propagation delays.
fn observe_mesh(observer: &mut MeshObserver, world: &mut World, end_us: u64) {
    if let Some(mut propagation) = world.mesh.meter.propagation.take() {
        observer.observe(world, &mut propagation, end_us);
        world.mesh.meter.propagation = Some(propagation);
    }
}

/// Runs a world exactly as the fault swarm does, and measures only its mesh.
fn measure_protocol_test(
    scenario: &Scenario,
    mut world: World,
    mut on_tick: impl FnMut(&World),
) -> Results {
    let measured_us = to_us(&scenario.measured_ms);
    let mut observer = MeshObserver::new(measured_us.start, &[]);
    let mut due_us = 0;

    world.mesh.meter.propagation = Some(Propagation::new(world.plan().nodes));
    world.run_observed(|world| {
        if world.now_us() >= due_us {
            due_us = next_tick_us(world.now_us());
            on_tick(world);
            observe_mesh(&mut observer, world, measured_us.end);
        }
    });
    if world.timeline.violations.is_empty() {
        observe_mesh(&mut observer, &mut world, measured_us.end);
    }

    Results {
        warmup_s: measured_us.start as f64 / 1e6,
        measured_s: (measured_us.end - measured_us.start) as f64 / 1e6,
        mesh: observer.results(&world),
        checks: Some(CheckResults::new(&world)),
        ..Results::default()
    }
}

/// Returns the options for one of a scenario's plans. The invariants describe a mesh, so other methods have no checks.
pub(super) fn run_options(scenario: &Scenario, plan: &Plan) -> RunOptions {
    let is_checkable = scenario.is_protocol_test || uses_mesh(plan);
    RunOptions {
        checks: if is_checkable {
            scenario.checks
        } else {
            Checks::Off
        },
        ..RunOptions::default()
    }
}

/// Returns whether a plan's routing method uses the mesh, even if there is only one gateway.
fn uses_mesh(plan: &Plan) -> bool {
    plan.serving
        .as_ref()
        .is_none_or(|serving| serving.method.has_mesh())
}

/// Returns whether a fault stops the gateway or worker whose loss broke a request.
fn stops_request(fault: &FaultWindow, request: &Served) -> bool {
    request
        .broken_by
        .is_some_and(|process| fault.stops.contains(&process))
}

/// Returns each fault's impact window. The recovery time is cut short when another fault starts.
fn impact_windows_us(faults: &[FaultWindow]) -> Vec<Range<u64>> {
    let mut windows_us = Vec::new();
    for fault in faults {
        let Range { start, end } = fault.during_ms;
        let later_starts_ms = faults
            .iter()
            .map(|other| other.during_ms.start)
            .filter(|other_start| *other_start >= end);
        let recovered_ms = later_starts_ms.fold(end + FAULT_RECOVERY_MS, u64::min);
        windows_us.push(to_us(&(start..recovered_ms)));
    }
    windows_us
}

/// Returns the parts of `measured_us` outside the excluded windows. A part that reaches the end is extended to
/// `u64::MAX`, because requests can still fail after the last arrival.
fn subtract_windows(measured_us: &Range<u64>, excluded_us: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut excluded_us = excluded_us.to_vec();
    excluded_us.sort_by_key(|window| window.start);

    let mut remaining = Vec::new();
    let mut from_us = measured_us.start;
    for excluded in excluded_us {
        if from_us < excluded.start {
            remaining.push(from_us..excluded.start);
        }
        from_us = from_us.max(excluded.end);
    }

    if from_us < measured_us.end {
        remaining.push(from_us..u64::MAX);
    }
    remaining
}

fn contains(ranges_us: &[Range<u64>], at_us: u64) -> bool {
    ranges_us.iter().any(|range| range.contains(&at_us))
}

const fn to_us(range_ms: &Range<u64>) -> Range<u64> {
    range_ms.start * 1_000..range_ms.end * 1_000
}

/// Estimates a gateway's resident memory from counts, so that the result does not depend on the machine.
fn memory_bytes(node: &Node) -> u64 {
    let counts = node.replica().counts();
    BASE_BYTES
        + BYTES_PER_BLOCK * (counts.blocks + counts.stored_blocks)
        + BYTES_PER_LOG_BYTE * node.retained_bytes() as u64
}
