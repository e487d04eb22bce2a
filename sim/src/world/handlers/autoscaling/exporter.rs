//! [`Exporter`] computes the gateways' autoscaling metrics with the code that real gateways use.

use covey_status::{SCALING_MARGIN, SnapshotBuilder, SnapshotInput, Source};

use crate::world::snapshot::WorldSnapshot;

/// The recording rules ignore a gateway's estimate until it covers this much traffic.
const UPTIME_MS_MIN: u64 = 60_000;

/// The latest values of the gateways' metrics. A value is `None` until it has been exported once.
#[derive(Default)]
pub(crate) struct Exporter {
    builder: SnapshotBuilder,
    pub(crate) needed_workers: Option<f64>,
    pub(crate) waiting_requests: Option<f64>,
}

impl Exporter {
    /// Updates the metrics. Must be called once per second.
    pub(crate) fn update(&mut self, state: &WorldSnapshot) {
        let snapshot = self.builder.snapshot(SnapshotInput {
            t_ms: state.t_ms,
            source: Source::default(),
            viewer: None,
            view: &state.view,
            stopped: &state.stopped,
            workers: &state.workers,
            pools: &state.pools,
            faults: Vec::new(),
        });
        let Some(pool) = snapshot.models.first() else {
            return;
        };

        self.waiting_requests = Some(pool.queue.total().into());
        if let Some(headroom) = &pool.headroom
            && state.t_ms >= UPTIME_MS_MIN
        {
            self.needed_workers = Some(headroom.needed_workers);
        }
    }

    /// Evaluates the recording rule `covey:desired_workers:max`.
    pub(crate) fn desired_workers(&self) -> Option<f64> {
        Some((SCALING_MARGIN * self.needed_workers?).ceil())
    }
}
