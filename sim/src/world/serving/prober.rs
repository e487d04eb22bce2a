//! Schedules a gateway's worker probes: health checks, model lists and metrics scrapes.
//!
//! A real gateway runs async probe tasks. This is a minimal executor with one task per worker, in which the router
//! still decides when each probe is due.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::{Context, Wake, Waker};

use covey_router::Router;
use covey_router::probes::Probe;
use covey_router::workers::{Worker, WorkerNo};
use parking_lot::Mutex;

use crate::check::invariants::i16_probes::View;

/// The run queue, as `(due time in microseconds, worker)`. Woken tasks are due at time 0.
type WakeQueue = Arc<Mutex<BTreeSet<(u64, WorkerNo)>>>;

/// A probe that is waiting for its response.
pub(super) struct SentProbe {
    pub(super) worker: Arc<Worker>,
    pub(super) probe: Probe,
    /// When the probe was sent, on the router's clock.
    pub(super) started_us: u64,
    /// When the probe reaches the worker, in true time.
    pub(super) due_us: u64,
}

#[derive(Default)]
pub(super) struct Prober {
    pub(super) in_flight: Vec<SentProbe>,
    wake_queue: WakeQueue,
    /// The gateway's view of each worker at the last invariant check, by worker index.
    pub(super) views: BTreeMap<usize, View>,
}

/// The waker for one worker's probe task.
struct Task {
    wake_queue: WakeQueue,
    worker: WorkerNo,
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        self.wake_queue.lock().insert((0, self.worker));
    }
}

impl Prober {
    /// Wakes the task of every configured worker, which also starts tasks for new workers.
    pub(super) fn wake_all(&self, router: &Router) {
        self.wake_queue.lock().extend(
            router
                .fleet_snapshot()
                .workers()
                .map(|worker| (0, worker.no())),
        );
    }

    /// Returns the next due probe and records its start, or returns `None` if no probe is due.
    pub(super) fn next(&self, router: &Router, now_us: u64) -> Option<(Arc<Worker>, Probe)> {
        loop {
            // Pop the earliest task that is due.
            let (_, worker_index) = self
                .wake_queue
                .lock()
                .extract_if(..(now_us + 1, WorkerNo(0)), |_| true)
                .next()?;
            let snapshot = router.fleet_snapshot();
            let Some(worker) = snapshot.worker(worker_index) else {
                continue;
            };
            if !snapshot.is_listed(worker_index) {
                continue;
            }

            // Ask the router which probe is due first. The router wakes the task if that changes.
            let waker = Waker::from(Arc::new(Task {
                wake_queue: Arc::clone(&self.wake_queue),
                worker: worker_index,
            }));
            let mut context = Context::from_waker(&waker);
            let probes = router.probes();
            let Some((due_us, probe)) = [Probe::Health, Probe::Models, Probe::Metrics]
                .into_iter()
                .filter(|probe| {
                    !self
                        .in_flight
                        .iter()
                        .any(|sent| sent.probe == *probe && sent.worker.no() == worker_index)
                })
                .map(|probe| (probes.due_us(worker, probe, now_us, &mut context), probe))
                .min_by_key(|(due_us, _)| *due_us)
            else {
                continue;
            };

            self.wake_queue.lock().insert((due_us, worker_index));
            if due_us <= now_us {
                probes.record_start(worker, probe);
                return Some((Arc::clone(worker), probe));
            }
        }
    }
}
