//! [`Prober`]: the tasks with which one gateway probes its workers. The router decides when, as in a real gateway.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::{Context, Wake, Waker};

use covey_router::Router;
use covey_router::fleet::{Probe, Worker, WorkerNo};
use parking_lot::Mutex;

use crate::check::invariants::i16_probes::View;

/// The workers by the time at which their task runs next; 0 if it was woken.
type Agenda = Arc<Mutex<BTreeSet<(u64, WorkerNo)>>>;

#[derive(Default)]
pub(super) struct Prober {
    agenda: Agenda,
    /// What the last check has found, by the worker's number in the plan.
    pub(super) views: BTreeMap<usize, View>,
}

struct Task {
    agenda: Agenda,
    worker: WorkerNo,
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        self.agenda.lock().insert((0, self.worker));
    }
}

impl Prober {
    /// Starts the tasks of new workers.
    pub(super) fn list(&self, router: &Router) {
        self.agenda
            .lock()
            .extend(router.roster().workers().map(|it| (0, it.no())));
    }

    /// Runs the tasks until one of them sends a probe.
    pub(super) fn next(&self, router: &Router, now_us: u64) -> Option<(Arc<Worker>, Probe)> {
        loop {
            let (_, no) = self
                .agenda
                .lock()
                .extract_if(..(now_us + 1, WorkerNo(0)), |_| true)
                .next()?;
            let roster = router.roster();
            let Some(worker) = roster.worker(no).filter(|_| roster.is_listed(no)) else {
                continue;
            };
            let waker = Waker::from(Arc::new(Task {
                agenda: Arc::clone(&self.agenda),
                worker: no,
            }));
            let due = |probe| {
                (
                    router
                        .probes()
                        .due_us(worker, probe, now_us, &mut Context::from_waker(&waker)),
                    probe,
                )
            };
            let (due_us, probe) = [Probe::Health, Probe::Models, Probe::Metrics]
                .map(due)
                .into_iter()
                .min_by_key(|it| it.0)?;
            self.agenda.lock().insert((due_us, no));
            if due_us <= now_us {
                router.probes().record_start(worker, probe);
                return Some((Arc::clone(worker), probe));
            }
        }
    }
}
