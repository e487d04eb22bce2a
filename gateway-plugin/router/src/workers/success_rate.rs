//! [`SuccessRate`] finds workers that fail far more requests than the rest of their pool, like Envoy's
//! [success rate outlier detection](https://www.envoyproxy.io/docs/envoy/latest/intro/arch_overview/upstream/outlier#success-rate).
//!
//! Envoy can compare raw error rates, because it spreads requests evenly. With cache affinity, all of one client's
//! invalid requests may reach the same worker. A failure therefore counts only if the request cannot be its cause.
//!
//! A 4xx status or an empty answer is *doubtful*: it is usually legitimate, but a misconfigured worker also responds
//! that way. A sample of these requests is *cross-checked*, which means retried on another worker. The failure is
//! *confirmed* if that worker serves the request.

use std::fmt;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use parking_lot::Mutex;

use super::ejection::ALL_CLIENTS;
use crate::random::mix;

/// The score at which a worker can be an outlier. This takes six errors in 26 requests, or 12 empty answers in 32.
const OUTLIER_SCORE_MIN: u32 = 12;
/// An outlier's score is at least this multiple of its pool's median.
const OUTLIER_FACTOR: u32 = 3;
/// How many doubtful answers pass before cross-checks begin, so that an occasional invalid request costs no retry.
const UNCHECKED_DOUBTS: u32 = 3;
/// The interval between one tenant's cross-checks at a worker that has no confirmed failure.
const CHECK_INTERVAL_US: u64 = 1_000_000;
/// Tenants are hashed to this many sampling timers, so that one tenant's invalid requests cannot take all samples.
const TIMERS: usize = 8;
/// Failures concern all tenants once they have alternated this often between tenants. A single failure of a bystander
/// must not let one tenant eject a worker for everyone (I14).
const TENANT_CHANGES_MIN: u32 = 3;
/// How long doubts and failures stay relevant. This outlasts the longest ejection, during which nothing new is learned.
const MEMORY_US: u64 = 150_000_000;
/// Failures must span this long before they are reported. A crash or a shutdown causes only a burst.
const LASTING_US: u64 = 4_000_000;

/// How a worker has failed a valid request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// The worker responded with this status.
    Status(u16),
    /// The worker rejected the gateway's own key.
    KeyRejected,
    /// The response was successful, but had no output.
    Empty,
    /// The connection broke.
    Broken,
}

impl fmt::Display for Defect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Status(status) => write!(f, "status {status}"),
            Self::KeyRejected => f.write_str("status 401 or 403"),
            Self::Empty => f.write_str("empty responses"),
            Self::Broken => f.write_str("broken connections"),
        }
    }
}

/// One worker's recent successes and confirmed failures. Times are on the router's clock.
#[derive(Debug, Default)]
pub(crate) struct SuccessRate {
    /// A sliding window with the newest result in the lowest bit. Failures are ones, and their number is the *score*.
    window: AtomicU32,
    /// Until this time, the worker's answers are held back until they have output.
    expects_empty_until_us: AtomicU64,
    history: Mutex<History>,
}

#[derive(Debug, Default)]
struct History {
    doubts: u32,
    last_doubt_us: u64,
    next_check_us: [u64; TIMERS],
    failures: Option<FailureSeries>,
}

/// Confirmed failures that followed each other closely.
#[derive(Clone, Copy, Debug)]
struct FailureSeries {
    first_us: u64,
    last_us: u64,
    last_defect: Defect,
    last_tenant: u64,
    /// How often a failure belonged to another tenant than the one before.
    tenant_changes: u32,
}

impl SuccessRate {
    pub(crate) fn record_success(&self) {
        if self.score() > 0 {
            self.push(0b0, 1);
        }
    }

    /// Records a confirmed failure of a tenant's request. Returns the scope for which the worker could be ejected.
    pub(crate) fn record_failure(&self, defect: Defect, tenant: u64, now_us: u64) -> u64 {
        let mut history = self.history.lock();
        let earlier = self.current_series(&history, now_us);
        if earlier.is_none() {
            self.reset();
        }
        let tenant_changes = earlier.map_or(0, |series| {
            series
                .tenant_changes
                .saturating_add((series.last_tenant != tenant).into())
        });

        history.failures = Some(FailureSeries {
            first_us: earlier.map_or(now_us, |series| series.first_us),
            last_us: now_us,
            last_defect: defect,
            last_tenant: tenant,
            tenant_changes,
        });

        match defect {
            // An empty answer counts half, because a model can produce one by chance.
            Defect::Empty => self.push(0b1, 1),
            Defect::Status(_) | Defect::KeyRejected | Defect::Broken => self.push(0b11, 2),
        }

        if tenant_changes >= TENANT_CHANGES_MIN {
            ALL_CLIENTS
        } else {
            tenant
        }
    }

    /// Records an empty answer, whether or not it could be cross-checked.
    pub(crate) fn record_empty_answer(&self, now_us: u64) {
        self.expects_empty_until_us
            .store(now_us + MEMORY_US, Ordering::Relaxed);
    }

    /// Records that a healthy worker has also answered a request without output. This shows that the model does so
    /// by itself, so the earlier confirmations may have been chance.
    pub(crate) fn excuse_empty_answers(&self) {
        let history = self.history.lock();
        if history
            .failures
            .is_some_and(|series| series.last_defect == Defect::Empty)
        {
            self.window.store(0, Ordering::Relaxed);
        }
    }

    pub(crate) fn expects_empty_answers(&self, now_us: u64) -> bool {
        now_us < self.expects_empty_until_us.load(Ordering::Relaxed)
    }

    /// Records a doubtful answer to a tenant, and returns whether to cross-check it.
    pub(crate) fn sample_doubt(&self, tenant: u64, now_us: u64) -> bool {
        let mut history = self.history.lock();
        if now_us >= history.last_doubt_us + MEMORY_US {
            history.doubts = 0;
        }
        history.doubts = history.doubts.saturating_add(1);
        history.last_doubt_us = now_us;

        // Once doubts about a worker have been confirmed, every retry is likely to save a request.
        let series = self.current_series(&history, now_us);
        if series.is_some_and(|series| {
            matches!(series.last_defect, Defect::Empty | Defect::Status(..500))
        }) {
            return true;
        }

        let timer = mix(tenant) as usize % TIMERS;
        if history.doubts <= UNCHECKED_DOUBTS || now_us < history.next_check_us[timer] {
            return false;
        }
        history.next_check_us[timer] = now_us + CHECK_INTERVAL_US;
        true
    }

    /// Returns how much of the recent window consists of failures, from 0 to 32.
    pub(crate) fn score(&self) -> u32 {
        self.window.load(Ordering::Relaxed).count_ones()
    }

    /// Returns whether this worker fails far more often than its pool. `pool` includes this worker.
    pub(crate) fn is_outlier<'a>(&self, pool: impl Iterator<Item = &'a Self>) -> bool {
        let score = self.score();
        if score < OUTLIER_SCORE_MIN {
            return false;
        }

        // The lower median lets the worse of two workers stand out.
        let mut scores: Vec<u32> = pool.map(Self::score).collect();
        scores.sort_unstable();
        let median = scores.get(scores.len().saturating_sub(1) / 2);
        median.is_some_and(|median| score >= OUTLIER_FACTOR * median)
    }

    /// Returns the latest defect if the worker keeps failing. An ejected worker gets few requests, so with
    /// `was_ejected`, it is enough that the last one failed.
    pub(crate) fn lasting_defect(&self, was_ejected: bool, now_us: u64) -> Option<Defect> {
        let series = self.current_series(&self.history.lock(), now_us)?;
        let has_last_failed = self.window.load(Ordering::Relaxed) & 1 == 1;

        let is_frequent = self.score() >= OUTLIER_SCORE_MIN || (was_ejected && has_last_failed);
        let is_lasting = series.last_us >= series.first_us + LASTING_US;
        (is_frequent && is_lasting).then_some(series.last_defect)
    }

    /// Forgets the failures, because they are old or the engine has restarted.
    pub(crate) fn reset(&self) {
        self.window.store(0, Ordering::Relaxed);
    }

    fn current_series(&self, history: &History, now_us: u64) -> Option<FailureSeries> {
        history
            .failures
            .filter(|series| self.score() > 0 && now_us < series.last_us + MEMORY_US)
    }

    /// Shifts the lowest `width` of `bits` into the window.
    fn push(&self, bits: u32, width: u32) {
        self.window
            .update(Ordering::Relaxed, Ordering::Relaxed, |window| {
                window << width | bits
            });
    }
}
