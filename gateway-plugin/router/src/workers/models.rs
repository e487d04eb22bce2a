//! [`Models`] maps the model name in a request to its pool, and to the workers that serve that model or adapter.
//!
//! The map is immutable. It is rebuilt from the workers' descriptions whenever one of them changes.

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
use crate::config::{Config, Policy, RoutingMode};
use crate::engine::{ANY_MODEL, EngineKind, ModelCard, any_model};

/// The most models that are remembered for a cold start after their last worker has left.
const KEPT_MODELS_MAX: usize = 1_024;

/// A name that requests can use: a base model, an alias, or a LoRA adapter.
#[derive(Debug)]
pub struct Model {
    card: ModelCard,
    pool: Arc<Pool>,
    /// All workers that accept the name.
    pub(crate) all: WorkerList,
    /// Those of them that are local.
    pub(crate) local: WorkerList,
    /// Those of them that are remote, in ascending order.
    pub(crate) remote: Vec<WorkerNo>,
    /// `all` as a set.
    pub(crate) serving: Bits,
    /// A hash of the name, which identifies the model in the queues of all gateways.
    pub(crate) scope: u32,
    context_tokens: Option<u64>,
    routing_mode: RoutingMode,
    /// Whether the operator has enabled admission control, so that even a single tenant is held to learned limits.
    pub(crate) has_learned_limits: bool,
    /// Whether admission control can make this model's requests wait for KV cache headroom.
    pub(crate) has_admission: bool,
    pub(crate) format: PromptFormat,
}

/// Some of a model's workers, in the two orders that a selection needs.
#[derive(Debug)]
pub(crate) struct WorkerList {
    pub(crate) ascending: Vec<WorkerNo>,
    /// Sorted by the hash of the ID, for rendezvous hashing. The order is the same on all gateways.
    pub(crate) ring: Vec<(u64, WorkerNo)>,
}

impl WorkerList {
    /// Creates the list from `workers`, which are in ascending order.
    fn new(workers: &[&Worker]) -> Self {
        let mut ring: Vec<_> = workers
            .iter()
            .map(|worker| (worker.id_hash(), worker.no()))
            .collect();
        ring.sort_unstable();

        Self {
            ascending: workers.iter().map(|worker| worker.no()).collect(),
            ring,
        }
    }
}

impl Model {
    fn new(card: ModelCard, workers: &[&Worker], pool: &Arc<Pool>, config: &Config) -> Self {
        // The most specific setting wins.
        let names = [&card.name, &card.base, &any_model()];
        let routing_mode = names
            .into_iter()
            .find_map(|name| config.routing_mode.get(name).copied())
            .unwrap_or_default();
        let is_admission_enabled = names
            .into_iter()
            .find_map(|name| config.admission_control.get(name).copied())
            .unwrap_or(false);
        let has_admission = is_admission_enabled
            && !config.queue_timeout.is_zero()
            && routing_mode == RoutingMode::On
            && config.policy == Policy::CacheAware;

        // Engines cache each adapter's blocks separately, whereas an alias shares the blocks of its base model.
        let text_name = if card.is_adapter {
            &card.name
        } else {
            &card.base
        };

        let (remote, local): (Vec<&Worker>, Vec<&Worker>) =
            workers.iter().partition(|worker| worker.is_remote());

        Self {
            scope: xxh3_64(card.name.as_str().as_bytes()) as u32,
            pool: Arc::clone(pool),
            all: WorkerList::new(workers),
            local: WorkerList::new(&local),
            remote: remote.iter().map(|worker| worker.no()).collect(),
            serving: workers.iter().map(|worker| worker.no().0).collect(),
            context_tokens: workers
                .iter()
                .map(|worker| worker.context_tokens())
                .max()
                .filter(|max| *max < u64::MAX),
            routing_mode,
            has_learned_limits: is_admission_enabled,
            has_admission,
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

    /// Creates a model with a pool of its own, but without workers.
    pub(crate) fn detached(config: &Config) -> Self {
        // A pool's ID is derived from its name, and there may be a real pool for any model.
        let name = ModelName::new("(none)").expect("a valid name");
        let pool = Arc::new(Pool::new(&name, &[], Arc::default(), config));
        Self::new(ModelCard::base(&name), &[], &pool, config)
    }

    /// Returns the model's name and base model.
    #[must_use]
    pub const fn card(&self) -> &ModelCard {
        &self.card
    }

    /// Returns the base model's pool.
    #[must_use]
    pub const fn pool(&self) -> &Arc<Pool> {
        &self.pool
    }

    /// Returns the workers that accept the name, in ascending order.
    #[must_use]
    pub fn workers(&self) -> &[WorkerNo] {
        &self.all.ascending
    }

    /// Returns the longest context length among the model's workers, or `None` if any worker's is unknown.
    #[must_use]
    pub const fn context_tokens(&self) -> Option<u64> {
        self.context_tokens
    }

    /// Returns whether cache-aware routing is on, off or in shadow mode for this model.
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
    /// The models of engines that accept several spellings of a name, by the normalized name.
    by_normalized_name: Table<String, Arc<Model>>,
    sorted: Vec<Arc<Model>>,
    /// The models that only some workers of their pool have.
    by_scope: Table<u32, Arc<Model>>,
    pools: BTreeMap<ModelName, Arc<Pool>>,
    pools_by_id: Table<u64, Arc<Pool>>,
    /// The model for requests that do not name one.
    default: Option<Arc<Model>>,
    /// Whether a worker or a name belongs to several pools.
    has_overlap: bool,
}

/// A model name and the workers that serve it, collected while [`Models`] is built.
struct Served<'a> {
    card: ModelCard,
    workers: Vec<&'a Worker>,
}

type ServedByName<'a> = BTreeMap<ModelName, Served<'a>>;

impl Models {
    /// Builds the map from `workers`, which are in configuration order. Pools keep their state from `previous`.
    pub(super) fn new(
        workers: &[(&Worker, Arc<Description>)],
        previous: &Self,
        config: &Config,
    ) -> Self {
        let mut names = ServedByName::new();
        let mut bases = ServedByName::new();
        for (worker, description) in workers {
            for card in &description.models {
                add(&mut names, card, Some(worker));
                add(&mut bases, &ModelCard::base(&card.base), Some(worker));
            }
        }
        let has_overlap = workers
            .iter()
            .any(|(_, description)| spans_pools(description, &names));

        for card in without_workers(previous, workers, config) {
            add(&mut names, &card, None);
            add(&mut bases, &ModelCard::base(&card.base), None);
        }
        for served in names.values_mut().chain(bases.values_mut()) {
            served.workers.sort_by_key(|worker| worker.no());
            served.workers.dedup_by_key(|worker| worker.no());
        }

        let mut pools = BTreeMap::new();
        for (name, Served { workers, .. }) in bases {
            let state = previous
                .pools
                .get(&name)
                .map(|pool| Arc::clone(&pool.state))
                .unwrap_or_default();
            let pool = Arc::new(Pool::new(&name, &workers, state, config));
            pools.insert(name, pool);
        }

        let mut sorted = Vec::with_capacity(names.len());
        for Served { card, workers } in names.into_values() {
            let pool = &pools[&card.base];
            sorted.push(Arc::new(Model::new(card, &workers, pool, config)));
        }

        let described = workers
            .iter()
            .filter_map(|(_, description)| description.base());
        Self {
            has_overlap,
            ..Self::indexed(sorted, pools, config.models.iter().chain(described))
        }
    }

    /// Returns a copy in which one pool is rebuilt from its `workers`, or `None` if the change may affect other pools.
    pub(super) fn with_pool(
        &self,
        pool: &Pool,
        workers: &[(&Worker, Arc<Description>)],
        config: &Config,
    ) -> Option<Self> {
        let base = pool.name();
        if self.has_overlap
            || !workers
                .iter()
                .all(|(_, description)| self.stays_in_pool(description, base))
        {
            return None;
        }

        let rebuilt = Self::new(workers, self, config);
        let mut pools = self.pools.clone();
        pools.insert(base.clone(), Arc::clone(rebuilt.pool(base)?));

        let kept_models = self.sorted.iter().filter(|model| model.card.base != *base);
        let new_models = rebuilt
            .sorted
            .iter()
            .filter(|model| model.card.base == *base);
        let mut sorted: Vec<_> = kept_models.chain(new_models).cloned().collect();
        sorted.sort_by(|one, other| one.card.name.cmp(&other.card.name));

        let defaults = self.default.iter().map(|model| &model.card.name);
        Some(Self::indexed(sorted, pools, defaults))
    }

    /// Returns whether a worker serves only the model `base`, and only under names that no other pool uses.
    fn stays_in_pool(&self, description: &Description, base: &ModelName) -> bool {
        if description.base().is_none() {
            return false;
        }

        description.models.iter().all(|card| {
            let existing = self.by_name.get(&card.id());
            card.base == *base && existing.is_none_or(|model| model.card.base == *base)
        })
    }

    /// Builds the lookup tables. The default model is the first of `defaults`, and then of the pools, that has workers.
    /// If none has any, it is simply the first.
    fn indexed<'a>(
        sorted: Vec<Arc<Model>>,
        pools: BTreeMap<ModelName, Arc<Pool>>,
        defaults: impl Iterator<Item = &'a ModelName>,
    ) -> Self {
        let by_name: Table<_, _> = sorted
            .iter()
            .map(|model| (model.card.id(), Arc::clone(model)))
            .collect();
        let default = defaults
            .map(ModelCard::base)
            .chain(pools.keys().map(ModelCard::base))
            .filter_map(|card| by_name.get(&card.id()))
            .min_by_key(|model| model.workers().is_empty())
            .cloned();
        let by_normalized_name = sorted
            .iter()
            .filter(|model| model.card.name == model.card.base)
            .filter_map(|model| {
                let normalize = model.pool.engine().models.normalize?;
                Some((normalize(&model.card.id()), Arc::clone(model)))
            })
            .collect();
        let by_scope = sorted
            .iter()
            .filter(|model| model.workers().len() < model.pool.workers().len())
            .map(|model| (model.scope, Arc::clone(model)))
            .collect();

        Self {
            default,
            by_scope,
            by_name,
            by_normalized_name,
            sorted,
            pools_by_id: pools
                .values()
                .map(|pool| (pool.id, Arc::clone(pool)))
                .collect(),
            pools,
            has_overlap: false,
        }
    }

    /// Resolves the model name in a request. A missing name selects the default model, and an unknown name selects the
    /// workers that accept any model, if there are any.
    #[must_use]
    pub fn find(&self, name: Option<&str>) -> Option<&Arc<Model>> {
        let Some(name) = name else {
            return self.default.as_ref();
        };

        self.by_name
            .get(name)
            .or_else(|| self.find_qualified_adapter(name))
            .or_else(|| self.find_other_spelling(name))
            .or_else(|| self.by_name.get(ANY_MODEL))
    }

    /// Resolves a name that an engine would take for one of its models, as Ollama takes `smol` for `Smol:latest`.
    fn find_other_spelling(&self, name: &str) -> Option<&Arc<Model>> {
        EngineKind::KNOWN
            .into_iter()
            .find_map(|kind| self.by_normalized_name.get(&kind.models.normalize?(name)))
    }

    /// Resolves a name in SGLang's [`base:adapter` syntax](https://docs.sglang.io/advanced_features/lora.html).
    fn find_qualified_adapter(&self, name: &str) -> Option<&Arc<Model>> {
        let (base, adapter) = name.split_once(':')?;
        self.by_name
            .get(adapter)
            .filter(|model| model.card.is_adapter && model.card.base.as_str() == base)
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

    /// Returns the models that requests can name, sorted by name.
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

    /// Returns whether any of a pool's models holds a single tenant to learned concurrency limits.
    pub(crate) fn has_learned_limits(&self, pool: &Pool) -> bool {
        self.sorted
            .iter()
            .any(|model| model.has_learned_limits && model.pool.id == pool.id)
    }

    /// Returns the pool of a base model.
    #[must_use]
    pub fn pool(&self, name: &ModelName) -> Option<&Arc<Pool>> {
        self.pools.get(name)
    }
}

/// Registers a name, and optionally a worker that serves it. The first card with that name is kept.
fn add<'a>(by_name: &mut ServedByName<'a>, card: &ModelCard, worker: Option<&'a Worker>) {
    let served = by_name.entry(card.name.clone()).or_insert_with(|| Served {
        card: card.clone(),
        workers: Vec::new(),
    });
    served.workers.extend(worker);
}

/// Returns whether a worker serves several base models, or a name that another worker maps to a different base model.
fn spans_pools(description: &Description, names: &ServedByName<'_>) -> bool {
    description.models.iter().any(|card| {
        description.base() != Some(&card.base) || names[&card.name].card.base != card.base
    })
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
    if config.cold_start_timeout.is_zero() {
        return cards;
    }

    // A model whose workers have all left may have been scaled to zero. A model that a remaining worker has stopped
    // serving was unloaded, and is forgotten.
    let listed: Bits = workers.iter().map(|(worker, _)| worker.no().0).collect();
    let scaled_to_zero = previous
        .iter()
        .filter(|model| model.workers().iter().all(|no| !listed.contains(no.0)))
        .take(KEPT_MODELS_MAX)
        .map(|model| model.card.clone());
    cards.extend(scaled_to_zero);
    cards
}
