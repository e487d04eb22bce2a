//! [`Outliers`] compares a worker's [circuit breaker](super::breaker) with those of its pool, and ejects the worker.
//!
//! At most half of a pool is ejected, like with Envoy's `max_ejection_percent`.

use tracing::warn;

use super::breaker::{Breaker, Sample, Scope};
use super::pool::Pool;
use super::snapshot::FleetSnapshot;
use super::worker::Worker;
use crate::clock::Instant;

/// Outlier detection for one pool.
pub(crate) struct Outliers<'a> {
    pub(crate) fleet: &'a FleetSnapshot,
    pub(crate) pool: &'a Pool,
    /// If `false`, outliers are only reported.
    pub(crate) may_eject: bool,
    pub(crate) now: Instant,
}

impl Outliers<'_> {
    /// Counts a failure against a worker, and ejects the worker if it stands far out from its pool.
    pub(crate) fn blame(&self, worker: &Worker, sample: Sample) {
        let Some(scope) = worker.breaker.blame(sample, self.peers(worker)) else {
            return;
        };
        if self.is_majority_failing(worker, scope) {
            return self.readmit_all(scope);
        }

        worker.breaker.report(scope, sample.end);
        let symptom = sample.end.symptom();
        let reason = format!("fails far more requests than its pool ({symptom})");
        self.eject(worker, scope, &reason);
    }

    /// Ejects a stalled worker. The stall ends when its clients give up, and only a new request can show whether the
    /// worker has recovered. The ejection makes such requests rare.
    pub(crate) fn on_stall(&self, worker: &Worker) {
        if self.is_majority_failing(worker, Scope::AllTenants) {
            return self.readmit_all(Scope::AllTenants);
        }

        worker.breaker.on_stall(self.now);
        self.eject(
            worker,
            Scope::AllTenants,
            "has requests and computes nothing",
        );
    }

    /// Returns whether more than half of the pool is failing. Then the requests are at fault, or no worker is better.
    fn is_majority_failing(&self, worker: &Worker, scope: Scope) -> bool {
        let failing_peers = self
            .peers(worker)
            .filter(|peer| peer.is_failing(scope, self.now));
        2 * (1 + failing_peers.count()) > self.pool.workers().len()
    }

    fn readmit_all(&self, scope: Scope) {
        for worker in self.fleet.resolve(self.pool.workers()) {
            worker.breaker.readmit(scope);
        }
    }

    fn eject(&self, worker: &Worker, scope: Scope, reason: &str) {
        if !self.may_eject {
            return;
        }
        let Some(duration) = worker.breaker.eject(scope) else {
            return;
        };

        let whom = match scope {
            Scope::AllTenants => "",
            Scope::Tenant(_) => ", only for the API key that sent them",
        };
        warn!(worker = %worker.id(), ?duration, "a worker {reason}: it is ejected for some time{whom}");
    }

    fn peers(&self, worker: &Worker) -> impl Iterator<Item = &Breaker> {
        self.fleet
            .resolve(self.pool.workers())
            .filter(|peer| peer.no() != worker.no())
            .map(|peer| &peer.breaker)
    }
}
