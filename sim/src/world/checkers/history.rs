//! [`WorkerHistory`] remembers what has been done to each worker, and checks the incarnations that gateways record for it
//! (I5, I16).

use std::collections::BTreeSet;

use covey_crdt::id::WorkerId;
use covey_mesh::input::{Local, counted_restarts};

use crate::check::invariants::Violation;
use crate::check::invariants::i16_restarts::{Scrape, Witness};
use crate::check::invariants::i24_essentials::Essential;
use crate::check::oracle::Oracle;
use crate::scenario::Plan;
use crate::world::findings::Findings;
use crate::world::hosts::{Host, running};
use crate::world::workers::{Fleet, WorkerIds, Zones};

/// Gateways ignore an engine's new boot IDs once it has had more than this many within a minute.
const INCARNATIONS_MAX: usize = 4;

/// The events that excuse a gateway from some of the rules about one worker.
#[derive(Clone, Default)]
pub(crate) struct WorkerPast {
    /// Whether a gateway has ever been told to remove the worker.
    pub(crate) is_removal_ordered: bool,
    /// Whether an operator has ever given a command that can leave the worker without labels.
    pub(crate) is_undrain_ordered: bool,
    /// Whether the worker has ever flapped or been removed, which exempts it from incarnation checks.
    pub(crate) is_disturbed: bool,
    /// How many times an operator forced a new incarnation.
    pub(crate) forced_incarnations: usize,
    /// Whether a gateway has ever been told to forget the worker's placements.
    is_reset_ordered: bool,
    /// The first scrape with the highest restart count, if the engine reports no start time.
    highest_count: Scrape,
}

/// The past of the current workers.
pub(crate) struct WorkerHistory {
    pub(crate) workers: Vec<WorkerPast>,
    /// The names of the workers that an operator has ever enabled, including those that a deployment has replaced.
    pub(crate) enabled_names: BTreeSet<String>,
    ids: WorkerIds,
    zones: Zones,
}

impl WorkerHistory {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self {
            workers: vec![WorkerPast::default(); plan.workers],
            enabled_names: BTreeSet::new(),
            ids: WorkerIds::new(plan.workers, plan.seed),
            zones: Zones::new(plan),
        }
    }

    /// Returns a worker's past, or `None` if a deployment has replaced the worker.
    pub(crate) fn find_mut(&mut self, worker: &WorkerId) -> Option<&mut WorkerPast> {
        Some(&mut self.workers[self.ids.number(worker)?])
    }

    /// Returns whether a worker still exists, and a gateway's settings do not place it in another zone.
    pub(crate) fn is_local(&self, gateway: usize, worker: &WorkerId) -> bool {
        let index = self.ids.number(worker);
        index.is_some_and(|index| !self.zones.is_remote(gateway, index))
    }

    /// Records that a deployment has replaced a worker.
    pub(crate) fn on_replaced(&mut self, worker: usize) {
        self.ids.replace(worker);
        self.workers[worker] = WorkerPast::default();
    }

    /// Records that a process has been copied. It may have queued commands that raise a worker's incarnation. Both processes
    /// execute them, so the checks must allow for twice as many.
    pub(crate) fn on_process_copied(&mut self) {
        for past in &mut self.workers {
            past.forced_incarnations *= 2;
        }
    }

    /// Records a command that a gateway is about to handle.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other inputs excuse nothing"
    )]
    pub(crate) fn on_command(&mut self, command: &Local) -> Option<()> {
        match command {
            Local::Removed { worker } => self.find_mut(worker)?.is_removal_ordered = true,
            Local::Reset { worker } => self.find_mut(worker)?.is_reset_ordered = true,
            Local::Labelled { worker, labels } if labels.is_empty() => {
                self.find_mut(worker)?.is_undrain_ordered = true;
            }
            // The new incarnation repeats the worker's labels, which may be empty.
            Local::RaiseIncarnation { worker } => self.find_mut(worker)?.is_undrain_ordered = true,
            _ => {}
        }
        Some(())
    }

    /// Returns whether an operator or a deployment may have ended something essential.
    pub(crate) fn may_end(&self, oracle: &Oracle, worker: &WorkerId, essential: Essential) -> bool {
        let Some(index) = self.ids.number(worker) else {
            return true;
        };

        match essential {
            Essential::Drain => {
                self.workers[index].is_undrain_ordered || oracle.was_removed(worker)
            }
            Essential::Response(_) => self.workers[index].is_reset_ordered,
        }
    }

    /// Returns the workers that gateways must track: all but those that flapped, were removed, or restarted too often.
    pub(crate) fn tracked(&self, fleet: &Fleet) -> impl Iterator<Item = usize> {
        (0..fleet.len()).filter(|worker| {
            !self.workers[*worker].is_disturbed
                && self.incarnations(fleet, *worker) <= INCARNATIONS_MAX
        })
    }

    /// Returns an upper bound on the number of incarnations that gateways have seen.
    fn incarnations(&self, fleet: &Fleet, worker: usize) -> usize {
        fleet[worker].boots.len() + self.workers[worker].forced_incarnations
    }

    /// Compares the restart count that a gateway publishes with the engine's real restarts (I16). `witness` is what the
    /// gateway's prober has seen since it last published a count.
    pub(crate) fn check_restart_count(
        &mut self,
        worker: usize,
        scrape: Scrape,
        witness: &Witness,
    ) -> Findings {
        let highest = &mut self.workers[worker].highest_count;
        let mut findings = Findings::from(scrape.check_justified(*highest));
        if scrape.counted > highest.counted {
            *highest = scrape;
            findings.situations.push("restart-counted");
        }

        if let Some(previous) = witness.previous
            && witness.has_found_engine_stopped
        {
            findings.add(scrape.check_detected(previous));
        }
        findings
    }

    /// Checks that replicas only record worker incarnations (cache lifetimes) that really existed (I5).
    ///
    /// The boot ID must be one that the engine has used. The incarnation counter must not exceed the number of engine
    /// starts plus the increments that an operator forced (rule P8). Without a start time, only counted restarts qualify.
    pub(crate) fn check_boot_ids(
        &self,
        hosts: &[Host],
        fleet: &Fleet,
        oracle: &Oracle,
    ) -> Vec<Violation> {
        let mut violations = Vec::new();
        for (worker, past) in self.workers.iter().enumerate() {
            let id = fleet.ids.get(worker);
            if past.is_disturbed || oracle.may_be_forgotten(&id) {
                continue;
            }

            let boots = fleet[worker].boots.iter();
            let boot_ids: Vec<_> = boots.map(|boot| fleet.ids.boot_id(worker, *boot)).collect();

            for (host, node) in running(hosts) {
                let Some(record) = node.replica().record(&id) else {
                    continue;
                };
                let incarnation = &record.incarnation;
                let is_justified = if fleet.omits_start_time(worker) {
                    counted_restarts(incarnation.boot_id.as_str()).is_some_and(|restarts| {
                        restarts <= past.highest_count.counted
                            && incarnation.counter <= 1 + restarts + past.forced_incarnations as u64
                    })
                } else {
                    boot_ids.contains(&incarnation.boot_id)
                };
                if !is_justified || incarnation.counter > self.incarnations(fleet, worker) as u64 {
                    let name = &host.name;
                    let message = format!(
                        "{name}: {id} has {incarnation:?}, but its engine had {boot_ids:?}"
                    );
                    violations.push(Violation::new("I5", message));
                }
            }
        }
        violations
    }
}
