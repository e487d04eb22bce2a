//! [`Coverage`]: the mesh alone, for a gateway that has its own tokens, workers and policy.
//!
//! It never contacts a worker. Upholds I11: no call waits for a peer or for the mesh thread.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use covey_crdt::change::Coverage as Origin;
use covey_crdt::hash::HashKey;
use covey_crdt::id::{BootId, Incarnation, WorkerId};
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_crdt::scope::Scope;
use covey_mesh::input::Local;
use covey_mesh_net::Secrets;
use covey_prompt::RequestKey;
use covey_router::engine::UNTRACKED;
use covey_router::fleet::ModelCard;
use covey_router::index::{ReuseSettings, Step};
use covey_router::{Config, InvalidConfig, MeshSettings};
use parking_lot::RwLock;

use crate::member::{Leaving, Member};
use crate::start_error::StartError;
use crate::supervisor::supervise_blocking;

/// Time between two reports of added and removed workers to the mesh thread.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(250);
/// Number of best holders that a lookup searches in the KV events of hybrid models and host tiers, where each worker
/// costs an evaluation of its engine's rule.
const HYBRID_HOLDERS: usize = 8;

/// A replica of the coverage: which workers have which prefixes, by all gateways of the mesh.
///
/// It needs no async runtime, and can be shared between threads. Dropping it stops its threads.
pub struct Coverage(Arc<Shared>);

struct Shared {
    member: Member,
    workers: RwLock<Workers>,
}

#[derive(Default)]
struct Workers {
    capacity_tokens: BTreeMap<WorkerId, u64>,
    /// Workers whose addition or removal the mesh thread has not been told yet.
    changed: BTreeSet<WorkerId>,
}

impl Coverage {
    /// Joins the mesh. It returns before the coverage has arrived: see [`Self::is_ready`].
    ///
    /// # Errors
    /// [`StartError`] if the address is in use or the settings cannot be used.
    pub fn start(mesh: MeshSettings) -> Result<Self, StartError> {
        let mut config = Config::new(Vec::new());
        config.mesh = mesh;
        let shared = Arc::new(Shared {
            member: Member::start(config, None)?,
            workers: RwLock::default(),
        });
        let weak = Arc::downgrade(&shared);
        thread::spawn(move || supervise_blocking("worker list", || reconcile(&weak)));
        Ok(Self(shared))
    }

    /// Returns whether the replica has the coverage of the mesh. Until then, lookups find nothing and placements are
    /// dropped.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        !self.0.member.router.link().is_stale()
    }

    /// Returns the address that other gateways can use as a seed; `None` if this one is alone.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.0.member.mesh.advertised_address()
    }

    /// Adds a worker with the size of its KV cache. If gateways state different sizes, the smallest one counts.
    ///
    /// All gateways must use the same ID for it. `covey gateway` uses that of
    /// [`WorkerSpec::parse`](crate::WorkerSpec::parse).
    pub fn add_worker(&self, worker: WorkerId, capacity_tokens: u64) {
        let mut workers = self.0.workers.write();
        workers
            .capacity_tokens
            .insert(worker.clone(), capacity_tokens);
        workers.changed.insert(worker);
    }

    /// Removes a worker from this gateway. The mesh discards its coverage when no gateway has had it for a minute.
    pub fn remove_worker(&self, worker: &WorkerId) {
        let mut workers = self.0.workers.write();
        if workers.capacity_tokens.remove(worker).is_some() {
            workers.changed.insert(worker.clone());
        }
    }

    /// Discards the coverage of a worker on all gateways. Call it when its engine has restarted. Returns `false` if the
    /// mesh thread is busy.
    #[must_use]
    pub fn forget_worker(&self, worker: &WorkerId) -> bool {
        self.0.member.forget_worker(worker)
    }

    /// Returns the hasher for the prompts of a model. `model` is the name that its engines serve, and `block_tokens` is
    /// their block size. With other values, other gateways do not find the placements.
    ///
    /// # Errors
    /// [`InvalidConfig`] if the name or the size is out of range.
    pub fn hasher(&self, model: &str, block_tokens: u32) -> Result<PromptHasher, InvalidConfig> {
        let hash_key = self.0.member.router.config().mesh.hash_key;
        let name =
            ModelCard::name_of(model).ok_or_else(|| InvalidConfig::ModelName(model.to_owned()))?;
        let keyspace = Keyspace::new(name, Unit::Tokens, block_tokens, hash_key.id());
        let keyspace = Arc::new(keyspace.ok_or(InvalidConfig::BlockTokens(block_tokens))?);
        Ok(PromptHasher { keyspace, hash_key })
    }

    /// Returns this gateway's workers that have a prefix of the prompt, the longest first. It uses the placements of
    /// all gateways, and the KV events that other gateways read.
    #[must_use]
    pub fn holders(&self, prompt: &HashedPrompt) -> Vec<Holder> {
        if !self.is_ready() {
            return Vec::new();
        }
        let (key, workers) = (&prompt.0, self.0.workers.read());
        let index = self.0.member.router.link().reading();
        let own = |no| {
            index
                .id(no)
                .filter(|id| workers.capacity_tokens.contains_key(id))
        };
        let placed = index.lookup_in(Origin::Placed, key.keyspace(), key.chain());
        let settings = ReuseSettings::default();
        let mut stored = index.reuse(key.keyspace(), key.chain(), key.prompt_tokens(), &settings);
        // Among equal workers, different prompts find different ones.
        let random = key.chain().last().map_or(0, |block| block.0);
        stored.find_holders(HYBRID_HOLDERS, |no| own(no).is_some(), random);
        let steps = placed.steps().iter().chain(stored.holders().steps());
        let found: BTreeSet<_> = steps.flat_map(Step::iter).collect();
        let holder = |no| {
            // Nothing has shown that the engine sees the same tokens, so events do not overrule placements (I13).
            let cached_tokens = key
                .reusable_tokens(placed.depth_of(no))
                .max(stored.at(no).tokens);
            let worker = own(no).filter(|_| cached_tokens > 0)?.clone();
            Some(Holder {
                worker,
                cached_tokens,
            })
        };
        let mut holders: Vec<_> = found.into_iter().filter_map(holder).collect();
        holders.sort_by_key(|holder| Reverse(holder.cached_tokens));
        holders
    }

    /// Tells all gateways that a worker has the prompt. Call it when the worker has accepted the request. Lookups find
    /// the placement some milliseconds later.
    ///
    /// Returns `false` if it is dropped: the worker was not added, the replica is not ready, or the mesh thread is
    /// busy.
    pub fn place(&self, worker: &WorkerId, prompt: &HashedPrompt) -> bool {
        // Held to the end, because a record that follows a removal would list the worker again.
        let workers = self.0.workers.read();
        let capacity_tokens = workers.capacity_tokens.get(worker);
        let Some(incarnation) = capacity_tokens.and_then(|tokens| self.0.register(worker, *tokens))
        else {
            return false;
        };
        self.0.member.router.link().submit(Local::Place {
            worker: worker.clone(),
            keyspace: Arc::clone(prompt.0.keyspace()),
            incarnation,
            chain: Arc::clone(prompt.0.chain()),
            prompt_blocks: prompt.0.chain().len() as u32,
        })
    }

    /// Replaces the secrets of the mesh, for a rotation.
    pub fn set_secrets(&self, secrets: Secrets) {
        self.0.member.mesh.set_secrets(secrets);
    }

    /// Tells the peers that this gateway leaves, so that they do not report it as dead, and saves the replica if that
    /// is configured.
    pub fn leave(&self) -> Leaving {
        self.0.member.leave()
    }
}

impl Drop for Coverage {
    fn drop(&mut self) {
        // The other thread can hold the member for a moment, and the address must be free on return.
        self.0.member.mesh.shutdown();
    }
}

impl Shared {
    /// Creates the worker's record if the replica has none. Returns the incarnation that later ops will meet.
    fn register(&self, worker: &WorkerId, capacity_tokens: u64) -> Option<Incarnation> {
        let router = &self.member.router;
        // An incomplete replica can lack a record whose coverage a new one would discard.
        if router.link().is_stale() {
            return None;
        }
        let record = router.link().record(worker);
        let current = record.as_ref().map(|record| record.incarnation.clone());
        let current = current.unwrap_or_else(Incarnation::unknown);
        let incarnation = if current.counter == 0 || current.is_removed() {
            current.next(BootId::new(UNTRACKED).expect("a valid name"))
        } else if record?
            .capacity_tokens
            .is_some_and(|known| known <= capacity_tokens)
        {
            return Some(current);
        } else {
            // A gateway that probes the worker knows its boot ID. Another one would look like a restart.
            current.clone()
        };
        let op = Local::Probed {
            worker: worker.clone(),
            started_at: current,
            boot_id: incarnation.boot_id.clone(),
            capacity_tokens: Some(capacity_tokens),
        };
        router.link().submit(op).then_some(incarnation)
    }
}

/// Tells the mesh which workers this gateway has, until the [`Coverage`] is dropped. Otherwise, it would remove them
/// (R5).
fn reconcile(shared: &Weak<Shared>) {
    let mut replica_id = None;
    loop {
        thread::sleep(RECONCILE_INTERVAL);
        let Some(shared) = shared.upgrade() else {
            return;
        };
        let mesh = &shared.member.mesh;
        let Workers {
            capacity_tokens,
            changed,
        } = &mut *shared.workers.write();
        // A new node has started without the list.
        if replica_id.replace(mesh.replica_id()) != replica_id {
            changed.extend(capacity_tokens.keys().cloned());
        }
        // If the queue of the mesh thread is full, the next round repeats the rest.
        changed.retain(|worker| {
            !mesh.submit(Local::Listed {
                worker: worker.clone(),
                is_listed: capacity_tokens.contains_key(worker),
            })
        });
    }
}

/// Hashes the token IDs of one model as all gateways of the mesh do. [`Coverage::hasher`] creates it.
#[derive(Clone, Debug)]
pub struct PromptHasher {
    keyspace: Arc<Keyspace>,
    hash_key: HashKey,
}

impl PromptHasher {
    /// Hashes a prompt for the base model.
    #[must_use]
    pub fn hash(&self, tokens: &[u32]) -> HashedPrompt {
        self.hash_in(Scope::default(), tokens)
    }

    /// Hashes a prompt that has a LoRA adapter or a cache salt.
    #[must_use]
    pub fn hash_in(&self, scope: Scope<'_>, tokens: &[u32]) -> HashedPrompt {
        HashedPrompt(RequestKey::of_tokens(
            &self.keyspace,
            &self.hash_key,
            scope,
            tokens,
        ))
    }
}

/// The hashes of a prompt's whole blocks.
#[derive(Clone, Debug)]
pub struct HashedPrompt(RequestKey);

/// A worker that has a prefix of a prompt.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder {
    /// Its ID, as it was added.
    pub worker: WorkerId,
    /// Tokens that it need not compute: whole blocks, and never the last token.
    pub cached_tokens: u64,
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::NetConfig;

    fn until(what: &str, is_true: impl Fn() -> bool) {
        let start = Instant::now();
        while !is_true() {
            assert!(start.elapsed().as_secs() < 60, "never: {what}");
            thread::sleep(Duration::from_millis(5));
        }
    }

    fn worker(name: &str) -> WorkerId {
        WorkerId::new(name, 0).expect("a name")
    }

    fn start(name: &str, seed: Option<SocketAddr>) -> Coverage {
        let seeds = seed.iter().map(SocketAddr::to_string).collect();
        let net = NetConfig::new(([127, 0, 0, 1], 0).into(), seeds, [7; 32].into());
        let mesh = MeshSettings::new(name, net, HashKey::new([1; 32])).expect("a name");
        let coverage = Coverage::start(mesh).expect("it starts");
        until("ready", || coverage.is_ready());
        coverage
    }

    fn found(coverage: &Coverage, prompt: &HashedPrompt) -> Vec<(WorkerId, u64)> {
        let holders = coverage.holders(prompt).into_iter();
        holders.map(|it| (it.worker, it.cached_tokens)).collect()
    }

    #[test]
    fn members_share_placements_and_see_only_their_own_workers() {
        let (one, a, b) = (start("one", None), worker("a"), worker("b"));
        let hasher = one.hasher("m", 16).expect("valid");
        let prompt = hasher.hash(&[5; 100]);
        assert!(!one.place(&a, &prompt), "it was not added");
        one.add_worker(a.clone(), 32);
        one.add_worker(b.clone(), 1_000);
        // Without a pause: the records do not exist yet.
        assert!(one.place(&a, &prompt) && one.place(&b, &prompt));
        let two = start("two", one.address());
        two.add_worker(a.clone(), 32);
        two.add_worker(b.clone(), 1_000);
        let both = [(b.clone(), 96), (a.clone(), 32)];
        until("cut to the capacity", || found(&two, &prompt) == both);

        let salted = Scope {
            adapter: None,
            salt: Some("s"),
        };
        let salted = hasher.hash_in(salted, &[5; 100]);
        assert_eq!(found(&two, &salted), []);
        assert!(two.place(&b, &salted));
        until("the other direction", || found(&one, &salted) == both[..1]);

        two.remove_worker(&b);
        assert_eq!(found(&two, &prompt), both[1..]);
        assert!(two.forget_worker(&a));
        until("only one is forgotten", || {
            found(&one, &prompt) == both[..1]
        });
    }

    #[test]
    fn a_worker_that_the_mesh_has_removed_returns_with_its_next_placement() {
        let (coverage, a) = (start("one", None), worker("a"));
        let prompt = coverage.hasher("m", 16).expect("valid").hash(&[5; 20]);
        coverage.add_worker(a.clone(), 1_000);
        let link = coverage.0.member.router.link();
        assert!(coverage.place(&a, &prompt) && link.submit(Local::Removed { worker: a.clone() }));
        until("removed", || link.incarnation(&a).counter == 2);
        assert!(coverage.place(&a, &prompt));
        until("found", || found(&coverage, &prompt) == [(a.clone(), 16)]);
        assert!(coverage.hasher("m", 0).is_err() && coverage.hasher("", 16).is_err());
    }
}
