//! Hazards of KV events: gateways decode them differently, or their sum differs from the cache.

use std::collections::BTreeMap;

use covey_crdt::hash::BlockHash;
use covey_crdt::lane::{LaneKind, Tier};
use covey_crdt::time::MonoTime;
use covey_events::{Decoded, Event, ExtraKey, Medium, decode};
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;

use super::capture_tests;
use crate::{
    Engine, EngineConfig, EventReader, Group, Job, KvBatch, KvBlock, KvEvent, KvRemoved, KvStored,
    KvTruth, RequestId, payload,
};

const BLOCK: u32 = 2;
const STEP_US: u64 = 10_000;

fn encode(events: &[KvEvent]) -> Vec<u8> {
    payload::encode(12.5, 3, BLOCK, events)
}

fn checked(decoded: Decoded) -> Decoded {
    assert!(
        !decoded.is_broken && decoded.refused == 0 && decoded.unknown == 0,
        "{decoded:?}"
    );
    assert_eq!((decoded.ts, decoded.rank), (12.5, Some(3)));
    decoded
}

fn salted(parent: Option<u64>) -> KvEvent {
    let (hashes, tokens) = (vec![u64::MAX - 1, 7], vec![1, 2, 300, 70_000]);
    KvEvent::Stored(KvStored {
        hashes,
        parent,
        tokens,
        salt: Some("tenant".into()),
        group: 0,
        kind: Group::Full,
    })
}

fn removal(hashes: Vec<u64>) -> KvEvent {
    KvEvent::Removed(KvRemoved {
        hashes,
        group: 0,
        tier: Tier::Device,
    })
}

#[test]
fn events_are_decoded_as_they_were_encoded() {
    let decoded = checked(decode(&encode(&[
        salted(None),
        salted(Some(5)),
        removal(vec![9]),
        KvEvent::Cleared,
    ])));
    let [
        Event::Stored(first),
        Event::Stored(next),
        Event::Removed(removed),
        Event::Cleared,
    ] = &decoded.events[..]
    else {
        panic!("{decoded:?}")
    };
    assert_eq!(first.hashes, [u64::MAX - 1, 7]);
    assert_eq!(first.tokens, [1, 2, 300, 70_000]);
    assert_eq!(
        (first.block_tokens, first.group, first.kind, first.medium),
        (BLOCK, 0, Some(LaneKind::Full), Medium::Device)
    );
    assert_eq!(
        (first.parent, &first.extra[..]),
        (None, &[Some(ExtraKey::salt("tenant")), None][..])
    );
    assert_eq!(
        (next.parent, &next.extra[..]),
        (Some(5), &[][..]),
        "only the first block of a prompt has the salt"
    );
    assert_eq!(
        (&removed.hashes[..], removed.medium),
        (&[9][..], Medium::Device)
    );
}

/// Decodes frames of vLLM and encodes the events again.
#[test]
fn batches_are_encoded_like_those_of_vllm() {
    let mut kinds = BTreeMap::new();
    for payload in capture_tests::payloads("llama_bs32_sha256cbor.events.jsonl") {
        let decoded = decode(&payload);
        let Some(events) = decoded.events.iter().map(model).collect::<Option<Vec<_>>>() else {
            continue;
        };
        for event in &events {
            *kinds
                .entry(format!("{:?}", std::mem::discriminant(event)))
                .or_insert(0_usize) += 1;
        }
        let rank = decoded.rank.expect("vLLM sends the rank");
        assert_eq!(payload::encode(decoded.ts, rank, 32, &events), payload);
    }
    assert!(
        kinds.len() == 3 && kinds.values().sum::<usize>() > 20,
        "all kinds of events occur: {kinds:?}"
    );
}

/// Returns the event of the model. `None` for salted blocks, because the decoder returns only a digest of the salt.
fn model(event: &Event) -> Option<KvEvent> {
    match event {
        Event::Stored(stored) => stored.extra.is_empty().then(|| {
            let (hashes, tokens) = (stored.hashes.clone(), stored.tokens.clone());
            KvEvent::Stored(KvStored {
                hashes,
                parent: stored.parent,
                tokens,
                salt: None,
                group: 0,
                kind: Group::Full,
            })
        }),
        Event::Removed(removed) => Some(removal(removed.hashes.clone())),
        Event::Cleared => Some(KvEvent::Cleared),
        Event::Unknown => None,
    }
}

/// The view of a gateway that reads the events of an engine.
struct View {
    reader: EventReader,
    position: u64,
}

impl View {
    fn apply(&mut self, batch: &KvBatch) {
        assert_eq!(batch.seq, self.position, "the numbers have no gap");
        self.position += 1;
        checked(self.reader.apply(&encode(&batch.events)));
    }

    /// Checks that the view contains exactly the blocks of the cache.
    fn check(&self, truth: &KvTruth) {
        assert_eq!(self.position, truth.position);
        let by_hash: BTreeMap<_, _> = truth
            .blocks
            .iter()
            .map(|block| (block.hash, block))
            .collect();
        let mut names: Vec<_> = truth
            .blocks
            .iter()
            .map(|block| self.name(&by_hash, block))
            .collect();
        names.sort_unstable();
        assert_eq!(self.reader.blocks(Tier::Device), names, "{truth:?}");
    }

    /// Returns the hash that gateways use for a block. It depends on the tokens of the whole prefix.
    fn name(&self, by_hash: &BTreeMap<u64, &KvBlock>, block: &KvBlock) -> BlockHash {
        let mut blocks = vec![block];
        while let Some(parent) = blocks[blocks.len() - 1].parent {
            blocks.push(by_hash[&parent]);
        }
        let tokens: Vec<_> = blocks
            .iter()
            .rev()
            .flat_map(|block| block.content.tokens.to_vec())
            .collect();
        *self
            .reader
            .chain(&tokens, block.content.salt.as_deref())
            .last()
            .expect("a block")
    }
}

/// An operation on an engine.
#[derive(Clone, Debug)]
enum Op {
    Submit {
        prompt: Vec<u32>,
        answer: usize,
        is_salted: bool,
    },
    Step(u8),
    Cancel(u64),
    Reset,
}

fn op() -> impl Strategy<Value = Op> {
    let prompt = prop::collection::vec(0_u32..2, 1..14);
    prop_oneof![
        4 => (prompt, 0_usize..6, any::<bool>()).prop_map(|(prompt, answer, is_salted)| Op::Submit { prompt, answer, is_salted }),
        4 => (1_u8..6).prop_map(Op::Step),
        1 => (0_u64..40).prop_map(Op::Cancel),
        1 => Just(Op::Reset),
    ]
}

/// Runs operations and checks the view after each batch. Returns the numbers of removals, copies and clears.
fn history(ops: Vec<Op>, blocks: u64) -> (usize, u32, usize) {
    let config = EngineConfig {
        cache_tokens: blocks * u64::from(BLOCK),
        block_tokens: BLOCK,
        prefill_tokens_per_s: 500,
        decode_step_us: STEP_US,
        hash_seed: 99,
        ..EngineConfig::default()
    };
    let (mut engine, mut view, mut seen) = (
        Engine::new(config),
        View {
            reader: EventReader::new(BLOCK),
            position: 0,
        },
        (0, 0, 0),
    );
    let mut now = MonoTime::default();
    let mut watch = |engine: &mut Engine, view: &mut View| {
        while let Some(batch) = engine.poll_kv() {
            view.apply(&batch);
            seen.0 += batch
                .events
                .iter()
                .filter(|event| matches!(event, KvEvent::Removed(_)))
                .count();
            seen.2 += batch
                .events
                .iter()
                .filter(|event| matches!(event, KvEvent::Cleared))
                .count();
        }
        if let Some(truth) = engine.poll_truth() {
            seen.1 = seen.1.max(
                truth
                    .blocks
                    .iter()
                    .map(|block| block.copies)
                    .max()
                    .unwrap_or(0),
            );
            view.check(&truth);
        }
    };
    for (serial, op) in ops.into_iter().enumerate() {
        match op {
            Op::Submit {
                prompt,
                answer,
                is_salted,
            } => {
                let job = Job::new(
                    if is_salted { "salt" } else { "" },
                    &prompt,
                    &vec![1; answer],
                );
                let _ = engine.submit(now, RequestId(serial as u64), job);
            }
            Op::Step(steps) => {
                for _ in 0..steps {
                    engine.request_truth();
                    watch(&mut engine, &mut view);
                    now = engine.next_deadline().unwrap_or(MonoTime {
                        us: now.us + STEP_US,
                    });
                    engine.step(now);
                    watch(&mut engine, &mut view);
                }
            }
            Op::Cancel(id) => drop(engine.cancel(now, RequestId(id))),
            Op::Reset => drop(engine.reset_cache(now)),
        }
    }
    seen
}

proptest! {
    #[test]
    fn the_view_equals_the_cache_after_each_batch(ops in prop::collection::vec(op(), 1..40), blocks in 4_u64..14) {
        history(ops, blocks);
    }
}

#[test]
fn generated_histories_evict_copy_and_clear() {
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let mut seen = (0, 0, 0);
    for _ in 0..200 {
        let ops = prop::collection::vec(op(), 20..40)
            .new_tree(&mut runner)
            .expect("a tree")
            .current();
        let (removed, copies, cleared) = history(ops, 9);
        seen = (seen.0 + removed, seen.1.max(copies), seen.2 + cleared);
    }
    assert!(
        seen.0 > 100 && seen.1 > 1 && seen.2 > 10,
        "removals, copies, clears: {seen:?}"
    );
}
