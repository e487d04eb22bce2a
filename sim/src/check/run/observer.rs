//! Measures traffic, delays and the time until gateways are ready during a scenario.

use std::sync::Arc;

use bytes::Bytes;
use covey_mesh::class::Class;
use covey_mesh::input::MonoTime;
use covey_mesh::mesh_event::{DropReason, MeshEvent};
use parking_lot::{Mutex, MutexGuard};

use super::results::Repair;
use crate::check::trace::{Collector, Step, Tracer};

/// Delays are counted per millisecond up to this value.
const DELAYS_MS: usize = 10_000;

/// Measured values.
#[derive(Clone, Debug, Default)]
pub(super) struct Measured {
    pub(super) repair: Repair,
    /// Frames and bytes between the last fault and equal replicas.
    pub(super) heal: (u64, u64),
    pub(super) is_healing: bool,
    pub(super) ready_ms: u64,
    pub(super) applied: u64,
    pub(super) rejected: u64,
    /// Number of ops that were applied after the start, by delay in milliseconds.
    delays: Vec<u64>,
}

impl Measured {
    fn add_delay(&mut self, ms: u64) {
        self.applied += 1;
        self.delays.resize(DELAYS_MS + 1, 0);
        self.delays[(ms as usize).min(DELAYS_MS)] += 1;
    }

    /// Discards the delays of the time in which all gateways start.
    pub(super) fn start_delays(&mut self) {
        self.delays.clear();
    }

    /// Returns the 99th percentile of the delays in milliseconds.
    pub(super) fn delay_p99_ms(&self) -> u64 {
        let most = self.delays.iter().sum::<u64>() * 99 / 100;
        let mut sum = 0;
        let found = self.delays.iter().position(|count| {
            sum += count;
            sum > most
        });
        found.unwrap_or(0) as u64
    }
}

/// Collects the values. Clones share them.
#[derive(Clone, Debug)]
pub(super) struct Observer {
    measured: Arc<Mutex<Measured>>,
    steps: Option<Collector>,
}

impl Observer {
    pub(super) fn new(steps: Option<Collector>) -> Self {
        let measured = Arc::default();
        Self { measured, steps }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Measured> {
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
                why: DropReason::Limit,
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
            measured.heal.0 += 1;
            measured.heal.1 += frame.len() as u64;
        }
    }
}
