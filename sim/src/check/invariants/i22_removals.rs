//! I22: a fault of the mesh never removes a worker or ends its drain.
//!
//! A removal discards the worker's coverage and drain, and raises its incarnation. Every removal that a gateway writes
//! is compared with the worker lists that the gateways were really given. The check of I5 rejects all other
//! incarnations that neither an engine nor an operator caused.

use std::collections::BTreeMap;

use covey_crdt::id::WorkerId;

use super::Violation;

/// Two gateways that have been linked for this long must know each other's worker lists.
pub(crate) const LEARN_US: u64 = 10_000_000;
/// I22 does not apply to a replica with this many workers, which has to make room for new ones.
const CROWDED_WORKERS: u64 = 3_584;

/// A gateway's index, and the time since which the gateway has listed a worker.
pub(crate) type Lister = (usize, u64);

/// The worker list of one gateway process, and what has been taken off it.
#[derive(Clone, Debug, Default)]
pub(crate) struct WorkerList {
    /// When each listed worker was added.
    pub(crate) listed: BTreeMap<WorkerId, u64>,
    /// The workers in the gateway's own zone that it has stopped listing.
    pub(crate) dropped: BTreeMap<WorkerId, Dropped>,
}

/// A gateway's first-hand evidence that a worker has left.
#[derive(Clone, Debug)]
pub(crate) struct Dropped {
    pub(crate) at_us: u64,
    /// The peers that were in touch with the gateway afterwards, and still listed the worker.
    pub(crate) disputed_by: Vec<Lister>,
}

impl WorkerList {
    pub(crate) fn add(&mut self, worker: &WorkerId, now_us: u64) {
        if !self.listed.contains_key(worker) {
            self.listed.insert(worker.clone(), now_us);
            self.dropped.remove(worker);
        }
    }

    /// Takes a worker off the list. Only a worker in the gateway's own zone leaves evidence.
    pub(crate) fn remove(&mut self, worker: &WorkerId, is_local: bool, now_us: u64) {
        if self.listed.remove(worker).is_some() && is_local {
            let dropped = Dropped {
                at_us: now_us,
                disputed_by: Vec::new(),
            };
            self.dropped.insert(worker.clone(), dropped);
        }
    }
}

/// The circumstances in which a gateway removed a worker or its drain without an operator's command.
pub(crate) struct Removal<'a> {
    pub(crate) gateway: usize,
    pub(crate) worker: &'a WorkerId,
    /// Whether the worker stays and has lost only its drain, which no worker list can justify.
    pub(crate) is_drain_only: bool,
    /// The gateway's evidence, if it has any.
    pub(crate) dropped: Option<&'a Dropped>,
    /// The running gateways that list the worker.
    pub(crate) listers: Vec<Lister>,
    /// The number of workers that remain in the gateway's replica.
    pub(crate) remaining_workers: u64,
}

impl Removal<'_> {
    /// Reports a removal without evidence, or with evidence that a running gateway disputes.
    pub(crate) fn check(&self) -> Option<Violation> {
        let Self {
            gateway, worker, ..
        } = self;
        if self.is_drain_only {
            let message = format!("gw-{gateway} ended the drain of {worker} without a command");
            return Some(Violation::new("I22", message));
        }
        if self.remaining_workers >= CROWDED_WORKERS {
            return None;
        }

        let objection = match self.dropped {
            None => "it has not seen that worker leave its zone".to_owned(),
            Some(dropped) => {
                let mut listers = self.listers.iter();
                let (lister, _) = listers.find(|lister| dropped.disputed_by.contains(lister))?;
                format!("gw-{lister} lists that worker")
            }
        };
        let message = format!("gw-{gateway} removed the record of {worker}, although {objection}");
        Some(Violation::new("I22", message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::invariants::fixture::worker;

    fn is_violation(list: &WorkerList, listers: &[Lister]) -> bool {
        let removal = Removal {
            gateway: 0,
            worker: &worker(0),
            is_drain_only: false,
            dropped: list.dropped.get(&worker(0)),
            listers: listers.to_vec(),
            remaining_workers: 7,
        };
        removal.check().is_some()
    }

    #[test]
    fn a_departure_does_not_justify_the_end_of_a_drain() {
        let mut list = WorkerList::default();
        list.add(&worker(0), 0);
        list.remove(&worker(0), true, 1);

        let removal = Removal {
            gateway: 0,
            worker: &worker(0),
            is_drain_only: true,
            dropped: list.dropped.get(&worker(0)),
            listers: Vec::new(),
            remaining_workers: CROWDED_WORKERS,
        };
        assert!(removal.check().is_some());
    }

    #[test]
    fn removing_a_listed_worker_needs_undisputed_evidence_from_its_own_zone() {
        let peer = (1, 0);
        let mut list = WorkerList::default();
        assert!(is_violation(&list, &[]), "its gateways may have crashed");

        list.remove(&worker(0), true, 1);
        assert!(is_violation(&list, &[peer]), "it was never listed");

        list.add(&worker(0), 2);
        list.remove(&worker(0), false, 3);
        assert!(is_violation(&list, &[peer]), "it is in another zone");

        list.add(&worker(0), 4);
        list.remove(&worker(0), true, 5);
        assert!(!is_violation(&list, &[peer]));

        let dropped = list.dropped.get_mut(&worker(0)).expect("evidence");
        dropped.disputed_by.push(peer);
        assert!(is_violation(&list, &[peer]));
    }
}
