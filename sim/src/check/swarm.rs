//! Runs many seeds on several threads. A panic or a different second run is a failure of the seed, and the
//! others continue.

use std::any::Any;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;
use std::time::Instant;

use parking_lot::Mutex;
use rayon::prelude::*;
use rustix::time::{ClockId, clock_gettime};

use crate::check::convergence_times::ConvergenceTimes;
use crate::check::coverage_counters;
use crate::check::invariants::Violation;
use crate::check::trace::{Collector, Tracer, first_difference};
use crate::scenario::Plan;
use crate::world::{Outcome, Watch, World};

/// The seeds that `make check` runs.
pub const CHECKED_SEEDS: Range<u64> = 0..500;
/// One of this many seeds runs twice: 2 %.
pub const TWICE_EVERY: u64 = 50;

/// A batch of seeds.
#[derive(Clone, Debug)]
pub struct Batch {
    /// The seeds.
    pub seeds: Range<u64>,
    /// Number of threads; 0 for one on each core.
    pub jobs: usize,
    /// No seed starts after this time.
    pub until: Option<Instant>,
    /// One of this many seeds runs twice; 0 for none.
    pub twice_every: u64,
}

/// Result of a batch.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Number of seeds.
    pub seeds: u64,
    /// Number of seeds that ran twice.
    pub twice: u64,
    /// Failed seeds with their violations.
    pub failures: BTreeMap<u64, Vec<Violation>>,
    /// Count of each coverage counter.
    pub coverage_counters: BTreeMap<&'static str, u64>,
    /// Number of inputs and outputs of nodes, including second runs.
    pub events: u64,
    /// Number of written ops by seed.
    pub ops: BTreeMap<u64, u64>,
    /// Times of the seeds that converged.
    pub convergence: ConvergenceTimes,
    /// CPU time of the threads in seconds.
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

    /// Returns the required coverage counters that no seed set.
    #[must_use]
    pub fn counters_missing(&self) -> Vec<&'static str> {
        coverage_counters::required()
            .filter(|counter| !self.coverage_counters.contains_key(counter))
            .collect()
    }

    fn add(&mut self, seed: u64, outcome: Outcome) {
        self.seeds += 1;
        self.ops.insert(seed, outcome.ops);
        if let Some(ms) = outcome.converged_ms {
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

/// Runs all seeds on `jobs` threads. `each` receives every seed after its run, and whether it failed.
pub fn swarm(seeds: Range<u64>, jobs: usize, each: impl Fn(u64, bool) + Sync) -> Report {
    let batch = Batch {
        seeds,
        jobs,
        until: None,
        twice_every: TWICE_EVERY,
    };
    swarm_by(&batch, &run_traced, each)
}

/// As [`swarm`], with all options. `run` runs a plan with an optional tracer.
pub fn swarm_by(
    batch: &Batch,
    run: &(impl Fn(&Plan, Option<Box<dyn Tracer>>) -> Outcome + Sync),
    each: impl Fn(u64, bool) + Sync,
) -> Report {
    let report = Mutex::new(Report::default());
    let run_seed = |seed: u64| {
        let before_s = thread_cpu_s();
        let plan = Plan::from_seed(seed);
        let mut outcome = run_guarded(&plan, None, run);
        let mut events = outcome.core_events;
        let twice = batch.twice_every > 0 && seed.is_multiple_of(batch.twice_every);
        if twice {
            let again = run_guarded(&plan, None, run);
            events += again.core_events;
            outcome
                .violations
                .extend(difference(&plan, &outcome, &again, run));
        }
        let failed = !outcome.violations.is_empty();
        let cpu_s = thread_cpu_s() - before_s;
        let mut report = report.lock();
        report.twice += u64::from(twice);
        report.events += events;
        report.cpu_s += cpu_s;
        report.add(seed, outcome);
        drop(report);
        each(seed, failed);
    };
    let has_time = |_: &u64| batch.until.is_none_or(|until| Instant::now() < until);
    // The bridge starts seeds in their order, so a batch that stops early has no gaps.
    let seeds = batch.seeds.clone().take_while(has_time).par_bridge();
    on_threads(batch.jobs, || seeds.for_each(run_seed));
    report.into_inner()
}

/// Runs `work` so that its parallel iterators use `jobs` threads; 0 means one for each core.
pub fn on_threads<T: Send>(jobs: usize, work: impl FnOnce() -> T + Send) -> T {
    let pool = rayon::ThreadPoolBuilder::new().num_threads(jobs).build();
    pool.expect("threads can be started").install(work)
}

/// Runs a plan with an optional tracer.
#[must_use]
pub fn run_traced(plan: &Plan, tracer: Option<Box<dyn Tracer>>) -> Outcome {
    let mut world = World::new(
        plan.clone(),
        Watch {
            tracer,
            ..Watch::default()
        },
    );
    world.run_to_end();
    world.finish()
}

fn run_guarded(
    plan: &Plan,
    tracer: Option<Box<dyn Tracer>>,
    run: &impl Fn(&Plan, Option<Box<dyn Tracer>>) -> Outcome,
) -> Outcome {
    catch_unwind(AssertUnwindSafe(|| run(plan, tracer))).unwrap_or_else(|panic| Outcome {
        violations: vec![Violation::new(
            "panic",
            panic_text(panic.as_ref()).to_owned(),
        )],
        ..Outcome::default()
    })
}

/// Returns the message of a panic.
#[must_use]
pub fn panic_text(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("a panic without a message")
}

thread_local! {
    static IS_QUIET: Cell<bool> = const { Cell::new(false) };
}

/// Runs `then` without printing the messages of panics in this thread: they are results there.
pub fn without_panic_messages<T>(then: impl FnOnce() -> T) -> T {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let default = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if !IS_QUIET.get() {
                default(panic);
            }
        }));
    });
    IS_QUIET.set(true);
    let result = then();
    IS_QUIET.set(false);
    result
}

/// Compares two runs of one plan. If they differ, both are repeated with traces to find the first difference.
fn difference(
    plan: &Plan,
    one: &Outcome,
    other: &Outcome,
    run: &impl Fn(&Plan, Option<Box<dyn Tracer>>) -> Outcome,
) -> Option<Violation> {
    let sum = |outcome: &Outcome| {
        (
            outcome.trace,
            outcome.events,
            outcome.bytes,
            outcome.ended_us,
        )
    };
    if sum(one) == sum(other) && one.violations == other.violations {
        return None;
    }
    let runs = [(); 2].map(|()| {
        let collector = Collector::default();
        run_guarded(plan, Some(Box::new(collector.clone())), run);
        collector.take()
    });
    let first = first_difference(&runs[0], &runs[1])
        .unwrap_or_else(|| "the runs were equal when they were repeated with traces".to_owned());
    let what = format!(
        "two runs have the traces {:016x} and {:016x}; {first}",
        one.trace, other.trace
    );
    Some(Violation::new("determinism", what))
}

/// Returns the CPU time of this thread in seconds.
fn thread_cpu_s() -> f64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}
