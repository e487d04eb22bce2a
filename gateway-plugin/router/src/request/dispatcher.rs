//! [`Dispatcher`] holds the state that all requests of a gateway share.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use covey_crdt::id::ModelName;
use covey_crdt::keyspace::{Keyspace, RESPONSES_MODEL, Unit};
use covey_prompt::{RequestKey, Tenant};
use xxhash_rust::xxh3::xxh3_128;

use super::demands::Demands;
use super::waiting_room::WaitingRoom;
use crate::accuracy::SelfChecks;
use crate::clock::{AtomicInstant, Clock};
use crate::config::SharedConfig;
use crate::mesh::MeshLink;
use crate::probes::Probes;
use crate::rejection::Rejection;
use crate::scheduler::Schedulers;
use crate::scoring::Scorer;
use crate::tenants::Accounts;
use crate::workers::{Fleet, FleetSnapshot, Ineligible, Model, Needs, Worker, eligibility};

/// Time after which a worker that has never answered counts as dead, and no longer as starting.
pub const ENGINE_START_MAX: Duration = Duration::from_secs(15 * 60);

/// Block size in the keyspace of stored responses. The hash of an ID, in hexadecimal digits, is one block.
const RESPONSE_BYTES: u32 = 32;

/// What a [`Dispatch`](super::Dispatch) and its leases use and update.
pub(crate) struct Dispatcher {
    pub(super) config: SharedConfig,
    pub(super) clock: Clock,
    pub(super) fleet: Arc<Fleet>,
    pub(super) link: Arc<MeshLink>,
    pub(super) accounts: Arc<Accounts>,
    pub(super) scorer: Arc<Scorer>,
    pub(super) schedulers: Arc<Schedulers>,
    pub(super) probes: Arc<Probes>,
    pub(crate) waiting_room: Arc<WaitingRoom>,
    pub(crate) demands: Arc<Demands>,
    pub(crate) self_checks: SelfChecks,
    /// The keyspace in which the mesh records the workers of stored responses.
    responses: Arc<Keyspace>,
    /// Time of the last configuration with workers that had not described themselves.
    listed_at: AtomicInstant,
    /// See [`Self::model_at`].
    detached_model: OnceLock<Model>,
}

impl Dispatcher {
    /// Creates a dispatcher that submits its requests to `schedulers`.
    pub(crate) fn new(schedulers: Arc<Schedulers>, probes: Arc<Probes>) -> Self {
        let environment = schedulers.environment();
        let responses = Keyspace::new(
            ModelName::new(RESPONSES_MODEL).expect("a valid name"),
            Unit::Bytes,
            RESPONSE_BYTES,
            environment.config.load().mesh.hash_key.id(),
        );

        Self {
            config: Arc::clone(&environment.config),
            clock: environment.clock.clone(),
            fleet: Arc::clone(&environment.fleet),
            link: Arc::clone(&environment.link),
            accounts: Arc::clone(&environment.accounts),
            scorer: Arc::clone(&environment.scorer),
            waiting_room: Arc::default(),
            demands: Arc::default(),
            self_checks: SelfChecks::default(),
            responses: Arc::new(responses.expect("a valid size")),
            listed_at: AtomicInstant::new(environment.clock.now()),
            detached_model: OnceLock::new(),
            schedulers,
            probes,
        }
    }

    /// Records that workers were listed whose engines may still be starting.
    pub(crate) fn record_new_workers(&self) {
        self.listed_at.set(self.clock.now());
    }

    /// Returns whether a worker could get a request for one of its models now, or else the reason why not.
    pub(crate) fn eligibility(&self, worker: &Worker) -> Result<(), Ineligible> {
        let needs = Needs {
            now: self.clock.now(),
            ..Needs::default()
        };
        eligibility(worker, self.link.index_snapshot().record(worker), &needs)
    }

    /// Returns the model under which a request runs at a worker that the driver has chosen.
    ///
    /// If the worker is not in the pool of the model `name`, the result is a model without workers. The request still
    /// counts as the worker's load, but cannot distort the statistics of a real pool.
    pub(super) fn model_at<'a>(
        &'a self,
        fleet: &'a FleetSnapshot,
        name: Option<&str>,
        worker: &Worker,
    ) -> &'a Model {
        match fleet.models().find(name) {
            Some(model) if model.pool().workers().contains(&worker.no()) => model,
            Some(_) | None => self
                .detached_model
                .get_or_init(|| Model::detached(&self.config.load())),
        }
    }

    /// Returns the rejection of a request whose model has no pool.
    pub(crate) fn unknown_model(&self, fleet: &FleetSnapshot, name: Option<&str>) -> Rejection {
        // The model may belong to an engine that is still loading its weights.
        let is_new = self.clock.since(self.listed_at.get()) < ENGINE_START_MAX;
        let starting = fleet
            .workers()
            .filter(|worker| !worker.description().has_known_models())
            .count();
        let served_it = |worker: &Arc<Worker>| {
            let models = self.fleet.earlier_models_of(worker);
            models
                .zip(name)
                .is_some_and(|(models, name)| models.contains(name))
        };
        if starting > 0 && (is_new || fleet.workers().any(served_it)) {
            return Rejection::NoWorker(BTreeMap::from([(Ineligible::Down, starting)]));
        }

        let known: Vec<_> = fleet
            .models()
            .iter()
            .map(|model| model.card().id())
            .collect();
        match name {
            // If no model is known, the workers may be at fault and not the name. Clients do not retry after 404.
            Some(name) if !known.is_empty() || fleet.serves_nothing() => Rejection::UnknownModel {
                name: name.chars().take(256).collect(),
                known,
            },
            Some(_) | None => Rejection::NoWorker(BTreeMap::new()),
        }
    }

    /// Returns the index key for a tenant's stored response. Other tenants get a different key for the same ID.
    pub(super) fn response_key(&self, tenant: Tenant, id: &str) -> RequestKey {
        let block = format!("{:032x}", xxh3_128(id.as_bytes()));
        RequestKey::from_bytes(
            &self.responses,
            &self.config.load().mesh.hash_key,
            &tenant.id.to_le_bytes(),
            block.as_bytes(),
        )
    }

    /// Returns the worker that has a stored response, even if the view is stale.
    pub(super) fn holder_of_response(&self, tenant: Tenant, id: &str) -> Option<Arc<Worker>> {
        let key = self.response_key(tenant, id);
        let index = self.link.index_snapshot();
        let overlap = index.lookup(key.keyspace(), key.chain());
        let holder = overlap.steps().first()?.iter().next()?;
        self.fleet.peek().worker(holder).cloned()
    }
}
