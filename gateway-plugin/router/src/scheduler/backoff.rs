//! [`Backoffs`] keeps a failing worker from draining the queue.
//!
//! A worker that fails at once always has a free slot, so it would be offered every queued request. Health checks and
//! outlier ejection are too slow to prevent that, and do not apply to a worker that answers 429. This is a [circuit
//! breaker](https://martinfowler.com/bliki/CircuitBreaker.html) with exponential backoff, for queued requests only.
//!
//! Error responses count per tenant, because a tenant can provoke them (I14).

use std::collections::BTreeMap;

use crate::workers::{Worker, WorkerNo};

/// The consecutive errors that start a backoff.
const ERRORS_MIN: u32 = 3;
/// The first and the longest pause between two trial requests, in microseconds.
const PAUSE_US_MIN: u64 = 125_000;
const PAUSE_US_MAX: u64 = PAUSE_US_MIN << DOUBLINGS_MAX;
const DOUBLINGS_MAX: u32 = 4;
/// How long errors are remembered, and how long a backoff may last if no other worker does better, in microseconds.
const STREAK_US: u64 = 10_000_000;
/// The most pairs of a tenant and a worker that are tracked.
const STREAKS_MAX: usize = 4_096;

/// How an attempt has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WorkerFault {
    /// The worker responded with an overload or a server error.
    Error,
    /// The connection broke.
    Disconnect,
}

/// The recent failures of a pool's workers.
#[derive(Debug, Default)]
pub(super) struct Backoffs {
    /// The consecutive errors, by tenant and worker.
    streaks: BTreeMap<(u64, WorkerNo), Streak>,
    /// When a connection to each worker last broke.
    disconnects: BTreeMap<WorkerNo, u64>,
}

#[derive(Debug, Default)]
struct Streak {
    errors: u32,
    started_us: u64,
    pause_us: u64,
    paused_until_us: u64,
    expires_us: u64,
}

impl Backoffs {
    /// Returns whether a tenant's queued requests may go to a worker.
    pub(super) fn allows(&self, tenant: u64, worker: &Worker, now_us: u64) -> bool {
        // After a broken connection, wait for any sign of life.
        let disconnect_us = self.disconnects.get(&worker.no());
        if disconnect_us
            .is_some_and(|disconnect_us| worker.health().last_seen_us() <= *disconnect_us)
        {
            return false;
        }

        let streak = self.streaks.get(&(tenant, worker.no()));
        streak.is_none_or(|streak| now_us >= streak.paused_until_us)
    }

    pub(super) fn on_disconnect(&mut self, worker: WorkerNo, now_us: u64) {
        self.disconnects.insert(worker, now_us);
    }

    /// Records an error response. `healthy` are the workers that could serve the same requests.
    pub(super) fn on_error(
        &mut self,
        tenant: u64,
        worker: WorkerNo,
        mut healthy: impl Iterator<Item = WorkerNo>,
        now_us: u64,
    ) {
        let key = (tenant, worker);
        if self.streaks.len() >= STREAKS_MAX && !self.streaks.contains_key(&key) {
            return;
        }

        let has_alternative = healthy.any(|other| !self.streaks.contains_key(&(tenant, other)));
        let streak = self.streaks.entry(key).or_insert(Streak {
            started_us: now_us,
            ..Streak::default()
        });
        streak.errors = streak.errors.saturating_add(1);

        // If every worker keeps failing, the clients should get the errors instead of waiting.
        let is_futile = !has_alternative && now_us >= streak.started_us + STREAK_US;
        streak.pause_us = if streak.errors < ERRORS_MIN || is_futile {
            0
        } else {
            PAUSE_US_MIN << (streak.errors - ERRORS_MIN).min(DOUBLINGS_MAX)
        };
        streak.paused_until_us = now_us + streak.pause_us;
        streak.expires_us = now_us + STREAK_US;
    }

    /// Records the start of an attempt. During a backoff, it is a trial. Trials follow each other ever faster until
    /// one fails, because a non-streaming request can take minutes to show its success.
    pub(super) fn on_start(&mut self, tenant: u64, worker: WorkerNo, now_us: u64) {
        if let Some(streak) = self.streaks.get_mut(&(tenant, worker))
            && streak.pause_us > 0
            && now_us >= streak.paused_until_us
        {
            streak.paused_until_us = now_us + streak.pause_us;
            streak.pause_us /= 4;
        }
    }

    pub(super) fn on_success(&mut self, tenant: u64, worker: WorkerNo) {
        self.streaks.remove(&(tenant, worker));
    }

    pub(super) fn expire(&mut self, now_us: u64) {
        self.streaks.retain(|_, streak| now_us < streak.expires_us);
        self.disconnects
            .retain(|_, disconnect_us| now_us < *disconnect_us + PAUSE_US_MAX);
    }
}
