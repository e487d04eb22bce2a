//! [`Quarantine`] stops a request that crashes engines (a "query of death") from taking down the fleet through retries.
//!
//! 1. An attempt that fails like a crash is a *strike* against its request. A crash can look exactly like overload, so
//!    the strike counts at once, on all gateways. Health checks and boot IDs then confirm or dismiss it.
//! 2. A request with two strikes is only sent as a *trial*: it is announced to the peers first, its engine must pass a
//!    fresh health check, and it shares that engine with no other trial. This separates the culprit from bystanders.
//! 3. If the trial fails too, the request waits for the health checks. Three confirmed crashes quarantine it.
//!
//! A completed response clears all strikes. While no request has any, a request costs one hash of its body and a few
//! atomic loads.

mod evidence;
mod investigation;
mod ledger;
mod state;
mod suspicions;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;
use std::time::Duration;

use covey_crdt::id::ReplicaId;
use covey_crdt::mutant;
use covey_prompt::Request;
use parking_lot::Mutex;
use tracing::{info, warn};

use self::evidence::{EngineId, Fingerprint};
use self::investigation::Liveness;
pub(crate) use self::state::{AttemptEnd, Verdict, Watch};
use self::state::{AttemptKind, State};
use crate::clock::Clock;
use crate::mesh::{MeshLink, Registers, Topic};
use crate::probes::Probe;
use crate::random::mix;
use crate::workers::{Check, Fleet, Worker, WorkerNo};

/// The time allowed for a register to reach all peers and for theirs to come back.
const PROPAGATION: Duration = Duration::from_millis(150);
/// The shortest pause between two rounds of probes for the engines under investigation.
const ROUND_INTERVAL: Duration = Duration::from_millis(400);

/// A request that all gateways refuse, because it has crashed engines.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct QuarantinedRequest {
    /// A hash of the tenant and the request body. The client's error message and the logs contain the same ID.
    pub id: String,
    /// The ID of the tenant that sent the request.
    pub tenant: u64,
    /// The names of the engines that crashed, as far as this gateway lists them.
    pub workers: Vec<String>,
    /// The time until the quarantine ends.
    pub remaining: Duration,
}

/// One gateway's part of the mesh-wide quarantine.
pub struct Quarantine {
    state: Mutex<State>,
    /// Whether `state` holds anything. If not, requests skip the lock.
    is_active: AtomicBool,
    /// The waiting requests, which ask again after the next tick.
    waiters: Mutex<Vec<Waker>>,
    rounds: Mutex<Rounds>,
    fleet: Arc<Fleet>,
    clock: Clock,
}

/// The state of the periodic work.
#[derive(Default)]
struct Rounds {
    next: Duration,
    /// The requests whose quarantine has been logged.
    logged: BTreeSet<Fingerprint>,
}

impl Quarantine {
    pub(crate) fn new(fleet: &Arc<Fleet>, clock: &Clock, seed: u64, duration: Duration) -> Self {
        let mut state = State {
            sequence: mix(seed) ^ clock.unix_ms(),
            ..State::default()
        };
        state.ledger.duration = duration;

        Self {
            state: Mutex::new(state),
            is_active: AtomicBool::new(false),
            waiters: Mutex::default(),
            rounds: Mutex::default(),
            fleet: Arc::clone(fleet),
            clock: clock.clone(),
        }
    }

    /// Returns the quarantined requests.
    #[must_use]
    pub fn entries(&self) -> Vec<QuarantinedRequest> {
        let quarantined = self.state.lock().ledger.quarantined(self.now());
        quarantined
            .into_iter()
            .map(|(request, remaining)| self.describe(request, remaining))
            .collect()
    }

    /// Releases the request with this ID on all gateways. Returns `false` if no such request is quarantined.
    pub fn clear(&self, id: &str) -> bool {
        let was_quarantined = self.update(|state, now| {
            let mut quarantined = state.ledger.quarantined(now).into_keys();
            let Some(request) = quarantined.find(|request| request.to_string() == id) else {
                return false;
            };
            state.clear(request);
            true
        });

        self.fleet.tick_wanted.raise();
        was_quarantined
    }

    fn describe(&self, request: Fingerprint, remaining: Duration) -> QuarantinedRequest {
        let strikes = self.state.lock().ledger.strikes(request, self.now());
        let fleet = self.fleet.snapshot();
        let workers: BTreeSet<String> = fleet
            .workers()
            .filter(|worker| {
                strikes
                    .iter()
                    .any(|strike| strike.engine == EngineId::of(worker))
            })
            .map(|worker| worker.id().name().to_owned())
            .collect();

        QuarantinedRequest {
            id: request.to_string(),
            tenant: request.tenant,
            workers: workers.into_iter().collect(),
            remaining,
        }
    }

    /// Decides whether a request may look for a worker.
    pub(crate) fn screen_request(&self, request: &Request) -> Verdict {
        match self.fingerprint_if_active(request) {
            Some(request) => self.state.lock().screen_request(request, self.now()),
            None => Verdict::Send,
        }
    }

    /// Returns whether a request has any strikes.
    pub(crate) fn is_suspect(&self, request: &Request) -> bool {
        self.fingerprint_if_active(request)
            .is_some_and(|request| self.state.lock().evidence(request, self.now()).strikes() > 0)
    }

    /// Returns the `candidates` that suit a request with strikes better than `chosen` does, best first. They are less
    /// likely to crash, or run fewer such requests.
    pub(crate) fn safer_workers(
        &self,
        chosen: &Worker,
        mut candidates: Vec<&Arc<Worker>>,
    ) -> Vec<WorkerNo> {
        let state = self.state.lock();
        let endangered = state.suspicions.endangered_engines();
        let risk = |worker: &Worker| {
            let engine = EngineId::of(worker);
            (endangered.contains(&engine), state.retries.get(&engine))
        };

        let chosen_risk = risk(chosen);
        candidates.retain(|worker| risk(worker) < chosen_risk);
        candidates.sort_by_cached_key(|worker| risk(worker));
        candidates.iter().map(|worker| worker.no()).collect()
    }

    /// Starts watching an attempt. Returns `None` if its failure would say nothing about the request.
    pub(crate) fn watch(&self, request: &Request, worker: &Worker, now_us: u64) -> Option<Watch> {
        if worker.health().is_down() {
            return None;
        }

        Some(Watch {
            request: Fingerprint::of(request)?,
            kind: AttemptKind::Unscreened,
            was_suspect: self.is_suspect(request),
            sent: Duration::from_micros(now_us),
        })
    }

    /// Decides whether a request may be sent to its selected worker.
    pub(crate) fn screen_attempt(
        &self,
        watch: &mut Watch,
        worker: &Arc<Worker>,
        link: &MeshLink,
    ) -> Verdict {
        if !self.is_active() {
            watch.kind = AttemptKind::Ordinary;
            return Verdict::Send;
        }

        self.update_and_publish(link, |state, now| {
            state.screen_attempt(watch, worker, propagation(link), now)
        })
    }

    /// Records the end of an attempt.
    pub(crate) fn end_attempt(
        &self,
        watch: Watch,
        worker: &Arc<Worker>,
        mut end: AttemptEnd,
        link: &MeshLink,
    ) {
        if end == AttemptEnd::PossibleCrash && !self.is_in_service(worker, link) {
            end = AttemptEnd::Inconclusive;
        }

        if end == AttemptEnd::PossibleCrash || self.is_active() {
            let fleet = self.fleet.peek();
            self.update_and_publish(link, |state, now| {
                state.end_attempt(watch, worker, end, &fleet, now)
            });
        }
    }

    /// Returns `false` if the worker is still starting, or is being stopped on purpose.
    fn is_in_service(&self, worker: &Worker, link: &MeshLink) -> bool {
        worker.health().was_up()
            && self.fleet.peek().is_listed(worker.no())
            && !worker.is_drained()
            && link.drain(worker.id()).is_none()
    }

    /// Returns how long to delay a request's error response, so that its strikes reach the peers before its retry does.
    pub(crate) fn error_delay(&self, request: &Request, link: &MeshLink) -> Duration {
        match self.fingerprint_if_active(request) {
            Some(request) if self.state.lock().suspicions.is_investigating(request) => {
                propagation(link)
            }
            Some(_) | None => Duration::ZERO,
        }
    }

    /// Applies one of this gateway's own health checks, after the worker's health has been updated.
    pub(crate) fn record_check(
        &self,
        worker: &Worker,
        check: Check,
        is_up_at_peers: bool,
        link: &MeshLink,
    ) {
        if !self.is_active() {
            return;
        }

        let liveness = match check {
            Check::Passed => Liveness::Alive,
            // A slow engine is not failing while it makes progress.
            Check::TimedOut { .. } if !worker.health().is_failing() => Liveness::Alive,
            Check::TimedOut { .. } | Check::Failed => Liveness::Dead,
        };
        self.update_and_publish(link, |state, now| {
            for strike in state
                .suspicions
                .record_check(worker, liveness, is_up_at_peers, now)
            {
                state.ledger.add(strike, now);
            }
        });
    }

    /// Wakes a request that was told to wait at the next tick.
    pub(crate) fn wake_at_tick(&self, waker: &Waker) {
        self.waiters.lock().push(waker.clone());
        self.fleet.tick_wanted.raise();
    }

    pub(crate) fn wake_all(&self) {
        let waiters = std::mem::take(&mut *self.waiters.lock());
        waiters.into_iter().for_each(Waker::wake);
    }

    /// Applies the configured `duration`, wakes the waiting requests, and does the periodic work if it is due.
    pub(crate) fn tick(&self, duration: Duration, link: &MeshLink) {
        self.update_and_publish(link, |state, now| {
            state.ledger.duration = duration;
            state.ledger.refresh(now);
        });
        self.wake_all();

        let mut rounds = self.rounds.lock();
        if self.now() < rounds.next {
            return;
        }
        rounds.next = self.now() + ROUND_INTERVAL;

        let investigated = self.update_and_publish(link, |state, now| {
            state.suspicions.expire(now);
            state.suspicions.investigated_workers()
        });
        for worker in investigated {
            worker.request_probe(Probe::Health);
            worker.request_probe(Probe::Metrics);
        }
        self.log_changes(&mut rounds.logged);
    }

    fn log_changes(&self, logged: &mut BTreeSet<Fingerprint>) {
        let quarantined = self.state.lock().ledger.quarantined(self.now());
        for request in logged.extract_if(.., |request| !quarantined.contains_key(request)) {
            info!(id = %request, "a request is no longer quarantined");
        }

        for (request, remaining) in quarantined {
            if logged.insert(request) {
                warn!(
                    id = %request,
                    workers = self.describe(request, remaining).workers.join(","),
                    remaining_s = remaining.as_secs(),
                    "a request is quarantined because it crashed engines: check their logs, and see `covey quarantine list`"
                );
            }
        }
    }

    /// Applies a peer's [`Topic::Crashes`] register.
    pub(crate) fn receive_crashes(&self, value: &[u8]) {
        if mutant::is_active("crashes-not-shared") {
            return;
        }

        self.update(|state, now| state.ledger.receive(value, now));
        self.fleet.tick_wanted.raise();
    }

    /// Applies a peer's [`Topic::Suspicions`] register.
    pub(crate) fn receive_suspicions(&self, peer: ReplicaId, value: &[u8]) {
        self.update(|state, now| state.suspicions.receive(peer, value, now));
    }

    /// Encodes the changed registers. The mesh thread calls this, so a burst of failures is encoded only once.
    pub(crate) fn write_registers(&self, registers: &Registers) {
        if !self.is_active() {
            return;
        }

        self.update(|state, now| {
            state.ledger.publish_changes(now, |shard, value| {
                registers.set(Topic::Crashes(shard), value);
            });
            if std::mem::take(&mut state.suspicions.has_changed) {
                registers.set(Topic::Suspicions, state.suspicions.register());
            }
        });
    }

    fn update<T>(&self, change: impl FnOnce(&mut State, Duration) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state, self.now());
        self.is_active
            .store(!state.is_empty() || state.has_changes(), Ordering::Release);
        let checks_wanted = std::mem::take(&mut state.checks_wanted);
        drop(state);

        for worker in checks_wanted {
            worker.request_probe(Probe::Health);
        }
        result
    }

    /// Like [`Self::update`], but also wakes the mesh thread if there is something to publish.
    fn update_and_publish<T>(
        &self,
        link: &MeshLink,
        change: impl FnOnce(&mut State, Duration) -> T,
    ) -> T {
        let mut has_changes = false;
        let result = self.update(|state, now| {
            let result = change(state, now);
            has_changes = state.has_changes();
            result
        });

        if has_changes {
            link.load_changed();
        }
        result
    }

    fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }

    fn fingerprint_if_active(&self, request: &Request) -> Option<Fingerprint> {
        if self.is_active() {
            Fingerprint::of(request)
        } else {
            None
        }
    }

    fn now(&self) -> Duration {
        Duration::from_micros(self.clock.now_us())
    }
}

/// Returns how long to wait for the peers, which is zero for a single gateway.
fn propagation(link: &MeshLink) -> Duration {
    if link.view().gateways() > 1 || link.view().is_partitioned() {
        PROPAGATION
    } else {
        Duration::ZERO
    }
}
