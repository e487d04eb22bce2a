//! [`InstantProber`] schedules the probes in benchmarks whose paths between gateways and workers are perfect.
//!
//! Such probes cannot time out or be turned away, so their results go to the router directly, without HTTP responses to
//! render and parse. The router still decides when each probe is due. All other runs use [`super::prober`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use covey_router::probes::{Probe, poll_due};
use covey_router::workers::{Worker, WorkerNo};
use covey_router::{Instant, Router};
use parking_lot::Mutex;

/// The run queue, as `(due time, worker)`. Woken tasks are due at time 0.
type WakeQueue = Arc<Mutex<BTreeSet<(Instant, WorkerNo)>>>;

#[derive(Default)]
pub(crate) struct InstantProber {
    wake_queue: WakeQueue,
}

/// The waker for one worker's probe task.
struct Task {
    wake_queue: WakeQueue,
    worker: WorkerNo,
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        self.wake_queue.lock().insert((Instant::ZERO, self.worker));
    }
}

impl InstantProber {
    /// Wakes the task of every configured worker, which also starts tasks for new workers.
    pub(crate) fn wake_all(&self, router: &Router) {
        for worker in router.fleet_snapshot().workers() {
            self.wake_queue.lock().insert((Instant::ZERO, worker.no()));
        }
    }

    /// Returns the next due probe and records its start, or returns `None` if no probe is due.
    pub(crate) fn next(&self, router: &Router, now: Instant) -> Option<(Arc<Worker>, Probe)> {
        loop {
            // Pop the earliest task that is due.
            let (_, worker_index) = self
                .wake_queue
                .lock()
                .extract_if(..(now + Duration::from_micros(1), WorkerNo(0)), |_| true)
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
            let (due, probe) = [Probe::Health, Probe::Models, Probe::Metrics]
                .into_iter()
                .map(|probe| (poll_due(probes, worker, probe, now, &mut context), probe))
                .min_by_key(|(due, _)| *due)?;

            self.wake_queue.lock().insert((due, worker_index));
            if due <= now {
                probes.record_start(worker, probe);
                return Some((Arc::clone(worker), probe));
            }
        }
    }
}
