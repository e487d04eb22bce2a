//! The history of each simulated engine's KV cache, which is the ground truth for checking KV event replication.
//!
//! An engine reports cache changes in numbered batches of events. A *position* is the number of batches published so
//! far, and the cache contents are recorded at every position. A *lane* is an independently evicted part of the cache:
//! one attention group in one memory tier. A *chain* is the sequence of block hashes for a prompt.

mod turns;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use covey_crdt::hash::{BlockHash, BlockHasher, HashKey};
use covey_crdt::id::ModelName;
use covey_crdt::keyspace::{HashKeyId, Keyspace, Unit};
use covey_crdt::lane::{LaneId, Tier};
use covey_engine::{BlockKey, BlockTokens, Engine, Group, Hit};
use covey_events::Event;
use turns::ActivityGenerator;

use crate::kernel::Random;
use crate::scenario::CachePlan;
use crate::workload::short::{self, DEPTH_MAX, SESSIONS};

pub use short::BLOCK_TOKENS;

/// A block in a lane.
pub type LaneBlock = (LaneId, BlockHash);

/// Returns the keyspace (model, block size and hash scheme) that the simulated KV events use.
#[must_use]
pub fn keyspace() -> Arc<Keyspace> {
    let model = ModelName::new(crate::workload::MODEL).expect("the model name should be valid");
    Arc::new(
        Keyspace::new(model, Unit::Tokens, BLOCK_TOKENS, HashKeyId(0))
            .expect("the block size should be valid"),
    )
}

/// Returns a conversation's first `depth` blocks, hashed the way gateways hash them.
#[must_use]
pub fn chain(session: u64, depth: u64) -> Vec<BlockHash> {
    let mut hasher = BlockHasher::new(&keyspace(), &HashKey::ZERO, b"");
    let mut chain = Vec::new();
    for &id in &*short::conversation(session, depth) {
        let count = BLOCK_TOKENS;
        hasher.tokens(&BlockTokens::Synthetic { id, count }.to_vec(), &mut chain);
    }
    chain
}

/// Returns all blocks in an engine's cache, including duplicates. `mesh_hashes` maps the engine's block keys to the
/// hashes that gateways use.
pub(crate) fn blocks_of(
    engine: &Engine,
    mesh_hashes: &HashMap<BlockKey, BlockHash>,
) -> Vec<LaneBlock> {
    let blocks = engine.contents().map(|(tier, group, content)| {
        let lane =
            LaneId::new(group as u8, tier).expect("the cache group index should fit in a lane ID");
        (lane, mesh_hashes[&content.key])
    });
    blocks.collect()
}

/// Draws a random chain that an engine may have cached.
#[must_use]
pub fn random_chain(random: &mut Random) -> Vec<BlockHash> {
    chain(random.below(SESSIONS), random.between(1, DEPTH_MAX))
}

/// A prompt to look up.
#[derive(Clone, Debug)]
pub struct Prompt {
    /// The hashes of the prompt's complete blocks.
    pub chain: Vec<BlockHash>,
    /// The prompt length, which is at least 1.
    pub tokens: u32,
}

/// Returns a prompt that engines may have computed.
#[must_use]
pub fn random_prompt(random: &mut Random) -> Prompt {
    let tokens = random.between(1, (DEPTH_MAX + 1) * u64::from(BLOCK_TOKENS));
    Prompt {
        chain: chain(random.below(SESSIONS), tokens / u64::from(BLOCK_TOKENS)),
        tokens: tokens as u32,
    }
}

/// The cache history of one engine process.
#[derive(Clone, Debug)]
pub struct Cache {
    groups: Vec<Group>,
    /// Generates cache activity. `None` if the engine serves clients instead.
    generator: Option<Box<ActivityGenerator>>,
    /// The replay buffer: the most recent batches and their sequence numbers.
    replay_buffer: VecDeque<(u64, Arc<Vec<Event>>)>,
    replay_batches_max: usize,
    /// The cache contents at each position, including duplicate blocks.
    states: Vec<Vec<LaneBlock>>,
    /// The sequence numbers of the batches that cleared device memory.
    resets: Vec<u64>,
    /// The first batch that stored device blocks for only some attention groups.
    first_partial_store_seq: Option<u64>,
    /// The first batch that stored device blocks for all attention groups.
    first_full_store_seq: Option<u64>,
}

impl Cache {
    /// Creates an empty cache for an engine that generates its own random requests. `seed` seeds the engine's block
    /// hashes, the cache holds about `copies_max` blocks, and the last `replay_batches_max` batches can be replayed.
    #[must_use]
    pub fn new(seed: u64, plan: &CachePlan, copies_max: usize, replay_batches_max: usize) -> Self {
        Self {
            generator: Some(Box::new(ActivityGenerator::new(plan, seed, copies_max))),
            ..Self::recording(&plan.groups, replay_batches_max)
        }
    }

    /// Creates the empty cache of an engine that serves clients. Its batches come from [`Self::push`].
    #[must_use]
    pub fn recording(groups: &[Group], replay_batches_max: usize) -> Self {
        Self {
            groups: groups.to_vec(),
            generator: None,
            replay_buffer: VecDeque::new(),
            replay_batches_max,
            states: vec![Vec::new()],
            resets: Vec::new(),
            first_partial_store_seq: None,
            first_full_store_seq: None,
        }
    }

    /// Returns the current position, which is also the next batch's sequence number.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.states.len() as u64 - 1
    }

    /// Returns the blocks after `position` batches.
    #[must_use]
    pub fn at(&self, position: u64) -> Option<BTreeSet<LaneBlock>> {
        let copies = self.states.get(usize::try_from(position).ok()?)?;
        Some(copies.iter().copied().collect())
    }

    /// Returns whether a block in host memory survived the last reset before `position`, and stayed cached until then.
    #[must_use]
    pub fn has_outlived_reset(&self, block: &LaneBlock, position: u64) -> bool {
        let (lane, _) = block;
        if lane.tier() == Tier::Device {
            return false;
        }
        let Some(&reset) = self.resets.iter().rfind(|seq| **seq < position) else {
            return false;
        };

        let since_reset = &self.states[reset as usize..=position as usize];
        since_reset.iter().all(|blocks| blocks.contains(block))
    }

    /// Returns whether a subscriber at `position` may be unaware of some attention groups.
    ///
    /// This can happen on a decode worker, where vLLM emits no events for a sliding-window or recurrent-state group
    /// that skipped all transferred blocks.
    #[must_use]
    pub fn can_hide_groups(&self, position: u64, has_all_batches: bool) -> bool {
        let is_before = |seq: Option<u64>| seq.is_some_and(|seq| seq < position);
        is_before(self.first_partial_store_seq)
            && !(has_all_batches && is_before(self.first_full_store_seq))
    }

    /// Returns the attention groups.
    #[must_use]
    pub fn groups(&self) -> &[Group] {
        &self.groups
    }

    /// Returns the cache hit that this engine would get for a prompt if its cache contained `blocks`.
    #[must_use]
    pub fn hit(
        &self,
        blocks: &BTreeSet<LaneBlock>,
        chain: &[BlockHash],
        prompt_tokens: u32,
    ) -> Hit {
        let holds = |tier, group, index: u32| {
            LaneId::new(group as u8, tier)
                .is_some_and(|lane| blocks.contains(&(lane, chain[index as usize])))
        };
        Hit::find(&self.groups, BLOCK_TOKENS, prompt_tokens, &holds)
    }

    /// Returns the buffered batches whose sequence number is at least `from`.
    pub fn replay(&self, from: u64) -> impl Iterator<Item = &(u64, Arc<Vec<Event>>)> {
        self.replay_buffer
            .iter()
            .filter(move |(seq, _)| *seq >= from)
    }

    /// Generates the next batch of random cache activity, which may be empty. Returns its sequence number and events.
    pub fn step(&mut self, random: &mut Random) -> (u64, Arc<Vec<Event>>) {
        let seq = self.position();
        let changed = self
            .generator
            .as_mut()
            .and_then(|generator| generator.step(random));
        let (events, blocks) =
            changed.unwrap_or_else(|| (Vec::new(), self.states[seq as usize].clone()));
        self.push(events, blocks)
    }

    /// Records a batch of events and the resulting cache contents. Returns the batch's sequence number and events.
    pub fn push(&mut self, events: Vec<Event>, blocks: Vec<LaneBlock>) -> (u64, Arc<Vec<Event>>) {
        let seq = self.position();
        self.states.push(blocks);
        if events.contains(&Event::Cleared) {
            self.resets.push(seq);
        }

        let stored_groups: BTreeSet<_> = events
            .iter()
            .filter_map(|event| match event {
                Event::Stored(stored) => (stored.medium == Tier::Device).then_some(stored.group),
                Event::Removed(_) | Event::Cleared | Event::Unknown => None,
            })
            .collect();
        if !stored_groups.is_empty() {
            if stored_groups.len() < self.groups.len() {
                self.first_partial_store_seq.get_or_insert(seq);
            } else {
                self.first_full_store_seq.get_or_insert(seq);
            }
        }

        let events = Arc::new(events);
        self.replay_buffer.push_back((seq, Arc::clone(&events)));
        if self.replay_buffer.len() > self.replay_batches_max {
            self.replay_buffer.pop_front();
        }
        (seq, events)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conversations_share_prefixes() {
        assert_eq!(chain(0, 3)[..1], chain(1, 3)[..1]);
        assert_ne!(chain(0, 3)[2], chain(1, 3)[2]);
    }

    #[test]
    fn blocks_have_copies_and_the_last_batches_are_retained() {
        let mut random = Random::new(3, "caches");
        let mut cache = Cache::new(1, &CachePlan::default(), 20, 5);
        let mut copies = 0;
        for _ in 0..300 {
            let (seq, _) = cache.step(&mut random);
            assert_eq!(cache.position(), seq + 1);
            let held = cache.at(seq + 1).expect("the present state");
            copies += cache.states[seq as usize + 1].len() - held.len();
        }
        assert!(copies > 50, "copies are common");
        assert_eq!(
            cache.replay(0).map(|(seq, _)| *seq).collect::<Vec<_>>(),
            [295, 296, 297, 298, 299]
        );
    }
}
