//! [`Models`]: maps the name in a request to its pool, and to the workers that have this model or adapter.
//!
//! The map is immutable, and is built again from the workers' descriptions when one of them changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::id::ModelName;
use covey_crdt::table::Table;
use covey_prompt::PromptFormat;
use xxhash_rust::xxh3::xxh3_64;

use super::description::Description;
use super::pool::Pool;
use super::worker::{Worker, WorkerNo};
use crate::bits::Bits;
use crate::config::{ANY_MODEL, Config, any_model};
use crate::engine::ModelCard;
use crate::scoring::{Policy, RoutingMode};

/// Number of models up to which those without workers are kept for a cold start.
const KEPT_MODELS_MAX: usize = 1_024;

/// A name that requests can use: a base model, a second name of one, or an adapter.
#[derive(Debug)]
pub struct Model {
    card: ModelCard,
    pool: Arc<Pool>,
    workers: Vec<WorkerNo>,
    /// The same workers as a set.
    pub(crate) serving: Bits,
    /// Names these workers in the queues of all gateways.
    pub(crate) scope: u32,
    /// The same workers in the order of the hashes of their IDs, which is equal on all gateways.
    pub(crate) ring: Vec<(u64, WorkerNo)>,
    context_tokens: Option<u64>,
    routing_mode: RoutingMode,
    /// Whether its requests can wait for room in a cache.
    pub(crate) has_admission: bool,
    pub(crate) format: PromptFormat,
}

impl Model {
    fn new(card: ModelCard, workers: &[&Worker], pool: &Arc<Pool>, config: &Config) -> Self {
        let names = [&card.name, &card.base, &any_model()];
        let routing_mode = names
            .into_iter()
            .find_map(|name| config.routing_mode.get(name).copied())
            .unwrap_or_default();
        let admission = names
            .into_iter()
            .find_map(|name| config.admission_control.get(name).copied());
        // Engines keep the blocks of an adapter separate. A second name uses the blocks of its model.
        let text_name = if card.is_adapter {
            &card.name
        } else {
            &card.base
        };
        let mut ring: Vec<_> = workers.iter().map(|it| (it.id_hash(), it.no())).collect();
        ring.sort_unstable();
        Self {
            ring,
            scope: xxh3_64(card.name.as_str().as_bytes()) as u32,
            pool: Arc::clone(pool),
            workers: workers.iter().map(|worker| worker.no()).collect(),
            serving: workers.iter().map(|worker| worker.no().0).collect(),
            context_tokens: workers
                .iter()
                .map(|worker| worker.context_tokens())
                .max()
                .filter(|max| *max < u64::MAX),
            routing_mode,
            has_admission: admission.unwrap_or(true)
                && !config.queue_timeout.is_zero()
                && routing_mode == RoutingMode::On
                && config.policy == Policy::CacheAware,
            format: PromptFormat {
                token_keyspace: pool.token_keyspace().cloned(),
                tokenizer: pool.tokenizer().cloned(),
                engine: pool.engine().dialect,
                adapter: card.is_adapter.then(|| card.name.clone()),
                ..PromptFormat::text(
                    text_name.clone(),
                    config.mesh.block_bytes,
                    config.mesh.hash_key,
                )
            },
            card,
        }
    }

    /// Returns its name, and the model on which it is based.
    #[must_use]
    pub const fn card(&self) -> &ModelCard {
        &self.card
    }

    /// Returns the pool of its base model.
    #[must_use]
    pub const fn pool(&self) -> &Arc<Pool> {
        &self.pool
    }

    /// Returns the workers that accept the name, in ascending order.
    #[must_use]
    pub fn workers(&self) -> &[WorkerNo] {
        &self.workers
    }

    /// Returns the longest context of its workers in tokens; `None` if that of one worker is unknown.
    #[must_use]
    pub const fn context_tokens(&self) -> Option<u64> {
        self.context_tokens
    }

    /// Returns whether the mesh affects the selection of its workers.
    #[must_use]
    pub const fn routing_mode(&self) -> RoutingMode {
        self.routing_mode
    }
}

/// All models and pools of a gateway.
#[derive(Debug, Default)]
pub struct Models {
    /// A hash table, so that the cost of a request does not depend on the number of models.
    by_name: Table<String, Arc<Model>>,
    sorted: Vec<Arc<Model>>,
    /// The models that only some workers of their pool have.
    by_scope: Table<u32, Arc<Model>>,
    pools: BTreeMap<ModelName, Arc<Pool>>,
    pools_by_id: Table<u64, Arc<Pool>>,
    default: Option<Arc<Model>>,
    /// Whether a worker or a name belongs to several pools.
    has_overlap: bool,
}

/// The cards and workers of all names, or the workers of all pools.
type Served<'a> = BTreeMap<ModelName, (ModelCard, Vec<&'a Worker>)>;

impl Models {
    /// Builds the map for workers in the order of the configuration. Pools keep their state from `previous`.
    pub(super) fn new(
        workers: &[(&Worker, Arc<Description>)],
        previous: &Self,
        config: &Config,
    ) -> Self {
        let (mut names, mut bases) = (Served::new(), Served::new());
        for (worker, description) in workers {
            for card in &description.models {
                add(&mut names, card, Some(worker));
                add(&mut bases, &ModelCard::base(&card.base), Some(worker));
            }
        }
        let is_foreign = |it: &Description, card: &ModelCard| {
            it.base() != Some(&card.base) || names[&card.name].0.base != card.base
        };
        let has_overlap = workers
            .iter()
            .any(|(_, it)| it.models.iter().any(|card| is_foreign(it, card)));
        for card in without_workers(previous, workers, config) {
            add(&mut names, &card, None);
            add(&mut bases, &ModelCard::base(&card.base), None);
        }
        for (_, workers) in names.values_mut().chain(bases.values_mut()) {
            workers.sort_by_key(|worker| worker.no());
            workers.dedup_by_key(|worker| worker.no());
        }
        let pool = |(name, (_, workers)): (ModelName, (ModelCard, Vec<&Worker>))| {
            let state = previous
                .pools
                .get(&name)
                .map(|pool| Arc::clone(&pool.state))
                .unwrap_or_default();
            let pool = Arc::new(Pool::new(&name, &workers, state, config));
            (name, pool)
        };
        let pools: BTreeMap<_, _> = bases.into_iter().map(pool).collect();
        let model = |(card, workers): (ModelCard, Vec<&Worker>)| {
            let pool = &pools[&card.base];
            Arc::new(Model::new(card, &workers, pool, config))
        };
        let sorted: Vec<_> = names.into_values().map(model).collect();
        let described = workers
            .iter()
            .filter_map(|(_, description)| description.base());
        Self {
            has_overlap,
            ..Self::indexed(sorted, pools, config.models.iter().chain(described))
        }
    }

    /// Returns the map with one pool built again from its `workers`; `None` if their change affects other pools.
    pub(super) fn with_pool(
        &self,
        pool: &Pool,
        workers: &[(&Worker, Arc<Description>)],
        config: &Config,
    ) -> Option<Self> {
        let is_own = |card: &ModelCard| card.base == *pool.name();
        let stays = |card: &ModelCard| {
            is_own(card)
                && self
                    .by_name
                    .get(&card.id())
                    .is_none_or(|it| is_own(&it.card))
        };
        if self.has_overlap
            || !workers
                .iter()
                .all(|(_, it)| it.base().is_some() && it.models.iter().all(stays))
        {
            return None;
        }
        let (new, mut pools) = (Self::new(workers, self, config), self.pools.clone());
        pools.insert(pool.name().clone(), Arc::clone(new.pool(pool.name())?));
        let others = self.sorted.iter().filter(|it| !is_own(&it.card));
        let mut sorted: Vec<_> = others
            .chain(new.sorted.iter().filter(|it| is_own(&it.card)))
            .cloned()
            .collect();
        sorted.sort_by(|one, other| one.card.name.cmp(&other.card.name));
        Some(Self::indexed(
            sorted,
            pools,
            self.default.iter().map(|it| &it.card.name),
        ))
    }

    /// Creates the tables. The default is the first of `defaults` that has workers, or else the first.
    fn indexed<'a>(
        sorted: Vec<Arc<Model>>,
        pools: BTreeMap<ModelName, Arc<Pool>>,
        defaults: impl Iterator<Item = &'a ModelName>,
    ) -> Self {
        let by_name: Table<_, _> = sorted
            .iter()
            .map(|model| (model.card.id(), Arc::clone(model)))
            .collect();
        let named = |name: &ModelName| by_name.get(&ModelCard::base(name).id());
        let candidates = defaults
            .filter_map(named)
            .chain(pools.keys().filter_map(named));
        let partial = sorted
            .iter()
            .filter(|it| it.workers.len() < it.pool.workers().len());
        Self {
            default: candidates
                .min_by_key(|model| model.workers.is_empty())
                .cloned(),
            by_scope: partial.map(|it| (it.scope, Arc::clone(it))).collect(),
            by_name,
            sorted,
            pools_by_id: pools
                .values()
                .map(|pool| (pool.id, Arc::clone(pool)))
                .collect(),
            pools,
            has_overlap: false,
        }
    }

    /// Returns the model of a request that names `name`, or names none.
    #[must_use]
    pub fn find(&self, name: Option<&str>) -> Option<&Arc<Model>> {
        let Some(name) = name else {
            return self.default.as_ref();
        };
        let sglang_adapter = || {
            // SGLang selects an adapter by `base:adapter`: https://docs.sglang.io/advanced_features/lora.html
            let (base, adapter) = name.split_once(':')?;
            self.by_name
                .get(adapter)
                .filter(|model| model.card.is_adapter && model.card.base.as_str() == base)
        };
        self.by_name
            .get(name)
            .or_else(sglang_adapter)
            .or_else(|| self.by_name.get(ANY_MODEL))
    }

    /// Returns whether a worker of a pool is in a [`Model::scope`].
    pub(crate) fn is_in_scope(&self, scope: u32, worker: WorkerNo) -> bool {
        self.by_scope
            .get(&scope)
            .is_none_or(|model| model.serving.contains(worker.0))
    }

    /// Returns whether the requests of a scope wait for all workers of a model. Those for an adapter on a few workers
    /// must not delay the rest of its pool.
    pub(crate) fn covers(&self, scope: u32, model: &Model) -> bool {
        scope == model.scope || !self.by_scope.contains_key(&scope)
    }

    /// Returns the models that clients can name, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Model>> {
        self.sorted
            .iter()
            .filter(|model| model.card.name.as_str() != ANY_MODEL)
    }

    /// Returns all pools, sorted by name.
    pub fn pools(&self) -> impl ExactSizeIterator<Item = &Arc<Pool>> {
        self.pools.values()
    }

    pub(crate) fn pool_by_id(&self, id: u64) -> Option<&Arc<Pool>> {
        self.pools_by_id.get(&id)
    }

    /// Returns whether a worker or a name belongs to several pools.
    pub(crate) const fn has_overlap(&self) -> bool {
        self.has_overlap
    }

    /// Returns whether admission control is enabled for any of a pool's models.
    pub(crate) fn has_admission(&self, pool: &Pool) -> bool {
        self.sorted
            .iter()
            .any(|model| model.has_admission && model.pool.id == pool.id)
    }

    /// Returns the pool of a base model.
    #[must_use]
    pub fn pool(&self, name: &ModelName) -> Option<&Arc<Pool>> {
        self.pools.get(name)
    }
}

fn add<'a>(served: &mut Served<'a>, card: &ModelCard, worker: Option<&'a Worker>) {
    served
        .entry(card.name.clone())
        .or_insert_with(|| (card.clone(), Vec::new()))
        .1
        .extend(worker);
}

/// Returns the models that exist even without workers, so that their requests wait or get 503 instead of 404.
fn without_workers(
    previous: &Models,
    workers: &[(&Worker, Arc<Description>)],
    config: &Config,
) -> Vec<ModelCard> {
    let mut cards: Vec<_> = config
        .models
        .iter()
        .chain(&config.expected_models)
        .map(ModelCard::base)
        .collect();
    if !config.cold_start_timeout.is_zero() {
        // A model whose workers have left may be scaled to zero. If they are still here, they no longer serve it.
        let listed: Bits = workers.iter().map(|(worker, _)| worker.no().0).collect();
        let has_left = |model: &&Arc<Model>| {
            model
                .workers
                .iter()
                .all(|worker| !listed.contains(worker.0))
        };
        cards.extend(
            previous
                .iter()
                .filter(has_left)
                .take(KEPT_MODELS_MAX)
                .map(|model| model.card.clone()),
        );
    }
    cards
}
