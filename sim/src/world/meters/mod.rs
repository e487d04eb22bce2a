//! Meters measure a run for its results. They cannot change it.

mod delays;
mod origins;
mod propagation;
mod replication_counters;

use covey_mesh::input::MonoTime;
use covey_mesh::mesh_event::MeshEvent;

pub(crate) use delays::Delays;
pub(crate) use origins::Origins;
pub(crate) use propagation::Propagation;
pub use replication_counters::{RepairCounters, ReplicationCounters};

/// The work of all mesh nodes.
#[derive(Default)]
pub(crate) struct MeshMeter {
    /// The number of inputs and outputs that the nodes have processed.
    pub(crate) core_events: u64,
    pub(crate) frames: u64,
    /// The total size of the frames.
    pub(crate) bytes: u64,
    pub(crate) replication: ReplicationCounters,
    /// The propagation delays, if they are measured.
    pub(crate) propagation: Option<Propagation>,
    /// The mesh events during the current simulation event, with their gateways. `None` unless the run is traced.
    pub(crate) traced_events: Option<Vec<(usize, String)>>,
}

impl MeshMeter {
    /// Counts a gateway's mesh event, and keeps it for the tracer unless it is routine.
    pub(crate) fn on_event(&mut self, gateway: usize, now: MonoTime, event: &MeshEvent) {
        self.replication.count(now, event);

        if let Some(events) = &mut self.traced_events
            && !matches!(event, MeshEvent::Sent { .. } | MeshEvent::Applied { .. })
        {
            events.push((gateway, format!("{event:?}")));
        }
    }
}
