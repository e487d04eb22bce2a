//! A tracer that measures mesh traffic, op propagation delays and gateway startup times during a run.

use std::sync::Arc;

use bytes::Bytes;
use covey_mesh::class::Class;
use covey_mesh::input::MonoTime;
use covey_mesh::mesh_event::{DropReason, MeshEvent};
use parking_lot::{Mutex, MutexGuard};

use super::results::Repair;
use crate::check::trace::{Collector, Step, Tracer};

/// The last bucket of the delay histogram, which also counts all longer delays.
const DELAY_MS_MAX: usize = 10_000;

/// The measurements so far.
#[derive(Clone, Debug, Default)]
pub(super) struct Measurements {
    pub(super) repair: Repair,
    /// The frames sent while `is_healing` was set.
    pub(super) heal_frames: u64,
    /// The bytes sent while `is_healing` was set.
    pub(super) heal_bytes: u64,
    /// Whether the last fault has ended but the replicas are not yet in sync.
    pub(super) is_healing: bool,
    /// The longest time that any gateway took to join the mesh.
    pub(super) ready_ms: u64,
    /// The number of ops that peers applied.
    pub(super) applied: u64,
    /// The number of local ops that were dropped because of a size limit.
    pub(super) rejected: u64,
    /// A histogram of op propagation delays, with one bucket per millisecond.
    delays: Vec<u64>,
}

impl Measurements {
    /// Counts an op that was applied `ms` milliseconds after it was written.
    fn add_delay(&mut self, ms: u64) {
        self.applied += 1;
        self.delays.resize(DELAY_MS_MAX + 1, 0);
        self.delays[(ms as usize).min(DELAY_MS_MAX)] += 1;
    }

    /// Discards the delays recorded so far.
    pub(super) fn reset_delays(&mut self) {
        self.delays.clear();
    }

    /// Returns the 99th percentile of the propagation delay, or 0 if no delay was recorded.
    pub(super) fn delay_p99_ms(&self) -> u64 {
        let threshold = self.delays.iter().sum::<u64>() * 99 / 100;

        let mut cumulative = 0;
        for (delay_ms, count) in self.delays.iter().enumerate() {
            cumulative += count;
            if cumulative > threshold {
                return delay_ms as u64;
            }
        }
        0
    }
}

/// Takes the measurements and forwards trace steps to an optional collector. Clones share the same measurements.
#[derive(Clone, Debug)]
pub(super) struct Observer {
    measured: Arc<Mutex<Measurements>>,
    steps: Option<Collector>,
}

impl Observer {
    pub(super) fn new(steps: Option<Collector>) -> Self {
        let measured = Arc::default();
        Self { measured, steps }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Measurements> {
        self.measured.lock()
    }
}

impl Tracer for Observer {
    fn step(&mut self, step: Step) {
        if let Some(steps) = &mut self.steps {
            steps.step(step);
        }
    }

    fn wants_steps(&self) -> bool {
        self.steps.is_some()
    }

    /// Updates the measurements. `now` is the node's monotonic clock, which counts from the node's start.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "most mesh events are not measured"
    )]
    fn record_event(&mut self, _node: usize, now: MonoTime, event: &MeshEvent) {
        let mut measured = self.lock();
        match event {
            MeshEvent::Applied { delay_ms } => measured.add_delay(*delay_ms),
            MeshEvent::Joined => measured.ready_ms = measured.ready_ms.max(now.us / 1_000),
            MeshEvent::Dropped {
                reason: DropReason::Limit,
            } => measured.rejected += 1,
            MeshEvent::RepairDone { cost, .. } => {
                measured.repair.sessions += 1;
                measured.repair.bytes += cost.request_bytes + cost.reply_bytes;
                measured.repair.content_bytes += cost.content_bytes;
                measured.repair.segments += cost.segments_new;
            }
            _ => {}
        }
    }

    fn feed_op(&mut self, delay_ms: u64) {
        self.lock().add_delay(delay_ms);
    }

    fn frame(&mut self, _: usize, _: Class, frame: &Bytes) {
        let mut measured = self.lock();
        if measured.is_healing {
            measured.heal_frames += 1;
            measured.heal_bytes += frame.len() as u64;
        }
    }
}
