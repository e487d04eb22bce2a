//! Swarm testing: runs many randomly generated plans in parallel, one for each seed.
//!
//! A seed fails if its run violates an invariant or panics. Some seeds run twice to verify determinism, and also fail
//! if the two runs differ. A failure does not stop the remaining seeds.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;
use std::time::Instant;

use parking_lot::Mutex;
use rayon::prelude::*;
use rustix::time::{ClockId, clock_gettime};

use super::convergence_times::ConvergenceTimes;
use crate::check::coverage_counters;
use crate::check::invariants::Violation;
use crate::check::trace::{Collector, Tracer, first_difference, panic_text};
use crate::scenario::{Plan, is_scheduling_seed};
use crate::world::{Outcome, RunOptions, World};

/// The seeds that `make check` runs.
pub const CHECKED_SEEDS: Range<u64> = 0..500;
/// By default, every 50th seed runs twice to verify determinism.
pub const DETERMINISM_CHECK_INTERVAL: u64 = 50;

/// Executes a plan with an optional tracer, like [`run_traced`].
pub type Runner<'a> = &'a (dyn Fn(&Plan, Option<Box<dyn Tracer>>) -> Outcome + Sync);

/// A batch of seeds.
#[derive(Clone, Debug)]
pub struct Batch {
    /// The seeds to run.
    pub seeds: Range<u64>,
    /// The number of threads, or 0 for one per core.
    pub jobs: usize,
    /// No seed starts after this time.
    pub until: Option<Instant>,
    /// Seeds that are a multiple of this number run twice. 0 disables the determinism check.
    pub determinism_check_interval: u64,
}

/// Result of a batch.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Number of seeds.
    pub seeds: u64,
    /// Number of seeds that ran twice.
    pub determinism_checks: u64,
    /// Failed seeds with their violations.
    pub failures: BTreeMap<u64, Vec<Violation>>,
    /// How often each coverage counter (a named rare code path) was hit.
    pub coverage_counters: BTreeMap<&'static str, u64>,
    /// Number of node inputs and outputs, including those of repeated runs.
    pub events: u64,
    /// Number of written ops by seed.
    pub ops: BTreeMap<u64, u64>,
    /// The convergence time of each seed that converged.
    pub convergence: ConvergenceTimes,
    /// Total CPU time across all threads, in seconds.
    pub cpu_s: f64,
}

impl Report {
    /// Returns the number of events per second of CPU time.
    #[must_use]
    pub fn events_per_cpu_s(&self) -> f64 {
        if self.cpu_s > 0.0 {
            self.events as f64 / self.cpu_s
        } else {
            0.0
        }
    }

    /// Returns the median number of written ops per seed.
    #[must_use]
    pub fn ops_per_seed_median(&self) -> u64 {
        let mut ops: Vec<u64> = self.ops.values().copied().collect();
        ops.sort_unstable();
        ops.get(ops.len() / 2).copied().unwrap_or(0)
    }

    /// Returns the required coverage counters that no seed hit.
    #[must_use]
    pub fn counters_missing(&self) -> Vec<&'static str> {
        coverage_counters::required()
            .filter(|counter| !self.coverage_counters.contains_key(counter))
            .collect()
    }

    /// Adds one seed's result to the totals.
    fn add(&mut self, seed: u64, result: SeedResult) {
        self.seeds += 1;
        self.determinism_checks += u64::from(result.ran_twice);
        self.events += result.events;
        self.cpu_s += result.cpu_s;

        let outcome = result.outcome;
        self.ops.insert(seed, outcome.ops);
        // A scheduling run ends with a backlog, so its time would measure the engines rather than the mesh.
        if let Some(ms) = outcome.converged_ms
            && !is_scheduling_seed(seed)
        {
            self.convergence.record(seed, ms);
        }
        for (counter, count) in outcome.coverage_counters {
            *self.coverage_counters.entry(counter).or_default() += count;
        }
        if !outcome.violations.is_empty() {
            self.failures.insert(seed, outcome.violations);
        }
    }
}

/// Runs all `seeds` on `jobs` threads. After each run, calls `on_seed` with the seed and whether it failed.
pub fn swarm(seeds: Range<u64>, jobs: usize, on_seed: impl Fn(u64, bool) + Sync) -> Report {
    let batch = Batch {
        seeds,
        jobs,
        until: None,
        determinism_check_interval: DETERMINISM_CHECK_INTERVAL,
    };
    swarm_by(&batch, &run_traced, on_seed)
}

/// Like [`swarm`], but takes all options from `batch` and executes each plan with `run`.
pub fn swarm_by(batch: &Batch, run: Runner<'_>, on_seed: impl Fn(u64, bool) + Sync) -> Report {
    // `par_bridge` starts the seeds in order, so a batch that runs out of time leaves no gaps.
    let seeds = batch
        .seeds
        .clone()
        .take_while(|_| batch.until.is_none_or(|deadline| Instant::now() < deadline))
        .par_bridge();

    let report = Mutex::new(Report::default());
    on_threads(batch.jobs, || {
        seeds.for_each(|seed| {
            let result = run_seed(seed, batch, run);
            let has_failed = !result.outcome.violations.is_empty();
            report.lock().add(seed, result);
            on_seed(seed, has_failed);
        });
    });
    report.into_inner()
}

/// One seed's outcome and cost. `events` and `cpu_s` include the second run, if there was one.
struct SeedResult {
    outcome: Outcome,
    ran_twice: bool,
    events: u64,
    cpu_s: f64,
}

/// Runs the plan generated from `seed`, and repeats it if `batch` selects the seed for the determinism check.
fn run_seed(seed: u64, batch: &Batch, run: Runner<'_>) -> SeedResult {
    let start_cpu_s = thread_cpu_s();
    let plan = Plan::from_seed(seed);
    let mut outcome = run_guarded(&plan, None, run);
    let mut events = outcome.core_events;

    let should_repeat = batch.determinism_check_interval > 0
        && seed.is_multiple_of(batch.determinism_check_interval);
    if should_repeat {
        let repeated = run_guarded(&plan, None, run);
        events += repeated.core_events;
        let violation = check_determinism(&plan, &outcome, &repeated, run);
        outcome.violations.extend(violation);
    }

    SeedResult {
        outcome,
        ran_twice: should_repeat,
        events,
        cpu_s: thread_cpu_s() - start_cpu_s,
    }
}

/// Runs `work` in a Rayon pool with `jobs` threads, or with one thread per core if `jobs` is 0.
pub fn on_threads<T: Send>(jobs: usize, work: impl FnOnce() -> T + Send) -> T {
    let pool = rayon::ThreadPoolBuilder::new().num_threads(jobs).build();
    pool.expect("the thread pool should start").install(work)
}

/// Runs a plan with an optional tracer.
#[must_use]
pub fn run_traced(plan: &Plan, tracer: Option<Box<dyn Tracer>>) -> Outcome {
    let options = RunOptions {
        tracer,
        ..RunOptions::default()
    };
    let mut world = World::new(plan.clone(), options);
    world.run_to_end();
    world.finish()
}

/// Runs a plan, and converts a panic into an outcome with a `panic` violation.
fn run_guarded(plan: &Plan, tracer: Option<Box<dyn Tracer>>, run: Runner<'_>) -> Outcome {
    catch_unwind(AssertUnwindSafe(|| run(plan, tracer))).unwrap_or_else(|panic| Outcome {
        violations: vec![Violation::new(
            "panic",
            panic_text(panic.as_ref()).to_owned(),
        )],
        ..Outcome::default()
    })
}

thread_local! {
    static IS_QUIET: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work` with panic messages suppressed on this thread, for callers that expect panics and catch them.
pub fn without_panic_messages<T>(work: impl FnOnce() -> T) -> T {
    // The panic hook is global, so install it once and let it consult a thread-local flag.
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if !IS_QUIET.get() {
                previous_hook(panic);
            }
        }));
    });

    IS_QUIET.set(true);
    let result = work();
    IS_QUIET.set(false);
    result
}

/// Reports a violation if two runs of the same plan had different outcomes.
fn check_determinism(
    plan: &Plan,
    first: &Outcome,
    second: &Outcome,
    run: Runner<'_>,
) -> Option<Violation> {
    let are_identical = first.trace == second.trace
        && first.events == second.events
        && first.bytes == second.bytes
        && first.ended_us == second.ended_us
        && first.violations == second.violations;
    if are_identical {
        return None;
    }

    // An outcome only has a hash of its trace. Run the plan twice more with full traces to locate the divergence.
    let [first_trace, second_trace] = std::array::from_fn(|_| {
        let collector = Collector::default();
        run_guarded(plan, Some(Box::new(collector.clone())), run);
        collector.take()
    });
    let difference = first_difference(&first_trace, &second_trace)
        .unwrap_or_else(|| "the runs were identical when repeated with tracing".to_owned());

    let message = format!(
        "two runs produced different trace hashes, {:016x} and {:016x}; {difference}",
        first.trace, second.trace
    );
    Some(Violation::new("determinism", message))
}

/// Returns the CPU time of this thread in seconds.
fn thread_cpu_s() -> f64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}
