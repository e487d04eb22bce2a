//! [`Breaker`] is a worker's [circuit breaker](https://martinfowler.com/bliki/CircuitBreaker.html).
//!
//! A worker that fails at once always has a free slot, so it would attract requests and drain the queue. The breaker
//! reacts in two stages, whose rules are in [`Circuit`]:
//!
//! 1. Consecutive failures of any kind start a *backoff*. It is immediate and short, and needs no proof.
//! 2. A worker that stands far out from its pool is *ejected*, as in Envoy's
//!    [outlier detection](https://www.envoyproxy.io/docs/envoy/latest/intro/arch_overview/upstream/outlier). Cache
//!    affinity can send all of a client's bad requests to one worker, so only the failures that are
//!    [blamed](Breaker::blame) on the worker count.
//!
//! Upholds I14: a tenant can provoke failures, so each tenant has a circuit of its own. Upholds I20: the breaker changes
//! only where and when a request runs.

mod circuit;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use covey_prompt::Tenant;
use parking_lot::Mutex;

pub(crate) use self::circuit::Alternatives;
use self::circuit::{Circuit, PAUSE_MAX};
use crate::clock::Instant;
use crate::end::{End, Failure};

/// Client errors and empty answers are usually legitimate, and come in bursts, such as the samples of one prompt. So only
/// one in this interval is cross-checked or counted.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The numbers of results per worker from which a pool's failure rate is estimated. The higher estimate counts: the
/// long window is precise, and the short one notices at once if all workers start to fail.
const WINDOWS: [u32; 2] = [8, u64::BITS];

/// The tenants that a circuit applies to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scope {
    #[default]
    AllTenants,
    Tenant(u64),
}

impl Scope {
    /// Returns the tenants that are affected by this tenant's failures.
    pub(crate) const fn of(tenant: Tenant) -> Self {
        if tenant.is_single_tenant {
            Self::AllTenants
        } else {
            Self::Tenant(tenant.id)
        }
    }
}

/// A finished attempt, as the breaker sees it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub(crate) end: End,
    pub(crate) scope: Scope,
    pub(crate) ended_at: Instant,
}

/// The circuit breaker of one worker.
#[derive(Debug, Default)]
pub(crate) struct Breaker {
    /// Lets decisions skip the lock at a worker without recent failures.
    has_circuits: AtomicBool,
    /// Never held while another breaker is read.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    circuits: BTreeMap<Scope, Circuit>,
    results: Results,
    last_blamed: Option<Scope>,
    last_cross_check: Option<(Scope, Instant)>,
    /// Until this time, further empty answers are not counted.
    next_empty_at: Instant,
    last_disconnect_at: Option<Instant>,
    /// Failures before this time are explained by an outage or a restart.
    reset_at: Instant,
}

// The events.
impl Breaker {
    /// Records that an attempt starts.
    pub(crate) fn on_start(&self, scope: Scope, now: Instant) {
        self.update_existing(scope, |circuit| circuit.on_start(now));
    }

    /// Records that an attempt that began at `started_at` has produced output.
    pub(crate) fn on_output(&self, scope: Scope, started_at: Instant, now: Instant) {
        for scope in [scope, Scope::AllTenants] {
            self.update_existing(scope, |circuit| circuit.on_output(started_at, now));
        }
    }

    /// Records the end of an attempt.
    pub(crate) fn on_end(&self, sample: Sample, alternatives: impl FnOnce() -> Alternatives) {
        match sample.end {
            End::Completed => return self.update(|state| state.on_success(sample.ended_at)),
            // Health checks cover unreachable workers, and the other two say nothing about this worker.
            End::Aborted | End::Failed(Failure::Unreachable | Failure::Transfer { .. }) => return,
            End::Empty | End::Truncated | End::Failed(_) => {}
        }

        let has_streak = self.update(|state| state.on_failure(sample));
        if has_streak {
            let alternatives = alternatives();
            self.update_existing(sample.scope, |circuit| {
                circuit.back_off(sample.end, alternatives, sample.ended_at)
            });
        }
    }

    /// Counts a failure that the request has probably not caused. Returns the tenants for which the worker now stands
    /// out from its `peers`, the other workers of its pool.
    pub(crate) fn blame<'a>(
        &self,
        sample: Sample,
        peers: impl Iterator<Item = &'a Self>,
    ) -> Option<Scope> {
        let results: Vec<Results> = peers.map(|peer| peer.state.lock().results).collect();
        let [recent, overall] = WINDOWS.map(|window| failure_rate(&results, window));
        let pool_failure_rate = recent.max(overall);

        self.update(|state| state.blame(sample, pool_failure_rate))
    }

    /// Records that the worker has requests, but computes nothing.
    pub(crate) fn on_stall(&self, now: Instant) {
        self.update(|state| state.circuit(Scope::AllTenants, now).on_failure(now));
    }

    /// Makes [`Self::symptom`] report how the worker fails, if its failures have lasted for a while.
    pub(crate) fn report(&self, scope: Scope, symptom: End) {
        self.update_existing(scope, |circuit| circuit.report(symptom));
    }

    /// Records that another worker has served a request that this one failed. That rules out the request as the cause,
    /// so a worker that keeps failing is reported even if it belongs to a majority, which is not ejected.
    pub(crate) fn on_served_elsewhere(&self, failure: Sample) {
        self.update_existing(failure.scope, |circuit| {
            if circuit.keeps_failing() {
                circuit.report(failure.end);
            }
        });
    }

    /// Ejects a worker that has failed or stalled. Returns for how long, or `None` if it is ejected already.
    pub(crate) fn eject(&self, scope: Scope) -> Option<Duration> {
        self.state.lock().circuits.get_mut(&scope)?.eject()
    }

    /// Ends an ejection at once.
    pub(crate) fn readmit(&self, scope: Scope) {
        self.update_existing(scope, Circuit::readmit);
    }

    /// Forgets all failures so far, because the worker is down or is another engine now.
    pub(crate) fn reset(&self, now: Instant) {
        self.update(|state| {
            *state = State {
                reset_at: now,
                ..State::default()
            };
        });
    }

    /// Returns whether to *cross-check* a client error, which means trying the request on another worker.
    pub(crate) fn samples_client_error(&self, scope: Scope, now: Instant) -> bool {
        // Once the worker has failed a valid request, every cross-check is likely to save one.
        if self.any(scope, Circuit::is_blamed) {
            return true;
        }
        if !self.any(scope, |circuit| circuit.has_streak(now)) {
            return false;
        }

        let mut state = self.state.lock();
        let is_due = state
            .last_cross_check
            .is_none_or(|(last_scope, checked_at)| {
                last_scope != scope || now >= checked_at + SAMPLE_INTERVAL
            });
        if is_due {
            state.last_cross_check = Some((scope, now));
        }
        is_due
    }

    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        self.has_circuits
            .store(!state.circuits.is_empty(), Ordering::Relaxed);
        result
    }

    fn update_existing(&self, scope: Scope, change: impl FnOnce(&mut Circuit)) {
        if self.has_circuits.load(Ordering::Relaxed)
            && let Some(circuit) = self.state.lock().circuits.get_mut(&scope)
        {
            change(circuit);
        }
    }
}

// The queries.
impl Breaker {
    /// Returns whether the worker is not ejected. `random` decides whether a request is part of the ramp-up afterwards.
    pub(crate) fn admits(&self, scope: Scope, now: Instant, random: u64) -> bool {
        !self.any(scope, |circuit| !circuit.admits(now, random))
    }

    /// Returns whether a request that has not been queued should go to another worker.
    pub(crate) fn diverts_arrivals(&self, scope: Scope, now: Instant) -> bool {
        self.any(scope, |circuit| circuit.is_paused(false, now))
    }

    /// Returns whether queued requests have to avoid the worker, which last answered anything at `last_seen`.
    pub(super) fn holds_queue(&self, scope: Scope, last_seen: Instant, now: Instant) -> bool {
        if !self.has_circuits.load(Ordering::Relaxed) {
            return false;
        }

        // After a broken connection, wait for any sign of life.
        let last_disconnect = self.state.lock().last_disconnect_at;
        let may_be_dead = last_disconnect.is_some_and(|at| last_seen <= at && now < at + PAUSE_MAX);
        may_be_dead || self.any(scope, |circuit| circuit.is_paused(true, now))
    }

    /// Returns whether the worker is ejected, or has just failed several requests in a row.
    pub(crate) fn is_open(&self, scope: Scope, now: Instant) -> bool {
        self.any(scope, |circuit| {
            circuit.has_streak(now) || circuit.is_ejected(now)
        })
    }

    /// Returns whether the worker is ejected, or well on its way there.
    pub(crate) fn is_failing(&self, scope: Scope, now: Instant) -> bool {
        self.any(scope, |circuit| {
            circuit.is_failing(now) && !circuit.is_outdated(now)
        })
    }

    /// Returns how the worker fails, if that has been reported for any tenant.
    pub(super) fn symptom(&self, now: Instant) -> Option<End> {
        let state = self.state.lock();
        let circuits = state.circuits.values();
        circuits
            .filter(|circuit| !circuit.is_outdated(now))
            .find_map(|circuit| circuit.symptom)
    }

    /// Returns whether any circuit that applies to `scope` passes a test.
    fn any(&self, scope: Scope, test: impl Fn(&Circuit) -> bool) -> bool {
        if !self.has_circuits.load(Ordering::Relaxed) {
            return false;
        }

        let state = self.state.lock();
        [scope, Scope::AllTenants]
            .iter()
            .filter_map(|scope| state.circuits.get(scope))
            .any(test)
    }
}

impl State {
    fn on_success(&mut self, now: Instant) {
        self.results.push(false);

        // The pool's failure rate covers all tenants, so any tenant's success speaks for the worker.
        self.circuits.retain(|_, circuit| {
            circuit.on_success();
            !circuit.has_recovered(now)
        });
    }

    /// Returns whether the worker has now failed several of the tenant's requests in a row.
    fn on_failure(&mut self, sample: Sample) -> bool {
        // A flood of invalid requests must not make a broken worker look normal.
        if sample.end.suggests_defect() {
            self.results.push(true);
        }
        if sample.end == End::Failed(Failure::Broken) {
            self.last_disconnect_at = Some(sample.ended_at);
        }

        let circuit = self.circuit(sample.scope, sample.ended_at);
        circuit.on_failure(sample.ended_at);
        circuit.has_streak(sample.ended_at)
    }

    fn blame(&mut self, sample: Sample, pool_failure_rate: f64) -> Option<Scope> {
        if sample.ended_at < self.reset_at {
            return None;
        }

        if sample.end == End::Empty {
            if sample.ended_at < self.next_empty_at {
                return None;
            }
            self.next_empty_at = sample.ended_at + SAMPLE_INTERVAL;
        }

        let own = self.circuit(sample.scope, sample.ended_at);
        let stands_out = own.blame(pool_failure_rate);

        // A failure concerns all tenants only if the previous one was another tenant's. No tenant can cause that alone.
        let previous = self.last_blamed.replace(sample.scope);
        if previous.is_some_and(|previous| previous != sample.scope) {
            let shared = self.circuit(Scope::AllTenants, sample.ended_at);
            shared.on_failure(sample.ended_at);
            if shared.blame(pool_failure_rate) {
                return Some(Scope::AllTenants);
            }
        }
        stands_out.then_some(sample.scope)
    }

    fn circuit(&mut self, scope: Scope, now: Instant) -> &mut Circuit {
        self.circuits.retain(|_, circuit| !circuit.is_outdated(now));
        self.circuits
            .entry(scope)
            .or_insert_with(|| Circuit::new(now))
    }
}

/// A worker's latest results, with which the pool's other workers are compared.
#[derive(Clone, Copy, Debug, Default)]
struct Results {
    /// Each set bit is a failure, and the lowest bit is the newest result.
    bits: u64,
    len: u32,
}

impl Results {
    fn push(&mut self, is_failure: bool) {
        self.bits = self.bits << 1 | u64::from(is_failure);
        self.len = u64::BITS.min(self.len + 1);
    }
}

/// Returns the share of failures among the last `window` results of each worker.
fn failure_rate(workers: &[Results], window: u32) -> f64 {
    // The extra failure keeps a pool with few results from looking flawless.
    let mut failures = 1;
    let mut total = 1;
    for results in workers {
        failures += (results.bits << (u64::BITS - window)).count_ones();
        total += results.len.min(window);
    }
    f64::from(failures) / f64::from(total)
}
