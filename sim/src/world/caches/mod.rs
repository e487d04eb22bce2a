//! Caches of simulated engines: the blocks of all lanes after each batch, and the events of each batch.
//!
//! The caches are small and change often.

mod turns;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use covey_crdt::hash::{BlockHash, BlockHasher, HashKey};
use covey_crdt::id::ModelName;
use covey_crdt::keyspace::{HashKeyId, Keyspace, Unit};
use covey_crdt::lane::{LaneId, Tier};
use covey_engine::{BlockKey, BlockTokens, Engine, Group, Hit};
use covey_events::Event;
use turns::Turns;

use crate::kernel::Random;
use crate::scenario::CachePlan;
use crate::workload::short::{self, DEPTH_MAX, SESSIONS};

pub use short::BLOCK_TOKENS;

/// A block in a lane.
pub type LaneBlock = (LaneId, BlockHash);

/// Returns the keyspace of the events.
#[must_use]
pub fn keyspace() -> Arc<Keyspace> {
    let model = ModelName::new(crate::workload::MODEL).expect("a valid name");
    Arc::new(
        Keyspace::new(model, Unit::Tokens, BLOCK_TOKENS, HashKeyId(0)).expect("a valid block size"),
    )
}

/// Returns the chain of a conversation in the block hashes of the mesh.
#[must_use]
pub fn chain(session: u64, depth: u64) -> Vec<BlockHash> {
    let mut hasher = BlockHasher::new(&keyspace(), &HashKey::ZERO, b"");
    let mut chain = Vec::new();
    for &id in &*short::conversation(session, depth) {
        let count = BLOCK_TOKENS;
        hasher.tokens(&BlockTokens::OfId { id, count }.to_vec(), &mut chain);
    }
    chain
}

/// Returns the blocks of all lanes of an engine, including copies. `names` has the mesh hash of each block.
pub(super) fn blocks_of(engine: &Engine, names: &HashMap<BlockKey, BlockHash>) -> Vec<LaneBlock> {
    let named = engine.contents().map(|(tier, group, content)| {
        let lane = LaneId::of(group as u8, tier).expect("plans have few groups");
        (lane, names[&content.key])
    });
    named.collect()
}

/// Returns a chain that an engine may hold.
#[must_use]
pub fn any_chain(random: &mut Random) -> Vec<BlockHash> {
    chain(random.below(SESSIONS), random.between(1, DEPTH_MAX))
}

/// A prompt to look up.
#[derive(Clone, Debug)]
pub struct Prompt {
    /// Its whole blocks.
    pub chain: Vec<BlockHash>,
    /// Its length, at least 1.
    pub tokens: u32,
}

/// Returns a prompt that engines may have computed.
#[must_use]
pub fn any_prompt(random: &mut Random) -> Prompt {
    let tokens = random.between(1, (DEPTH_MAX + 1) * u64::from(BLOCK_TOKENS));
    Prompt {
        chain: chain(random.below(SESSIONS), tokens / u64::from(BLOCK_TOKENS)),
        tokens: tokens as u32,
    }
}

/// Cache of one engine process.
#[derive(Clone, Debug)]
pub struct Cache {
    /// Number of the process's token.
    pub token: u64,
    groups: Vec<Group>,
    /// `None` if the engine serves clients.
    turns: Option<Box<Turns>>,
    /// The last batches, for replays.
    kept: VecDeque<(u64, Arc<Vec<Event>>)>,
    kept_max: usize,
    /// Copies of blocks before the first batch and after each batch.
    states: Vec<Vec<LaneBlock>>,
    /// Numbers of the batches that have cleared the device.
    resets: Vec<u64>,
    /// Numbers of the first batches that have stored on the device for only some groups, and for all.
    first_partial: Option<u64>,
    first_whole: Option<u64>,
}

impl Cache {
    /// Creates the empty cache of an engine that computes random turns of the conversations. `seed` is that of the
    /// engine's own block hashes.
    #[must_use]
    pub fn new(
        token: u64,
        seed: u64,
        plan: &CachePlan,
        copies_max: usize,
        kept_max: usize,
    ) -> Self {
        Self {
            turns: Some(Box::new(Turns::new(plan, seed, copies_max))),
            ..Self::recording(token, &plan.groups, kept_max)
        }
    }

    /// Creates the empty cache of an engine that serves clients. Its batches come from [`Self::push`].
    #[must_use]
    pub fn recording(token: u64, groups: &[Group], kept_max: usize) -> Self {
        Self {
            token,
            groups: groups.to_vec(),
            turns: None,
            kept: VecDeque::new(),
            kept_max,
            states: vec![Vec::new()],
            resets: Vec::new(),
            first_partial: None,
            first_whole: None,
        }
    }

    /// Returns the number of the next batch.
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

    /// Returns whether a block was in host memory at the last reset before a position, and has stayed there.
    #[must_use]
    pub fn has_outlived_reset(&self, block: &LaneBlock, position: u64) -> bool {
        let reset = self.resets.iter().rfind(|seq| **seq < position);
        block.0.tier() != Tier::Device
            && reset.is_some_and(|seq| {
                let states = &self.states[*seq as usize..=position as usize];
                states.iter().all(|copies| copies.contains(block))
            })
    }

    /// Returns whether the stores that a subscriber has received before a position can have omitted a group.
    ///
    /// That happens at a decode worker: vLLM reports nothing for a window or a state that has skipped all received blocks.
    #[must_use]
    pub fn can_hide_groups(&self, position: u64, has_all_batches: bool) -> bool {
        let is_before = |seq: Option<u64>| seq.is_some_and(|seq| seq < position);
        is_before(self.first_partial) && !(has_all_batches && is_before(self.first_whole))
    }

    /// Returns the attention groups.
    #[must_use]
    pub fn groups(&self) -> &[Group] {
        &self.groups
    }

    /// Returns the prefix of a prompt that this engine reuses if it has these blocks.
    #[must_use]
    pub fn hit(
        &self,
        blocks: &BTreeSet<LaneBlock>,
        chain: &[BlockHash],
        prompt_tokens: u32,
    ) -> Hit {
        let holds = |tier, group, index: u32| {
            LaneId::of(group as u8, tier)
                .is_some_and(|lane| blocks.contains(&(lane, chain[index as usize])))
        };
        Hit::find(&self.groups, BLOCK_TOKENS, prompt_tokens, &holds)
    }

    /// Returns the retained batches from number `from` on.
    pub fn replay(&self, from: u64) -> impl Iterator<Item = &(u64, Arc<Vec<Event>>)> {
        self.kept.iter().filter(move |(seq, _)| *seq >= from)
    }

    /// Stores and removes blocks. Returns the number and the events of the batch.
    pub fn step(&mut self, random: &mut Random) -> (u64, Arc<Vec<Event>>) {
        let seq = self.position();
        let changed = self.turns.as_mut().and_then(|turns| turns.step(random));
        let (events, blocks) =
            changed.unwrap_or_else(|| (Vec::new(), self.states[seq as usize].clone()));
        self.push(events, blocks)
    }

    /// Adds a batch of events with the blocks after it. Returns the number and the events of the batch.
    pub fn push(&mut self, events: Vec<Event>, blocks: Vec<LaneBlock>) -> (u64, Arc<Vec<Event>>) {
        let seq = self.position();
        self.states.push(blocks);
        if events.contains(&Event::Cleared) {
            self.resets.push(seq);
        }
        let group = |event: &Event| match event {
            Event::Stored(stored) => (stored.medium == Tier::Device).then_some(stored.group),
            Event::Removed(_) | Event::Cleared | Event::Unknown => None,
        };
        match events
            .iter()
            .filter_map(group)
            .collect::<BTreeSet<_>>()
            .len()
        {
            0 => {}
            listed if listed < self.groups.len() => _ = self.first_partial.get_or_insert(seq),
            _ => _ = self.first_whole.get_or_insert(seq),
        }
        let events = Arc::new(events);
        self.kept.push_back((seq, Arc::clone(&events)));
        if self.kept.len() > self.kept_max {
            self.kept.pop_front();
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
        let mut cache = Cache::new(0, 1, &CachePlan::default(), 20, 5);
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
