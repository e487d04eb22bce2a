//! [`Evidence`] weighs the engine failures that a request was involved in.

use std::collections::BTreeSet;
use std::fmt;

use covey_prompt::{Request, Work};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::random::mix;
use crate::workers::Worker;

/// After this many failures, a request is only sent as a trial.
pub(super) const FAILURES_BEFORE_TRIAL: usize = 2;
/// This many failed trials quarantine a request, even if each of them could be a coincidence.
const FAILED_TRIALS_MAX: usize = 3;

/// Identifies all copies of a request. It includes the tenant, so that no tenant can block another's requests (I14).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Fingerprint {
    pub(super) tenant: u64,
    pub(super) body_hash: u64,
}

impl Fingerprint {
    /// Returns `None` if the request does not run the model, or if its whole body is not known.
    pub(super) fn of(request: &Request) -> Option<Self> {
        match request.work {
            Work::Generation | Work::Computation => Some(Self {
                tenant: request.tenant.id,
                body_hash: request.body_hash?,
            }),
            Work::Information | Work::Administration => None,
        }
    }
}

impl fmt::Display for Fingerprint {
    /// Writes the ID that clients and operators see.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", mix(self.tenant) ^ self.body_hash)
    }
}

/// Identifies an engine on all gateways. Data-parallel ranks share the ID, because they crash together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct EngineId(pub(super) u64);

impl EngineId {
    pub(super) fn of(worker: &Worker) -> Self {
        Self(xxh3_64(worker.id().name().as_bytes()))
    }
}

/// A random ID for an attempt, unique across the mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct AttemptId(pub(super) u64);

/// How strongly an engine's crash points to a request that was running on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Weight {
    /// Any of the engine's requests could be the cause, or none.
    Weak,
    /// The request was on trial, but a rolling restart or another trial on the engine could be the cause.
    Medium,
    /// The request was on trial, and the engine failed at once or while two earlier engines were still down.
    Strong,
}

/// An attempt that failed in a way that a crash could explain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Strike {
    pub(super) request: Fingerprint,
    pub(super) attempt: AttemptId,
    pub(super) engine: EngineId,
    /// A hash of the engine's boot ID, or a random number if it has none. Copies of a request that fail in the same
    /// crash count once.
    pub(super) process: u16,
    pub(super) weight: Weight,
}

/// The strikes against one request.
#[derive(Debug)]
pub(super) struct Evidence {
    /// Strikes whose engines are known to have died.
    pub(super) confirmed: Vec<Strike>,
    /// Strikes whose engines are still being checked, at most one per engine.
    pub(super) unconfirmed: Vec<Strike>,
}

impl Evidence {
    /// Adds an unconfirmed strike, unless the same failure is already counted.
    pub(super) fn add_unconfirmed(&mut self, strike: Strike) {
        if self.confirmed.contains(&strike) {
            return;
        }

        match self
            .unconfirmed
            .iter_mut()
            .find(|known| known.engine == strike.engine)
        {
            Some(known) => known.weight = known.weight.max(strike.weight),
            None => self.unconfirmed.push(strike),
        }
    }

    pub(super) const fn strikes(&self) -> usize {
        self.confirmed.len() + self.unconfirmed.len()
    }

    /// Returns whether the health checks in progress could put the request in quarantine.
    pub(super) fn awaits_confirmation(&self) -> bool {
        !self.unconfirmed.is_empty()
            && is_conclusive(self.confirmed.iter().chain(&self.unconfirmed))
    }
}

/// Returns whether these strikes, once confirmed, justify a quarantine.
pub(super) fn is_conclusive<'a>(strikes: impl Iterator<Item = &'a Strike> + Clone) -> bool {
    let at_least = |weight| {
        let strikes = strikes.clone().filter(|strike| strike.weight >= weight);
        let crashes: BTreeSet<_> = strikes
            .map(|strike| (strike.engine, strike.process))
            .collect();
        crashes.len()
    };

    at_least(Weight::Weak) > FAILURES_BEFORE_TRIAL
        && (at_least(Weight::Strong) > 0 || at_least(Weight::Medium) >= FAILED_TRIALS_MAX)
}
