//! [`Workers`] keeps Covey informed of the workers in SMG's registry and of their health.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use covey::{ModelName, WorkerId, WorkerSpec, ZoneName};
use covey_gateway::embedded::Embedded;
use parking_lot::Mutex;
use smg::worker::{RuntimeType, UNKNOWN_MODEL_ID, Worker, WorkerRegistry, WorkerType};
use tracing::warn;

/// The registry has no events for circuit breakers and model lists, so it is also polled.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The worker label with which operators state a worker's zone.
const ZONE_LABEL: &str = "zone";

pub(crate) struct Workers {
    pub(crate) covey: Embedded,
    pub(crate) registry: Arc<WorkerRegistry>,
    by_id: Mutex<BTreeMap<WorkerId, Arc<dyn Worker>>>,
}

impl Workers {
    pub(crate) fn new(covey: Embedded, registry: Arc<WorkerRegistry>) -> Self {
        Self {
            covey,
            registry,
            by_id: Mutex::default(),
        }
    }

    pub(crate) fn find(&self, id: &WorkerId) -> Option<Arc<dyn Worker>> {
        self.by_id.lock().get(id).cloned()
    }

    /// Reports every change of the registry, for as long as SMG runs.
    pub(crate) async fn follow_registry(self: Arc<Self>) {
        loop {
            // Subscribing before the sync ensures that no change is missed.
            let mut events = self.registry.subscribe_events();
            self.sync();
            let _ = tokio::time::timeout(POLL_INTERVAL, events.recv()).await;
        }
    }

    /// Reports the current workers.
    pub(crate) fn sync(&self) {
        let mut by_id = self.by_id.lock();
        *by_id = self
            .registry
            .get_all()
            .into_iter()
            .filter(|worker| computes_prompts(worker.as_ref()))
            .filter_map(|worker| Some((id_of(worker.as_ref())?, worker)))
            .collect();

        let member = self.covey.member();
        let specs = by_id
            .iter()
            .map(|(id, worker)| spec_of(id, worker.as_ref()));
        if let Err(error) = member.set_workers(specs.collect()) {
            warn!("Covey cannot use SMG's workers: {error}");
        }
        for (id, worker) in by_id.iter() {
            member.report_health(id, worker.is_available());
        }
    }
}

/// Returns a worker's ID in the mesh: its URL and its data-parallel rank. SMG's own IDs differ between instances.
pub(crate) fn id_of(worker: &dyn Worker) -> Option<WorkerId> {
    let rank = worker.dp_rank().unwrap_or(0).try_into().ok()?;
    WorkerId::new(worker.base_url().trim_end_matches('/'), rank).ok()
}

/// Returns whether Covey selects this worker. Decode workers, encode workers and API providers are left to SMG.
fn computes_prompts(worker: &dyn Worker) -> bool {
    matches!(
        worker.worker_type(),
        WorkerType::Regular | WorkerType::Prefill
    ) && worker.metadata().spec.runtime_type != RuntimeType::External
}

fn spec_of(id: &WorkerId, worker: &dyn Worker) -> WorkerSpec {
    let mut spec = WorkerSpec::new(id.clone());
    spec.ranks = worker.dp_size().unwrap_or(1).try_into().unwrap_or(u16::MAX);
    spec.context_tokens = worker.context_length(worker.model_id()).map(u64::from);
    let zone = worker.metadata().spec.labels.get(ZONE_LABEL);
    spec.zone = zone.and_then(|name| ZoneName::new(name).ok());
    spec.models = worker
        .models()
        .iter()
        .filter(|card| card.id != UNKNOWN_MODEL_ID)
        .filter_map(|card| ModelName::new(&card.id).ok())
        .collect();
    spec
}
