//! [`State`]: the quarantine's state machine. It decides whether an attempt may start, and learns from how it ends.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64;

use super::evidence::{
    AttemptId, EngineId, Evidence, FAILURES_BEFORE_TRIAL, Fingerprint, Strike, Weight,
};
use super::investigation::{Liveness, boot_id};
use super::ledger::Ledger;
use super::suspicions::{ISOLATION, OwnTrial, Stage, Suspicions, Trial, TrialCheck};
use crate::random::mix;
use crate::workers::{FleetSnapshot, Worker};

/// An engine that fails this soon after receiving a trial is unlikely to have failed by coincidence.
const IMMEDIATE_FAILURE: Duration = Duration::from_secs(1);
/// How long a trial waits for its health check. Some engines answer slowly when they are busy.
const TRIAL_CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Whether a request may be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Send,
    /// The answer depends on health checks or on another attempt, and will be known within seconds.
    Wait,
    /// The selected worker has failed its health check, so the request needs another one.
    Reselect,
    Quarantined {
        request: Fingerprint,
        remaining: Duration,
    },
}

/// What the end of an attempt says about its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttemptEnd {
    /// An engine completed the request, so the request is harmless.
    Served,
    /// The attempt failed in a way that a crash could explain.
    PossibleCrash,
    Inconclusive,
}

/// The quarantine's view of one attempt. Its lease keeps it, and hands it back when the attempt ends.
#[derive(Debug)]
pub(crate) struct Watch {
    pub(super) request: Fingerprint,
    pub(super) kind: AttemptKind,
    pub(super) sent: Duration,
    /// Whether the request already had strikes when the attempt started.
    pub(super) was_suspect: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AttemptKind {
    /// The attempt could not wait for a trial, as with a prefill worker or a proxy's own failover.
    Unscreened,
    /// The request had no strikes.
    Ordinary,
    /// The request had strikes, and is counted in [`State::retries`].
    Retry,
    Trial(AttemptId),
}

/// Everything that one gateway knows about suspicious requests.
#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) ledger: Ledger,
    pub(super) suspicions: Suspicions,
    /// How many requests with strikes this gateway is running on each engine.
    pub(super) retries: BTreeMap<EngineId, usize>,
    /// The workers whose health the caller has to check for a trial.
    pub(super) checks_wanted: Vec<Arc<Worker>>,
    /// The source of attempt IDs. It starts at a random number.
    pub(super) sequence: u64,
}

impl State {
    pub(super) fn is_empty(&self) -> bool {
        self.ledger.is_empty() && self.suspicions.is_empty() && self.retries.is_empty()
    }

    pub(super) fn has_changes(&self) -> bool {
        self.ledger.has_changes() || self.suspicions.has_changed
    }

    pub(super) fn evidence(&self, request: Fingerprint, now: Duration) -> Evidence {
        let mut evidence = Evidence {
            confirmed: self.ledger.strikes(request, now),
            unconfirmed: Vec::new(),
        };
        if !self.ledger.duration.is_zero() {
            for strike in self.suspicions.strikes(request) {
                evidence.add_unconfirmed(strike);
            }
        }
        evidence
    }

    /// Decides whether a request may look for a worker.
    pub(super) fn screen_request(&self, request: Fingerprint, now: Duration) -> Verdict {
        if let Some(remaining) = self.ledger.remaining(request, now) {
            Verdict::Quarantined { request, remaining }
        } else if self.evidence(request, now).awaits_confirmation() {
            Verdict::Wait
        } else {
            Verdict::Send
        }
    }

    /// Decides whether a request may be sent to its selected worker. Peers need `propagation` to hear of a trial.
    pub(super) fn screen_attempt(
        &mut self,
        watch: &mut Watch,
        worker: &Arc<Worker>,
        propagation: Duration,
        now: Duration,
    ) -> Verdict {
        watch.sent = now;
        let verdict = self.screen_request(watch.request, now);
        if verdict != Verdict::Send {
            return verdict;
        }

        let engine = EngineId::of(worker);
        match self.evidence(watch.request, now).strikes() {
            0 => self.set_kind(watch, engine, AttemptKind::Ordinary),
            1..FAILURES_BEFORE_TRIAL => self.set_kind(watch, engine, AttemptKind::Retry),
            _ => {
                let own = self.announce_trial(watch, engine, now);
                if now < own.since + propagation {
                    return Verdict::Wait;
                }
                if !self.has_surviving_trial(watch.request) {
                    return self.advance_trial(own, worker, now);
                }
                self.set_kind(watch, engine, AttemptKind::Retry);
            }
        }
        Verdict::Send
    }

    /// Returns the attempt's trial, and creates it on the first call.
    fn announce_trial(&mut self, watch: &mut Watch, engine: EngineId, now: Duration) -> OwnTrial {
        if let AttemptKind::Trial(attempt) = watch.kind
            && let Some(own) = self.suspicions.own_trial(attempt)
        {
            return own;
        }

        let attempt = self.next_attempt_id();
        let own = OwnTrial {
            trial: Trial {
                request: watch.request,
                attempt,
                engine,
                stage: Stage::Announced,
            },
            since: now,
            check: TrialCheck::NotRequested,
        };
        self.set_kind(watch, engine, AttemptKind::Trial(attempt));
        self.suspicions.set_trial(own);
        own
    }

    fn has_surviving_trial(&self, request: Fingerprint) -> bool {
        self.suspicions
            .trials()
            .any(|trial| trial.request == request && trial.stage == Stage::Survived)
    }

    /// Starts a trial once no other trial is in its way, and its engine has then passed a health check.
    fn advance_trial(&mut self, mut own: OwnTrial, worker: &Arc<Worker>, now: Duration) -> Verdict {
        let verdict = match own.check {
            TrialCheck::Done(Liveness::Dead) => Verdict::Reselect,
            _ if self.must_yield(&own, now) => {
                own.check = TrialCheck::NotRequested;
                Verdict::Wait
            }
            TrialCheck::NotRequested => {
                own.check = TrialCheck::RequestedAt(now);
                self.checks_wanted.push(Arc::clone(worker));
                Verdict::Wait
            }
            TrialCheck::RequestedAt(requested) if now < requested + TRIAL_CHECK_TIMEOUT => {
                Verdict::Wait
            }
            TrialCheck::RequestedAt(_) | TrialCheck::Done(Liveness::Alive) => {
                own.trial.stage = Stage::Running;
                own.since = now;
                Verdict::Send
            }
        };

        self.suspicions.set_trial(own);
        verdict
    }

    /// Returns whether another trial of the same request, or on the same engine, goes first. All gateways agree on the
    /// order. The wait for an engine is limited, because there can be far more trials than engines.
    fn must_yield(&self, own: &OwnTrial, now: Duration) -> bool {
        let wants_own_engine = now < own.since + ISOLATION;

        self.suspicions.trials().any(|other| {
            let goes_first = match other.stage {
                Stage::Announced => other.attempt < own.trial.attempt,
                Stage::Running => true,
                Stage::Survived => false,
            };
            let shares_engine = wants_own_engine && other.engine == own.trial.engine;
            goes_first && (other.request == own.trial.request || shares_engine)
        })
    }

    /// Changes an attempt's kind, and releases what was recorded for the previous kind.
    fn set_kind(&mut self, watch: &mut Watch, engine: EngineId, kind: AttemptKind) {
        match std::mem::replace(&mut watch.kind, kind) {
            AttemptKind::Unscreened | AttemptKind::Ordinary => {}
            AttemptKind::Trial(attempt) => self.suspicions.end_trial(attempt),
            AttemptKind::Retry => {
                let count = self.retries.remove(&engine).unwrap_or_default();
                if count > 1 {
                    self.retries.insert(engine, count - 1);
                }
            }
        }

        if kind == AttemptKind::Retry {
            *self.retries.entry(engine).or_default() += 1;
        }
    }

    pub(super) fn end_attempt(
        &mut self,
        mut watch: Watch,
        worker: &Arc<Worker>,
        end: AttemptEnd,
        fleet: &FleetSnapshot,
        now: Duration,
    ) {
        let engine = EngineId::of(worker);
        match end {
            AttemptEnd::Served => self.clear(watch.request),
            AttemptEnd::PossibleCrash if !self.ledger.duration.is_zero() => {
                let attempt = self.next_attempt_id();
                let process = boot_id(worker).map_or(attempt.0, |id| xxh3_64(id.as_bytes()));
                let strike = Strike {
                    request: watch.request,
                    attempt,
                    process: process as u16,
                    engine,
                    weight: self.weigh(&watch, engine, fleet, now),
                };
                self.suspicions.open(strike, worker, now);
            }
            AttemptEnd::PossibleCrash | AttemptEnd::Inconclusive => {}
        }

        self.set_kind(&mut watch, engine, AttemptKind::Ordinary);
    }

    fn weigh(
        &self,
        watch: &Watch,
        engine: EngineId,
        fleet: &FleetSnapshot,
        now: Duration,
    ) -> Weight {
        let evidence = self.evidence(watch.request, now);
        let is_trial = match watch.kind {
            AttemptKind::Trial(_) => true,
            AttemptKind::Unscreened => {
                watch.was_suspect && evidence.strikes() >= FAILURES_BEFORE_TRIAL
            }
            AttemptKind::Ordinary | AttemptKind::Retry => false,
        };
        if !is_trial {
            return Weight::Weak;
        }

        if now <= watch.sent + IMMEDIATE_FAILURE {
            return Weight::Strong;
        }

        // Other trials wait only briefly for an engine, so the culprit may have joined a long, harmless request.
        if self.suspicions.has_other_trial(watch.request, engine) {
            return Weight::Medium;
        }

        // A rolling restart can hit one long request three times, but it brings engines back before it stops more.
        let is_still_down = |strike: &&Strike| {
            fleet
                .workers()
                .any(|worker| worker.health().is_down() && EngineId::of(worker) == strike.engine)
        };
        let down = evidence
            .confirmed
            .iter()
            .filter(is_still_down)
            .chain(&evidence.unconfirmed);
        let engines_down = down
            .map(|strike| strike.engine)
            .collect::<BTreeSet<_>>()
            .len();
        if engines_down >= FAILURES_BEFORE_TRIAL {
            Weight::Strong
        } else {
            Weight::Medium
        }
    }

    /// Forgets the strikes against a request.
    pub(super) fn clear(&mut self, request: Fingerprint) {
        self.suspicions.dismiss(request);
        self.ledger.clear(request);
    }

    fn next_attempt_id(&mut self) -> AttemptId {
        self.sequence = self.sequence.wrapping_add(1);
        AttemptId(mix(self.sequence))
    }
}
