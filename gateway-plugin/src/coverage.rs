//! The mesh-only API, for gateways that do their own tokenization, worker management and routing.
//!
//! *Coverage* is the replicated record of which workers have cached which prompt prefixes. It comes from *placements*
//! (a gateway's note that a worker accepted a prompt) and from the engines' KV events. A worker's coverage belongs to
//! an *incarnation*, one lifetime of its cache, and is discarded when a new incarnation starts.
//!
//! This API never contacts a worker, and its lookups and placements never wait for a peer or for the mesh thread (I11:
//! a mesh fault never fails a request).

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
use covey_router::index::{ReuseSettings, Step};
use covey_router::workers::ModelCard;
use covey_router::{Config, InvalidConfig, MeshSettings};
use parking_lot::RwLock;

use crate::member::{Leaving, Member};
use crate::start_error::StartError;
use crate::supervisor::supervise_blocking;

/// How often added and removed workers are reported to the mesh thread.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(250);
/// How many of the best workers a lookup finds for hybrid models and offloaded caches. The number is limited because
/// each of these workers must be evaluated separately.
const HYBRID_HOLDERS: usize = 8;

/// A local replica of the mesh's record of which workers have cached which prompt prefixes.
///
/// `Coverage` needs no async runtime and can be shared between threads. Dropping it stops its background threads.
pub struct Coverage(Arc<Shared>);

struct Shared {
    member: Member,
    workers: RwLock<Workers>,
}

#[derive(Default)]
struct Workers {
    capacity_tokens: BTreeMap<WorkerId, u64>,
    /// Workers whose addition or removal has not been reported to the mesh thread yet.
    changed: BTreeSet<WorkerId>,
}

impl Coverage {
    /// Starts joining the mesh and returns immediately. Use [`Self::is_ready`] to check whether it has synced.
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

    /// Returns whether the replica has synced with the mesh. Until then, lookups find nothing and placements are
    /// dropped.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        !self.0.member.router.link().is_stale()
    }

    /// Returns the address that other gateways can use as a seed, or `None` if this gateway runs standalone.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.0.member.mesh.advertised_address()
    }

    /// Adds a worker with the given KV cache size. If gateways disagree on the size, the smallest value wins.
    ///
    /// All gateways must use the same ID for a worker. `covey gateway` takes its IDs from
    /// [`WorkerSpec::parse`](crate::WorkerSpec::parse).
    pub fn add_worker(&self, worker: WorkerId, capacity_tokens: u64) {
        let mut workers = self.0.workers.write();
        workers
            .capacity_tokens
            .insert(worker.clone(), capacity_tokens);
        workers.changed.insert(worker);
    }

    /// Removes a worker from this gateway. The mesh discards its coverage once no gateway has listed it for a minute.
    pub fn remove_worker(&self, worker: &WorkerId) {
        let mut workers = self.0.workers.write();
        if workers.capacity_tokens.remove(worker).is_some() {
            workers.changed.insert(worker.clone());
        }
    }

    /// Discards a worker's coverage on all gateways. Call this when its engine restarts. Returns `false` if the mesh
    /// thread's queue is full.
    #[must_use]
    pub fn forget_worker(&self, worker: &WorkerId) -> bool {
        self.0.member.forget_worker(worker)
    }

    /// Creates a prompt hasher for a model. `model` must be the name that the engines serve, and `block_tokens` their
    /// block size, or the hashes will not match those of other gateways.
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

    /// Returns this gateway's workers that have a prefix of the prompt cached, longest prefix first. The result
    /// combines the placements of all gateways with any KV events that other gateways subscribe to.
    #[must_use]
    pub fn holders(&self, prompt: &HashedPrompt) -> Vec<Holder> {
        if !self.is_ready() {
            return Vec::new();
        }

        let key = &prompt.0;
        let workers = self.0.workers.read();
        let index = self.0.member.router.link().index_snapshot();
        // The index refers to workers by number, and also contains workers that only other gateways use.
        let local_id = |worker_index| {
            index
                .id(worker_index)
                .filter(|id| workers.capacity_tokens.contains_key(id))
        };

        // Look up the prompt in both sources: placements (`placed`) and KV events (`stored`).
        let placed = index.lookup_in(Origin::Placed, key.keyspace(), key.chain());
        let settings = ReuseSettings::default();
        let mut stored = index.reuse(key.keyspace(), key.chain(), key.prompt_tokens(), &settings);
        // Break ties by the prompt's hash, so that different prompts find different workers.
        let tie_breaker = key.chain().last().map_or(0, |block| block.0);
        stored.find_holders(
            HYBRID_HOLDERS,
            |worker_index| local_id(worker_index).is_some(),
            tie_breaker,
        );

        // Each step of a lookup result is a group of workers with the same match length.
        let steps = placed.steps().iter().chain(stored.holders().steps());
        let matching_workers: BTreeSet<_> = steps.flat_map(Step::iter).collect();

        let mut holders = Vec::new();
        for worker_index in matching_workers {
            // Take the longer match, because the caller's tokens may differ from the engine's. Letting events override
            // placements could then lose cache hits (I13: KV events never make routing worse).
            let placed_tokens = key.reusable_tokens(placed.depth_of(worker_index));
            let cached_tokens = placed_tokens.max(stored.for_worker(worker_index).tokens);
            if cached_tokens > 0
                && let Some(worker) = local_id(worker_index)
            {
                holders.push(Holder {
                    worker: worker.clone(),
                    cached_tokens,
                });
            }
        }
        holders.sort_by_key(|holder| Reverse(holder.cached_tokens));
        holders
    }

    /// Tells all gateways that a worker has the prompt cached. Call this once the worker has accepted the request. The
    /// placement becomes visible to lookups a few milliseconds later.
    ///
    /// Returns `false` if the placement was dropped, because the worker is unknown, the replica is not ready, or the
    /// mesh thread's queue is full.
    pub fn place(&self, worker: &WorkerId, prompt: &HashedPrompt) -> bool {
        // Hold the lock throughout, or registering could bring back a worker that was just removed.
        let workers = self.0.workers.read();
        let Some(&capacity_tokens) = workers.capacity_tokens.get(worker) else {
            return false;
        };
        let Some(incarnation) = self.0.register(worker, capacity_tokens) else {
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

    /// Replaces the mesh secrets during a rotation.
    pub fn set_secrets(&self, secrets: Secrets) {
        self.0.member.mesh.set_secrets(secrets);
    }

    /// Leaves the mesh gracefully, so that peers do not report this gateway as dead. Also saves the replica if a state
    /// directory is configured.
    pub fn leave(&self) -> Leaving {
        self.0.member.leave()
    }
}

impl Drop for Coverage {
    fn drop(&mut self) {
        // The reconcile thread may briefly keep the member alive, but the port must be free when this returns.
        self.0.member.mesh.shutdown();
    }
}

impl Shared {
    /// Ensures that the mesh has a record of the worker, with a cache size of at most `capacity_tokens`.
    ///
    /// Returns the incarnation to use for placements, or `None` if the replica is not ready or the queue is full.
    fn register(&self, worker: &WorkerId, capacity_tokens: u64) -> Option<Incarnation> {
        let router = &self.member.router;
        // A replica that has not synced may be missing the worker's record. Creating one could discard its coverage.
        if router.link().is_stale() {
            return None;
        }

        let record = router.link().record(worker);
        let current = record.as_ref().map(|record| record.incarnation.clone());
        let current = current.unwrap_or_else(Incarnation::unknown);
        let known_capacity = record.and_then(|record| record.capacity_tokens);
        let incarnation = if current.counter == 0 || current.is_removed() {
            // The worker is new or was removed. We never contact it, so its boot ID is a placeholder.
            current.next(BootId::new(UNTRACKED).expect("the placeholder boot ID should be valid"))
        } else if known_capacity.is_some_and(|known| known <= capacity_tokens) {
            return Some(current);
        } else {
            // Only update the cache size. Changing the boot ID would look like an engine restart.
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

/// Keeps the mesh informed of this gateway's workers until the [`Coverage`] is dropped. The mesh eventually removes
/// workers that no gateway lists (R5).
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

        // A new replica ID can mean that the mesh thread restarted and lost the list, so send all of it again.
        let current_id = Some(mesh.replica_id());
        if replica_id != current_id {
            replica_id = current_id;
            changed.extend(capacity_tokens.keys().cloned());
        }

        // Changes that do not fit into the mesh thread's queue stay in the set for the next round.
        changed.retain(|worker| {
            !mesh.submit(Local::Listed {
                worker: worker.clone(),
                is_listed: capacity_tokens.contains_key(worker),
            })
        });
    }
}

/// Hashes one model's token IDs consistently with all other gateways. Created by [`Coverage::hasher`].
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
        HashedPrompt(RequestKey::from_tokens(
            &self.keyspace,
            &self.hash_key,
            scope,
            tokens,
        ))
    }
}

/// The hashes of a prompt's complete blocks.
#[derive(Clone, Debug)]
pub struct HashedPrompt(RequestKey);

/// A worker that has a prefix of a prompt cached.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder {
    /// The ID that was passed to [`Coverage::add_worker`].
    pub worker: WorkerId,
    /// How many tokens the worker can reuse. This counts only complete blocks, and excludes the prompt's last token.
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
