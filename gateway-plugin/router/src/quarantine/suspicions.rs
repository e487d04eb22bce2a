//! [`Suspicions`]: the unconfirmed strikes and the trials of all gateways.
//!
//! This is short-lived soft state. Each gateway publishes only its own, and a new register replaces the previous one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::ReplicaId;
use serde::{Deserialize, Serialize};

use super::evidence::{AttemptId, EngineId, Fingerprint, Strike, Weight};
use super::investigation::{INVESTIGATION_TIMEOUT, Investigation, Liveness};
use crate::mesh::{VALUE_BYTES_MAX, encode};
use crate::workers::Worker;

/// The number of requests under investigation at one gateway. One tenant can use half of them.
const REQUESTS_MAX: usize = 4_096;
const PUBLISHED_STRIKES_MAX: usize = 256;
const PUBLISHED_TRIALS_MAX: usize = 64;
const ROW_BYTES_MAX: usize = 50;
const _: () =
    assert!((PUBLISHED_STRIKES_MAX + PUBLISHED_TRIALS_MAX) * ROW_BYTES_MAX < VALUE_BYTES_MAX);

/// How long a running trial keeps copies of its request, and other trials on its engine, waiting.
pub(super) const ISOLATION: Duration = Duration::from_secs(3);

/// An attempt that tests whether a request crashes a healthy engine.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Trial {
    pub(super) request: Fingerprint,
    pub(super) attempt: AttemptId,
    pub(super) engine: EngineId,
    pub(super) stage: Stage,
}

/// The progress of a trial.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Stage {
    /// The request has a worker, but has not been sent.
    Announced,
    Running,
    /// The request has been running for longer than [`ISOLATION`].
    Survived,
}

/// One of this gateway's trials.
#[derive(Clone, Copy, Debug)]
pub(super) struct OwnTrial {
    pub(super) trial: Trial,
    /// When the trial entered its stage.
    pub(super) since: Duration,
    pub(super) check: TrialCheck,
}

/// The health check that precedes a trial.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TrialCheck {
    NotRequested,
    RequestedAt(Duration),
    Done(Liveness),
}

/// The value of a gateway's register.
#[derive(Debug, Serialize, Deserialize)]
struct Published {
    strikes: Vec<Strike>,
    trials: Vec<Trial>,
}

#[derive(Debug)]
struct Peer {
    /// The strikes are sorted by request.
    published: Published,
    received: Duration,
}

/// The unconfirmed strikes and the trials. All times are measured from the start of the router's clock.
#[derive(Debug, Default)]
pub(super) struct Suspicions {
    investigations: BTreeMap<Fingerprint, Vec<Investigation>>,
    /// Each trial belongs to a lease, which bounds their number.
    trials: BTreeMap<AttemptId, OwnTrial>,
    peers: BTreeMap<ReplicaId, Peer>,
    pub(super) has_changed: bool,
}

impl Suspicions {
    pub(super) fn is_empty(&self) -> bool {
        self.investigations.is_empty() && self.trials.is_empty() && self.peers.is_empty()
    }

    /// Starts to investigate a strike, unless too many requests are under investigation.
    pub(super) fn open(&mut self, strike: Strike, worker: &Arc<Worker>, now: Duration) {
        if !self.has_space_for(strike.request) {
            return;
        }

        let open = self.investigations.entry(strike.request).or_default();
        match open
            .iter_mut()
            .find(|known| known.strike.engine == strike.engine)
        {
            Some(_) if strike.weight == Weight::Weak => return,
            Some(known) => known.strike.weight = known.strike.weight.max(strike.weight),
            None => open.push(Investigation::new(strike, worker, now)),
        }
        self.has_changed = true;
    }

    fn has_space_for(&self, request: Fingerprint) -> bool {
        if self.investigations.len() < REQUESTS_MAX / 2 || self.is_investigating(request) {
            return true;
        }

        let of_tenant = self
            .investigations
            .keys()
            .filter(|known| known.tenant == request.tenant);
        self.investigations.len() < REQUESTS_MAX && of_tenant.count() < REQUESTS_MAX / 2
    }

    pub(super) fn is_investigating(&self, request: Fingerprint) -> bool {
        self.investigations.contains_key(&request)
    }

    /// Drops this gateway's strikes against a request.
    pub(super) fn dismiss(&mut self, request: Fingerprint) {
        self.has_changed |= self.investigations.remove(&request).is_some();
    }

    /// Applies an engine's health check, and returns the strikes that it confirms.
    pub(super) fn record_check(
        &mut self,
        worker: &Worker,
        check: Liveness,
        is_up_at_peers: bool,
        now: Duration,
    ) -> Vec<Strike> {
        let engine = EngineId::of(worker);
        for own in self.trials.values_mut() {
            if own.trial.engine == engine && own.check != TrialCheck::NotRequested {
                own.check = TrialCheck::Done(check);
            }
        }

        // An engine that the other gateways can reach has not crashed (I19).
        if check == Liveness::Dead && is_up_at_peers {
            return Vec::new();
        }

        let mut confirmed = Vec::new();
        self.retain_investigations(|investigation| {
            if investigation.worker.no() != worker.no() {
                return true;
            }

            let result = investigation.record_check(check, now);
            if result == Some(Liveness::Dead) {
                confirmed.push(investigation.strike);
            }
            result.is_none()
        });
        confirmed
    }

    fn retain_investigations(&mut self, mut keep: impl FnMut(&mut Investigation) -> bool) {
        self.investigations.retain(|_, open| {
            let before = open.len();
            open.retain_mut(&mut keep);
            self.has_changed |= open.len() < before;
            !open.is_empty()
        });
    }

    /// Applies the timeouts. A frozen peer's register expires too, so that it cannot hold up requests.
    pub(super) fn expire(&mut self, now: Duration) {
        self.retain_investigations(|investigation| {
            now < investigation.opened + INVESTIGATION_TIMEOUT
        });
        self.peers
            .retain(|_, peer| now < peer.received + INVESTIGATION_TIMEOUT);

        // A live peer would have reported progress by now. Trials that have survived hold up nothing, so they stay.
        for peer in self.peers.values_mut() {
            if now >= peer.received + 2 * ISOLATION {
                peer.published
                    .trials
                    .retain(|trial| trial.stage == Stage::Survived);
            }
        }

        for own in self.trials.values_mut() {
            if own.trial.stage == Stage::Running && now >= own.since + ISOLATION {
                own.trial.stage = Stage::Survived;
                own.since = now;
                self.has_changed = true;
            }
        }
    }

    /// Returns the workers that this gateway has to check.
    pub(super) fn investigated_workers(&self) -> Vec<Arc<Worker>> {
        let open = self.investigations.values().flatten();
        let workers: BTreeMap<_, _> = open.map(|open| (open.worker.no(), &open.worker)).collect();
        workers.into_values().cloned().collect()
    }

    /// Returns all gateways' unconfirmed strikes against a request.
    pub(super) fn strikes(&self, request: Fingerprint) -> impl Iterator<Item = Strike> {
        let own = self.investigations.get(&request).into_iter().flatten();
        let of_peers = self.peers.values().flat_map(move |peer| {
            let strikes = &peer.published.strikes;
            let first = strikes.partition_point(|strike| strike.request < request);
            strikes[first..]
                .iter()
                .take_while(move |strike| strike.request == request)
        });
        own.map(|open| open.strike).chain(of_peers.copied())
    }

    /// Returns the engines that may have crashed, or that a trial may be about to crash.
    pub(super) fn endangered_engines(&self) -> BTreeSet<EngineId> {
        let mut engines: BTreeSet<_> = self.trials().map(|trial| trial.engine).collect();
        engines.extend(self.all_strikes().map(|strike| strike.engine));
        engines
    }

    /// Returns whether a different request is on trial at an engine, or has just failed its trial there. An announced
    /// trial counts too, because a crash can arrive before the news that a peer has started it.
    pub(super) fn has_other_trial(&self, request: Fingerprint, engine: EngineId) -> bool {
        let current = self.trials().map(|trial| (trial.request, trial.engine));
        let failed = self
            .all_strikes()
            .filter(|strike| strike.weight > Weight::Weak)
            .map(|strike| (strike.request, strike.engine));

        current
            .chain(failed)
            .any(|(other, other_engine)| other != request && other_engine == engine)
    }

    /// Returns the unconfirmed strikes of all gateways.
    fn all_strikes(&self) -> impl Iterator<Item = &Strike> {
        let own = self
            .investigations
            .values()
            .flatten()
            .map(|open| &open.strike);
        let of_peers = self.peers.values().flat_map(|peer| &peer.published.strikes);
        own.chain(of_peers)
    }

    /// Returns the trials of all gateways.
    pub(super) fn trials(&self) -> impl Iterator<Item = &Trial> {
        let of_peers = self.peers.values().flat_map(|peer| &peer.published.trials);
        self.trials.values().map(|own| &own.trial).chain(of_peers)
    }

    pub(super) fn own_trial(&self, attempt: AttemptId) -> Option<OwnTrial> {
        self.trials.get(&attempt).copied()
    }

    pub(super) fn set_trial(&mut self, own: OwnTrial) {
        let before = self.trials.insert(own.trial.attempt, own);
        self.has_changed |= before.is_none_or(|before| before.trial.stage != own.trial.stage);
    }

    pub(super) fn end_trial(&mut self, attempt: AttemptId) {
        self.has_changed |= self.trials.remove(&attempt).is_some();
    }

    /// Replaces a peer's suspicions. A withdrawn or unreadable register removes them.
    pub(super) fn receive(&mut self, peer: ReplicaId, value: &[u8], now: Duration) {
        let Ok(mut published) = rmp_serde::from_slice::<Published>(value) else {
            self.peers.remove(&peer);
            return;
        };

        published.strikes.sort_by_key(|strike| strike.request);
        self.peers.insert(
            peer,
            Peer {
                published,
                received: now,
            },
        );
    }

    /// Encodes this gateway's register. If space is short, the requests that are closest to a quarantine come first.
    pub(super) fn register(&self) -> Option<Arc<[u8]>> {
        if self.investigations.is_empty() && self.trials.is_empty() {
            return None;
        }

        let mut requests: Vec<_> = self.investigations.values().collect();
        requests.sort_by_cached_key(|open| {
            let weight = open.iter().map(|open| open.strike.weight).max();
            Reverse((weight, open.len(), open.last().map(|newest| newest.opened)))
        });
        let strikes = requests.into_iter().flatten().map(|open| open.strike);

        let mut trials: Vec<_> = self.trials.values().map(|own| own.trial).collect();
        trials.sort_by_key(|trial| (trial.stage != Stage::Running, trial.stage));
        trials.truncate(PUBLISHED_TRIALS_MAX);

        Some(encode(&Published {
            strikes: strikes.take(PUBLISHED_STRIKES_MAX).collect(),
            trials,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frozen_peers_trials_soon_stop_holding_up_requests() {
        let trials = [Stage::Announced, Stage::Running, Stage::Survived].map(|stage| Trial {
            request: Fingerprint {
                tenant: 0,
                body_hash: 0,
            },
            attempt: AttemptId(stage as u64),
            engine: EngineId(0),
            stage,
        });
        let register = encode(&Published {
            strikes: Vec::new(),
            trials: trials.to_vec(),
        });
        let mut suspicions = Suspicions::default();
        suspicions.receive(ReplicaId(1), &register, Duration::ZERO);

        suspicions.expire(ISOLATION);
        assert_eq!(suspicions.trials().count(), 3);

        suspicions.expire(2 * ISOLATION);
        let stages: Vec<_> = suspicions.trials().map(|trial| trial.stage).collect();
        assert_eq!(stages, [Stage::Survived]);
    }
}
