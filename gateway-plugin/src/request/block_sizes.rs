//! Number of tokens in a block for each model, from events, metrics or configuration.
//!
//! Events are the most accurate source. If the workers of a model have different sizes, the most common one is used,
//! because a request is looked up in one keyspace.
//!
//! Not here: reading events (`kv_events`), log lines (`predictions`). The number of entries is bounded by the numbers of
//! models and workers.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::{ArcSwap, ArcSwapOption};
use covey_crdt::change::FeedView;
use covey_crdt::id::{ModelName, WorkerId};
use covey_crdt::keyspace::{HashKeyId, Keyspace, Unit};
use covey_crdt::limits::WORKERS_MAX;

/// Result of an event that contains a block size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Learned {
    /// The size is not new, is invalid, or belongs to another model.
    Nothing,
    /// The model has a new size.
    Size {
        /// Number of tokens in a block.
        block_tokens: u32,
        /// The configured size, if it is different.
        flag: Option<u32>,
    },
    /// The worker has another size than most workers of its model. Its blocks are not found.
    Differs {
        /// Number of tokens in its blocks.
        block_tokens: u32,
        /// Number of tokens in the blocks of the others.
        others: u32,
    },
}

/// Block size of a model.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BlockSize {
    /// The configured size.
    pub flag: Option<u32>,
    /// The size that is used.
    pub used: Option<u32>,
    /// Sizes that the events of workers contain.
    pub workers: BTreeMap<WorkerId, u32>,
}

#[derive(Debug)]
struct Model {
    name: ModelName,
    workers: Mutex<BTreeMap<WorkerId, u32>>,
    keyspace: ArcSwapOption<Keyspace>,
}

/// Block sizes of all models.
#[derive(Debug)]
pub struct BlockSizes {
    flag: Option<u32>,
    key_id: HashKeyId,
    models: ArcSwap<Vec<Arc<Model>>>,
}

impl BlockSizes {
    /// Creates the table with the configured size for all models.
    #[must_use]
    pub fn new(models: &[ModelName], flag: Option<u32>, key_id: HashKeyId) -> Self {
        let sizes = Self {
            flag,
            key_id,
            models: ArcSwap::default(),
        };
        sizes.serve(models);
        sizes
    }

    /// Replaces the list of models. Models that are in both lists keep their sizes.
    pub fn serve(&self, models: &[ModelName]) {
        let new = |name: &ModelName| {
            let keyspace =
                ArcSwapOption::new(self.flag.and_then(|size| keyspace(name, size, self.key_id)));
            Arc::new(Model {
                name: name.clone(),
                workers: Mutex::default(),
                keyspace,
            })
        };
        let models = models
            .iter()
            .map(|name| self.model(name).unwrap_or_else(|| new(name)))
            .collect();
        self.models.store(Arc::new(models));
    }

    /// Uses the size in an engine's metrics if there is no other. Events are more accurate: they contain the size of the
    /// blocks that the engine hashes.
    pub fn assume(&self, model: &ModelName, block_tokens: u32) {
        if let Some(of) = self.model(model)
            && of.keyspace.load().is_none()
        {
            of.keyspace
                .store(keyspace(model, block_tokens, self.key_id));
        }
    }

    /// Records the block size of a worker's feed. `None`: the feed has ended.
    pub fn fed(&self, worker: &WorkerId, feed: Option<&FeedView>) -> Learned {
        let Some(feed) = feed else {
            self.forget(worker);
            return Learned::Nothing;
        };
        let keyspace = feed
            .keyspace
            .as_ref()
            .filter(|keyspace| keyspace.unit == Unit::Tokens);
        keyspace.map_or(Learned::Nothing, |keyspace| {
            self.learned(&keyspace.model, worker, keyspace.block_units)
        })
    }

    /// Records the block size in the events of a worker.
    pub fn learned(&self, model: &ModelName, worker: &WorkerId, block_tokens: u32) -> Learned {
        let Some(of) = self.model(model) else {
            return Learned::Nothing;
        };
        let Some(its) = keyspace(model, block_tokens, self.key_id) else {
            return Learned::Nothing;
        };
        let mut workers = of.workers.lock().unwrap_or_else(PoisonError::into_inner);
        if workers.len() >= WORKERS_MAX && !workers.contains_key(worker) {
            return Learned::Nothing;
        }
        if workers.insert(worker.clone(), block_tokens) == Some(block_tokens) {
            return Learned::Nothing;
        }
        let most = most_common(&workers);
        let used = of
            .keyspace
            .load()
            .as_ref()
            .map(|keyspace| keyspace.block_units);
        let is_first = workers.len() == 1;
        if used != Some(most) {
            of.keyspace.store(if most == block_tokens {
                Some(its)
            } else {
                keyspace(model, most, self.key_id)
            });
        }
        if most != block_tokens {
            return Learned::Differs {
                block_tokens,
                others: most,
            };
        }
        if used == Some(most) && !is_first {
            return Learned::Nothing;
        }
        Learned::Size {
            block_tokens,
            flag: self.flag.filter(|flag| *flag != block_tokens),
        }
    }

    /// Removes the size of a worker that has no feed.
    fn forget(&self, worker: &WorkerId) {
        for of in self.models.load().iter() {
            let mut workers = of.workers.lock().unwrap_or_else(PoisonError::into_inner);
            if workers.remove(worker).is_some() && !workers.is_empty() {
                of.keyspace
                    .store(keyspace(&of.name, most_common(&workers), self.key_id));
            }
        }
    }

    /// Returns the boot ID keyspace of a model; `None` without a block size.
    #[must_use]
    pub fn keyspace(&self, model: &ModelName) -> Option<Arc<Keyspace>> {
        self.model(model)?.keyspace.load_full()
    }

    /// Returns the block size of a model and its sources.
    #[must_use]
    pub fn of(&self, model: &ModelName) -> BlockSize {
        let Some(of) = self.model(model) else {
            return BlockSize::default();
        };
        BlockSize {
            flag: self.flag,
            used: of
                .keyspace
                .load()
                .as_ref()
                .map(|keyspace| keyspace.block_units),
            workers: of
                .workers
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .clone(),
        }
    }

    fn model(&self, name: &ModelName) -> Option<Arc<Model>> {
        self.models
            .load()
            .iter()
            .find(|model| model.name == *name)
            .cloned()
    }
}

fn keyspace(model: &ModelName, block_tokens: u32, key_id: HashKeyId) -> Option<Arc<Keyspace>> {
    Keyspace::new(model.clone(), Unit::Tokens, block_tokens, key_id).map(Arc::new)
}

/// Returns the most common size; the smallest one if there are several.
fn most_common(workers: &BTreeMap<WorkerId, u32>) -> u32 {
    let mut counts: BTreeMap<u32, usize> = BTreeMap::new();
    for size in workers.values() {
        *counts.entry(*size).or_default() += 1;
    }
    let most = counts.iter().rev().max_by_key(|(_, count)| **count);
    most.map_or(0, |(size, _)| *size)
}

#[cfg(test)]
mod tests {
    use covey_crdt::digest::Digest;
    use covey_crdt::id::{BootId, Incarnation};
    use covey_crdt::stored::{Generation, StoredKey};

    use super::*;

    fn sizes(flag: Option<u32>) -> (BlockSizes, ModelName, impl Fn(u32) -> WorkerId) {
        let model = ModelName::new("m").expect("a name");
        let sizes = BlockSizes::new(std::slice::from_ref(&model), flag, HashKeyId(0));
        (sizes, model, |no| {
            WorkerId::new(&format!("w{no}"), 0).expect("a name")
        })
    }

    fn used(sizes: &BlockSizes, model: &ModelName) -> Option<u32> {
        sizes.keyspace(model).map(|keyspace| keyspace.block_units)
    }

    #[test]
    fn events_replace_the_configured_size() {
        let (sizes, model, worker) = sizes(Some(16));
        assert_eq!(used(&sizes, &model), Some(16));
        let learned = sizes.learned(&model, &worker(0), 32);
        assert_eq!(
            learned,
            Learned::Size {
                block_tokens: 32,
                flag: Some(16)
            }
        );
        assert_eq!(used(&sizes, &model), Some(32));
        assert_eq!(sizes.learned(&model, &worker(0), 32), Learned::Nothing);
        assert_eq!(sizes.learned(&model, &worker(1), 32), Learned::Nothing);
        assert_eq!(sizes.learned(&model, &worker(2), 0), Learned::Nothing);
        let other = ModelName::new("other").expect("a name");
        assert_eq!(
            (
                sizes.learned(&other, &worker(0), 32),
                sizes.keyspace(&other)
            ),
            (Learned::Nothing, None)
        );
    }

    #[test]
    fn events_replace_the_size_in_metrics() {
        let (sizes, model, worker) = sizes(None);
        sizes.assume(&model, 16);
        assert_eq!(used(&sizes, &model), Some(16));
        let _ = sizes.learned(&model, &worker(0), 32);
        sizes.assume(&model, 16);
        assert_eq!(used(&sizes, &model), Some(32));
    }

    #[test]
    fn the_most_common_size_is_used() {
        let (sizes, model, worker) = sizes(None);
        assert_eq!(used(&sizes, &model), None);
        assert_eq!(
            sizes.learned(&model, &worker(0), 32),
            Learned::Size {
                block_tokens: 32,
                flag: None
            }
        );
        assert_eq!(sizes.learned(&model, &worker(1), 32), Learned::Nothing);
        assert_eq!(
            sizes.learned(&model, &worker(2), 64),
            Learned::Differs {
                block_tokens: 64,
                others: 32
            }
        );
        assert_eq!(
            sizes.learned(&model, &worker(3), 64),
            Learned::Differs {
                block_tokens: 64,
                others: 32
            }
        );
        assert_eq!(
            sizes.learned(&model, &worker(4), 64),
            Learned::Size {
                block_tokens: 64,
                flag: None
            }
        );
        assert_eq!(
            (used(&sizes, &model), sizes.of(&model).workers.len()),
            (Some(64), 5)
        );
        sizes.forget(&worker(4));
        assert_eq!(used(&sizes, &model), Some(32));
    }

    #[test]
    fn sizes_of_ended_feeds_are_removed() {
        let (sizes, model, worker) = sizes(None);
        let feed = |block_tokens| FeedView {
            key: StoredKey {
                incarnation: Incarnation {
                    counter: 1,
                    boot_id: BootId::new("boot").expect("a boot ID"),
                },
                generation: Generation::default(),
                position: 3,
                part: 0,
            },
            is_last: true,
            is_complete: true,
            blocks: 1,
            contents: Digest::default(),
            keyspace: keyspace(&model, block_tokens, HashKeyId(0)),
        };
        assert!(matches!(
            sizes.fed(&worker(1), Some(&feed(16))),
            Learned::Size {
                block_tokens: 16,
                ..
            }
        ));
        assert_eq!(sizes.fed(&worker(1), Some(&feed(16))), Learned::Nothing);
        assert!(matches!(
            sizes.fed(&worker(2), Some(&feed(32))),
            Learned::Differs {
                block_tokens: 32,
                others: 16
            }
        ));
        let empty = FeedView {
            keyspace: None,
            blocks: 0,
            ..feed(16)
        };
        assert_eq!(
            sizes.fed(&worker(1), Some(&empty)),
            Learned::Nothing,
            "an empty cache is no other engine"
        );
        assert_eq!(used(&sizes, &model), Some(16));
        assert_eq!(sizes.fed(&worker(1), None), Learned::Nothing);
        assert_eq!(
            (used(&sizes, &model), sizes.of(&model).workers.len()),
            (Some(32), 1)
        );
    }
}
