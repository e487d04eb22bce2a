//! The engine model as a source of events, for caches with several groups or a host tier.
//!
//! Its events pass through the worker's encoder and the gateway's decoder. Not here: the states after each batch (the parent module).

use std::collections::BTreeMap;

use covey::kv_events::{Event, decode};
use covey_crdt::hash::BlockHash;
use covey_crdt::lane::LaneId;
use covey_mesh::input::MonoTime;

use super::{BLOCK_TOKENS, DEPTH_MAX, LaneBlock, SESSIONS, block_tokens, chain};
use crate::engine::http::payload;
use crate::engine::{self, BlockKey, Engine, EngineConfig, Job, RequestId};
use crate::kernel::Random;
use crate::scenario::CachePlan;

/// Most generated tokens of a request.
const OUTPUT_TOKENS_MAX: u64 = 6;
/// Largest length of a conversation in blocks, with the last response.
const BLOCKS_MAX: u64 = DEPTH_MAX + OUTPUT_TOKENS_MAX.div_ceil(BLOCK_TOKENS as u64);
/// Additional blocks for each group, so that short requests fit into the smallest caches.
const GROUP_BLOCKS: u64 = 4;
/// Prompt tokens per step. Longer prompts take several steps, between which only full attention has all their blocks.
const STEP_TOKENS: u32 = 22;

/// An engine that computes random turns of the conversations.
#[derive(Clone, Debug)]
pub(super) struct Grouped {
    engine: Engine,
    now: MonoTime,
    requests: u64,
    /// Mesh hash of each block of the conversations.
    names: BTreeMap<BlockKey, BlockHash>,
}

impl Grouped {
    pub(super) fn new(plan: &CachePlan, seed: u64, copies_max: usize) -> Self {
        let blocks = copies_max as u64 + GROUP_BLOCKS * plan.groups.len() as u64;
        let engine = Engine::new(EngineConfig {
            cache_tokens: blocks * u64::from(BLOCK_TOKENS),
            block_tokens: BLOCK_TOKENS,
            groups: plan.groups.clone(),
            host_tokens: plan.host_blocks * u64::from(BLOCK_TOKENS),
            has_self_describing_events: plan.has_self_describing_events,
            prefill_tokens_per_s: STEP_TOKENS,
            decode_step_us: 1_000_000,
            hash_seed: seed,
            ..EngineConfig::default()
        });
        let names = (0..SESSIONS).flat_map(|session| {
            let contents = engine::chain("", &tokens(session), BLOCK_TOKENS);
            let keys = contents.into_iter().map(|content| content.key);
            keys.zip(chain(session, BLOCKS_MAX))
        });
        Self {
            engine,
            now: MonoTime::default(),
            requests: 0,
            names: names.collect(),
        }
    }

    /// Runs the engine up to its next batch. Returns the events and the blocks after them; `None` if the engine has become idle.
    pub(super) fn step(&mut self, random: &mut Random) -> Option<(Vec<Event>, Vec<LaneBlock>)> {
        if self.engine.next_deadline().is_none() {
            if random.chance(0.04) {
                self.engine.reset_cache(self.now);
            }
            self.submit(random);
        }
        if self.engine.stats().waiting == 0 && random.chance(0.25) {
            self.submit(random);
        }
        let mut blocks = None;
        while blocks.is_none() {
            self.now = self.engine.next_deadline()?;
            let names = &self.names;
            self.engine.step_observed(self.now, |engine| {
                let named = engine.contents().map(|(tier, group, content)| {
                    let lane = LaneId::of(group as u8, tier).expect("plans have few groups");
                    (lane, names[&content.key])
                });
                blocks = Some(named.collect());
            });
            while self.engine.poll_event().is_some() {}
        }
        let batch = self.engine.poll_kv().expect("a batch was observed");
        let decoded = decode(&payload::vllm(BLOCK_TOKENS, &batch.events));
        assert_eq!(decoded.events.len(), batch.events.len(), "{decoded:?}");
        Some((decoded.events, blocks?))
    }

    fn submit(&mut self, random: &mut Random) {
        let tokens = tokens(random.below(SESSIONS));
        let prompt_tokens = random.between(1, DEPTH_MAX * u64::from(BLOCK_TOKENS));
        let (prompt, rest) = tokens.split_at(prompt_tokens as usize);
        let answer = &rest[..random.between(1, OUTPUT_TOKENS_MAX) as usize];
        self.requests += 1;
        let (id, job) = (RequestId(self.requests), Job::new("", prompt, answer));
        // Small caches reject long requests.
        let _ = self.engine.submit(self.now, id, job);
    }
}

/// Returns all tokens of a conversation.
fn tokens(session: u64) -> Vec<u32> {
    (0..BLOCKS_MAX)
        .flat_map(|at| block_tokens(session, at))
        .collect()
}
