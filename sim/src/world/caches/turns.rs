//! [`Turns`]: an engine without clients, as a source of events.
//!
//! Its events pass through the worker's encoder and the gateway's decoder.

use std::collections::HashMap;
use std::sync::LazyLock;

use covey_crdt::hash::BlockHash;
use covey_engine::payload;
use covey_engine::{BlockKey, Engine, EngineConfig, RequestId};
use covey_events::{Event, decode};
use covey_mesh::input::MonoTime;

use super::{LaneBlock, blocks_of, chain};
use crate::kernel::Random;
use crate::scenario::CachePlan;
use crate::workload::short::{self, BLOCK_TOKENS, BLOCKS_MAX, SESSIONS};

/// Additional blocks for each group, so that short requests fit into the smallest caches.
const GROUP_BLOCKS: u64 = 4;
/// Prompt tokens per step. Longer prompts take several steps, between which only full attention has all their blocks.
const STEP_TOKENS: u32 = 22;

/// Mesh hash of each block of the conversations.
static NAMES: LazyLock<HashMap<BlockKey, BlockHash>> = LazyLock::new(|| {
    let names = (0..SESSIONS).flat_map(|session| {
        let ids = short::conversation(session, BLOCKS_MAX).to_vec();
        let keys = ids.into_iter().map(BlockKey::of_id);
        keys.zip(chain(session, BLOCKS_MAX))
    });
    names.collect()
});

/// An engine that computes random turns of the conversations.
#[derive(Clone, Debug)]
pub(super) struct Turns {
    engine: Engine,
    now: MonoTime,
    requests: u64,
}

impl Turns {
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
        Self {
            engine,
            now: MonoTime::default(),
            requests: 0,
        }
    }

    /// Runs the engine up to its next batch. Returns the events and the blocks after them; `None` if the engine has
    /// become idle.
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
            self.engine
                .step_observed(self.now, |engine| blocks = Some(blocks_of(engine, &NAMES)));
            while self.engine.poll_event().is_some() {}
        }
        let batch = self.engine.poll_kv().expect("a batch was observed");
        let decoded = decode(&payload::vllm(BLOCK_TOKENS, &batch.events));
        assert_eq!(decoded.events.len(), batch.events.len(), "{decoded:?}");
        Some((decoded.events, blocks?))
    }

    fn submit(&mut self, random: &mut Random) {
        self.requests += 1;
        let job = short::turn(random).job(self.requests, BLOCK_TOKENS);
        // Small caches reject long requests.
        let _ = self.engine.submit(self.now, RequestId(self.requests), job);
    }
}
