//! Generates realistic KV events without clients, by feeding random conversation turns to an engine model.
//!
//! The events are encoded in vLLM's wire format and decoded by the gateway's decoder, so both are tested too.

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

/// Extra blocks per attention group, so that short requests fit even in the smallest caches.
const GROUP_BLOCKS: u64 = 4;
/// The chunked prefill size. Between the chunks of a longer prompt, only full-attention groups hold all its blocks.
const STEP_TOKENS: u32 = 22;
/// The probability that an idle engine clears its cache before its next request.
const RESET_CHANCE: f64 = 0.04;
/// The probability of submitting a concurrent request when the engine's queue is empty.
const OVERLAP_CHANCE: f64 = 0.25;

/// Maps the engine's key for each conversation block to the hash that gateways use.
static MESH_HASHES: LazyLock<HashMap<BlockKey, BlockHash>> = LazyLock::new(|| {
    let hashes = (0..SESSIONS).flat_map(|session| {
        let ids = short::conversation(session, BLOCKS_MAX).to_vec();
        let keys = ids.into_iter().map(BlockKey::from_id);
        keys.zip(chain(session, BLOCKS_MAX))
    });
    hashes.collect()
});

/// An engine that serves random conversation turns.
#[derive(Clone, Debug)]
pub(super) struct ActivityGenerator {
    engine: Engine,
    now: MonoTime,
    requests: u64,
}

impl ActivityGenerator {
    /// Creates an engine whose cache holds `copies_max` blocks, plus [`GROUP_BLOCKS`] per attention group.
    pub(super) fn new(plan: &CachePlan, seed: u64, copies_max: usize) -> Self {
        let blocks = copies_max as u64 + GROUP_BLOCKS * plan.groups.len() as u64;
        let engine = Engine::new(EngineConfig {
            cache_tokens: blocks * u64::from(BLOCK_TOKENS),
            block_tokens: BLOCK_TOKENS,
            groups: plan.groups.clone(),
            host_tokens: plan.host_blocks * u64::from(BLOCK_TOKENS),
            has_self_describing_events: plan.has_self_describing_events,

            // A step takes one second, so the prefill rate equals the chunk size.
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

    /// Runs the engine until it emits a batch. Returns the events and the resulting cache contents, or `None` if the
    /// engine goes idle first.
    pub(super) fn step(&mut self, random: &mut Random) -> Option<(Vec<Event>, Vec<LaneBlock>)> {
        if self.engine.next_deadline().is_none() {
            if random.chance(RESET_CHANCE) {
                self.engine.reset_cache(self.now);
            }
            self.submit(random);
        }
        if self.engine.stats().waiting == 0 && random.chance(OVERLAP_CHANCE) {
            self.submit(random);
        }

        // The observer is only called for steps that emit a batch. Request progress events are discarded.
        let mut blocks = None;
        while blocks.is_none() {
            self.now = self.engine.next_deadline()?;
            self.engine.step_observed(self.now, |engine| {
                blocks = Some(blocks_of(engine, &MESH_HASHES))
            });
            while self.engine.poll_event().is_some() {}
        }

        let batch = self
            .engine
            .poll_kv()
            .expect("the engine should have a KV event batch ready");
        let decoded = decode(&payload::vllm(BLOCK_TOKENS, &batch.events));
        assert_eq!(decoded.events.len(), batch.events.len(), "{decoded:?}");
        Some((decoded.events, blocks?))
    }

    /// Submits a random conversation turn.
    fn submit(&mut self, random: &mut Random) {
        self.requests += 1;
        let job = short::turn(random).job(self.requests, BLOCK_TOKENS);
        // Small caches reject long requests.
        let _ = self.engine.submit(self.now, RequestId(self.requests), job);
    }
}
