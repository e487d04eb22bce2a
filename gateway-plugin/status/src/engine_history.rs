//! [`EngineHistory`] follows each worker's engine over time: its restarts, its uptime and its cache counters.
//!
//! A restart shows as a new process start time in the metrics. For engines that report none, a worker counts as
//! restarted when it comes back up. Clearing a cache is not a restart, although it starts a new incarnation.

use std::collections::{BTreeMap, VecDeque};

use crate::changes::{ChangeKind, ChangeLog, NOTICE_MS};
use crate::engine_reading::{CacheCounters, EngineReading};
use crate::results::{MINUTE_MS, STEP_MS};
use crate::worker::{WorkerState, WorkerView};

/// How long restarts are counted.
const RESTARTS_MS: u64 = 3_600_000;
/// How long a worker that is no longer listed is remembered. Discovery may drop a crashed worker until it is back.
const UNLISTED_MS: u64 = 900_000;
/// How many such workers are remembered, however fast they come and go (I9).
const UNLISTED_MAX: usize = 4_096;
/// This many unplanned restarts within [`CRASH_LOOP_MS`] are a crash loop.
const CRASH_LOOP_RESTARTS: usize = 3;
const CRASH_LOOP_MS: u64 = 1_200_000;
/// If running requests occupy this much of a KV cache, it has no room for conversations between their turns.
const FULL_CACHE_PERCENT: u32 = 90;

/// What is known about each worker's past, by worker ID. Times are on the assessor's monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct EngineHistory {
    now_ms: u64,
    engines: BTreeMap<String, Engine>,
}

#[derive(Debug, Default)]
struct Engine {
    pool: Option<String>,
    /// The pool that the worker has left without a known restart, and when.
    left_pool: Option<(String, u64)>,
    listed_ms: u64,
    reading: EngineReading,
    read_ms: u64,
    /// Whether the worker is up. `None` until it has been up once.
    is_up: Option<bool>,
    restarts_ms: VecDeque<u64>,
    /// The restarts that no operator has announced by draining the worker.
    crashes_ms: VecDeque<u64>,
    /// Whether the worker had failed or was not ready when it was last seen outside maintenance.
    was_failing: bool,
    /// When the worker was last seen in planned maintenance.
    maintained_ms: Option<u64>,
    /// The increase of the cache counters in each step of the last minute.
    cache_steps: VecDeque<CacheStep>,
}

#[derive(Debug)]
struct CacheStep {
    start_ms: u64,
    increase: CacheCounters,
    /// The part of `increase` that was counted while running requests filled the cache.
    while_full: CacheCounters,
}

/// A worker that keeps restarting.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CrashLoop<'a> {
    pub(crate) id: &'a str,
    pub(crate) pool: &'a str,
    /// The mean time between the latest restarts.
    pub(crate) interval_ms: u64,
}

impl EngineHistory {
    /// Records the current workers, and logs those that are new or have restarted.
    pub(crate) fn update<'a>(
        &mut self,
        workers: impl Iterator<Item = &'a WorkerView>,
        changes: &mut ChangeLog,
        now_ms: u64,
    ) {
        self.now_ms = now_ms;

        for worker in workers {
            let engine = self.engines.entry(worker.id.clone()).or_default();
            engine
                .left_pool
                .take_if(|(_, left_ms)| now_ms - *left_ms > NOTICE_MS);

            let has_restarted = engine.observe(worker, now_ms);
            if has_restarted {
                // The restart concerns the pool that the worker served before. Its new model may have been seen first.
                let left_pool = engine.left_pool.take().map(|(pool, _)| pool);
                let pool = left_pool.as_deref().or(engine.pool.as_deref());
                changes.record(ChangeKind::WorkerRestarted, pool, &worker.id, now_ms);
            }

            if worker.pool.is_some() && worker.pool != engine.pool {
                // The workers that a gateway finds when it starts are not news.
                if engine.pool.is_none() && now_ms > STEP_MS {
                    changes.record(
                        ChangeKind::WorkerAdded,
                        worker.pool.as_deref(),
                        &worker.id,
                        now_ms,
                    );
                }
                if !has_restarted {
                    engine.left_pool = engine.pool.take().map(|pool| (pool, now_ms));
                }
                engine.pool.clone_from(&worker.pool);
            }
        }

        self.engines
            .retain(|_, engine| now_ms - engine.listed_ms < UNLISTED_MS);
        self.limit_unlisted();
    }

    /// Forgets the workers that have been unlisted longest, until at most [`UNLISTED_MAX`] remain.
    fn limit_unlisted(&mut self) {
        if self.engines.len() <= UNLISTED_MAX {
            return;
        }

        let listed_ms = self.engines.values().map(|engine| engine.listed_ms);
        let mut unlisted_ms: Vec<u64> = listed_ms.filter(|ms| *ms < self.now_ms).collect();
        let Some(index) = unlisted_ms.len().checked_sub(UNLISTED_MAX + 1) else {
            return;
        };

        let (_, &mut cutoff_ms, _) = unlisted_ms.select_nth_unstable(index);
        self.engines
            .retain(|_, engine| engine.listed_ms > cutoff_ms);
    }

    /// Returns how often a worker has restarted in the last hour.
    pub(crate) fn restarts(&self, id: &str) -> u32 {
        self.engines
            .get(id)
            .map_or(0, |engine| engine.restarts_ms.len() as u32)
    }

    /// Returns how long a worker has been running at the Unix time `t_ms`, or `None` if it is down or that is unknown.
    pub(crate) fn uptime_ms(&self, id: &str, t_ms: u64) -> Option<u64> {
        let engine = self.engines.get(id)?;
        if engine.is_up != Some(true) {
            return None;
        }

        let reported_ms = engine
            .reading
            .start_ms()
            .and_then(|start_ms| t_ms.checked_sub(start_ms));
        reported_ms.or_else(|| Some(self.now_ms - engine.restarts_ms.back()?))
    }

    /// Returns how much a worker's cache counters have grown in the last `period_ms`, which is at most a minute.
    pub(crate) fn cache_counters(&self, id: &str, period_ms: u64) -> CacheCounters {
        self.sum_cache_steps(id, period_ms, |step| step.increase)
    }

    /// Returns the part of [`Self::cache_counters`] that was counted while running requests filled the cache.
    pub(crate) fn full_cache_counters(&self, id: &str, period_ms: u64) -> CacheCounters {
        self.sum_cache_steps(id, period_ms, |step| step.while_full)
    }

    fn sum_cache_steps(
        &self,
        id: &str,
        period_ms: u64,
        part: impl Fn(&CacheStep) -> CacheCounters,
    ) -> CacheCounters {
        let engine = self.engines.get(id).into_iter();
        engine
            .flat_map(|engine| &engine.cache_steps)
            .filter(|step| self.now_ms - step.start_ms < period_ms)
            .map(part)
            .fold(CacheCounters::default(), CacheCounters::plus)
    }

    /// Returns the workers that keep restarting. A crash loop ends when three restarts in a row have failed to occur.
    pub(crate) fn crash_loops(&self) -> impl Iterator<Item = CrashLoop<'_>> {
        self.engines.iter().filter_map(|(id, engine)| {
            let last_ms = engine.crashes_ms.back()?;
            let span_ms = last_ms - engine.crashes_ms.iter().nth_back(CRASH_LOOP_RESTARTS - 1)?;
            let interval_ms = span_ms / (CRASH_LOOP_RESTARTS as u64 - 1);

            let is_looping = span_ms <= CRASH_LOOP_MS
                && self.now_ms - last_ms < (3 * interval_ms).max(MINUTE_MS);
            let pool = engine.pool.as_deref().unwrap_or_default();
            is_looping.then_some(CrashLoop {
                id,
                pool,
                interval_ms,
            })
        })
    }
}

impl Engine {
    /// Records a worker's current state. Returns whether its engine has restarted.
    fn observe(&mut self, worker: &WorkerView, now_ms: u64) -> bool {
        self.listed_ms = now_ms;
        self.restarts_ms
            .retain(|at_ms| now_ms - at_ms < RESTARTS_MS);
        self.cache_steps
            .retain(|step| now_ms - step.start_ms < MINUTE_MS);

        self.crashes_ms.retain(|at_ms| now_ms - at_ms < RESTARTS_MS);
        self.observe_maintenance(worker, now_ms);

        let is_back_up = self.is_up == Some(false) && worker.up == Some(true);
        if worker.up == Some(true) || self.is_up.is_some() {
            self.is_up = worker.up.or(self.is_up);
        }

        // Several processes behind one address take turns to answer. The youngest one is followed while it does.
        let reading = &worker.engine;
        if reading.start_ms() < self.reading.start_ms() && now_ms - self.read_ms < MINUTE_MS {
            return false;
        }
        self.read_ms = now_ms;

        let has_restarted = match (&self.reading.boot_id, &reading.boot_id) {
            (Some(before), Some(now)) => before != now,
            (None, _) | (_, None) => is_back_up,
        };
        if has_restarted {
            self.restarts_ms.push_back(now_ms);
            if self.maintained_ms.take().is_none() {
                self.crashes_ms.push_back(now_ms);
            }
        } else if let Some(increase) = reading
            .cache
            .and_then(|cache| cache.since(self.reading.cache?))
        {
            let is_full = worker.kv_usage_percent >= Some(FULL_CACHE_PERCENT);
            self.add_cache_step(CacheStep {
                start_ms: now_ms - now_ms % STEP_MS,
                increase,
                while_full: if is_full {
                    increase
                } else {
                    CacheCounters::default()
                },
            });
        }

        self.reading.clone_from(reading);
        has_restarted
    }

    /// Tracks whether a restart would be planned. Kubernetes also runs a `preStop` hook after a failed liveness probe, so
    /// a drain counts only if the worker was healthy before it. Only an operator disables a worker, so that always counts.
    fn observe_maintenance(&mut self, worker: &WorkerView, now_ms: u64) {
        // A restart ends the drain, which may be noticed before the restart itself.
        self.maintained_ms
            .take_if(|at_ms| now_ms - *at_ms > NOTICE_MS);

        if !worker.is_in_maintenance {
            self.was_failing = worker.has_problem() || worker.state == Some(WorkerState::Drained);
        } else if !self.was_failing || worker.state == Some(WorkerState::Disabled) {
            self.maintained_ms = Some(now_ms);
        }
    }

    fn add_cache_step(&mut self, step: CacheStep) {
        match self.cache_steps.back_mut() {
            Some(last) if last.start_ms == step.start_ms => {
                last.increase = last.increase.plus(step.increase);
                last.while_full = last.while_full.plus(step.while_full);
            }
            _ => self.cache_steps.push_back(step),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the pools whose history shows a restart, if a worker's new model and boot ID appear at these seconds.
    fn pools_with_restart(model_s: u64, boot_id_s: u64) -> Vec<&'static str> {
        let mut history = EngineHistory::default();
        let mut changes = ChangeLog::default();
        let mut worker = WorkerView {
            up: Some(true),
            ..WorkerView::default()
        };

        for second in 0..100 {
            let name = |changed_s| if second < changed_s { "old" } else { "new" };
            worker.pool = Some(name(model_s).to_owned());
            worker.engine.boot_id = Some(name(boot_id_s).to_owned());
            history.update([&worker].into_iter(), &mut changes, second * 1_000);
        }

        let has_restart =
            |pool: &&str| changes.preceded(ChangeKind::WorkerRestarted, pool, 100_000);
        ["old", "new"].into_iter().filter(has_restart).collect()
    }

    #[test]
    fn fast_churn_keeps_only_the_most_recently_listed_workers() {
        let mut history = EngineHistory::default();
        for second in 0..100 {
            let worker = |nth| WorkerView {
                id: format!("{second}-{nth}"),
                ..WorkerView::default()
            };
            let workers: Vec<_> = (0..128).map(worker).collect();
            history.update(workers.iter(), &mut ChangeLog::default(), second * 1_000);
        }

        assert_eq!(history.engines.len(), 128 + UNLISTED_MAX);
        assert!(history.engines.contains_key("98-0") && !history.engines.contains_key("0-0"));
    }

    #[test]
    fn a_restart_with_another_model_concerns_the_old_pool_whichever_is_seen_first() {
        for boot_id_s in [28, 30, 32] {
            assert_eq!(pools_with_restart(30, boot_id_s), ["old"], "{boot_id_s}");
        }
        assert_eq!(pools_with_restart(30, 90), ["new"], "an unrelated restart");
    }
}
