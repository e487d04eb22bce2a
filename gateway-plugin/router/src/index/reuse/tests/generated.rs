//! The index against the answers of vLLM, and against the literal rules on generated caches.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;

use covey_crdt::hash::BlockHash;
use covey_crdt::lane::{LaneId, LaneKind, Tier};
use serde_json::Value;

use super::literal::{self, Group};
use super::rig::{Rig, chain, lane, layout};
use crate::random::mix;

const FIXTURE: &[u8] = include_bytes!("../../../../../tests/captures/hybrid-fixture.json.gz");

fn number(value: &Value, names: &[&str]) -> u32 {
    let found = names.iter().find_map(|name| value.pointer(name)?.as_u64());
    found.unwrap_or_default() as u32
}

/// Reads the groups of a row in either format.
fn groups_of(row: &Value) -> Vec<Group> {
    let group = |(nth, group): (usize, &Value)| {
        let ends = group.get("cached_ends").unwrap_or(&row["coverage"][nth]);
        Group {
            kind: match group["kind"].as_str().expect("a kind") {
                "full" => LaneKind::Full,
                "swa" | "sliding_window" => LaneKind::SlidingWindow,
                "chunk" | "chunked_local" => LaneKind::ChunkedLocal,
                "mamba" => LaneKind::Recurrent,
                other => panic!("kind {other}"),
            },
            block: number(group, &["/b", "/block_size"]),
            window: number(group, &["/W", "/C", "/window"]),
            ends: serde_json::from_value(ends.clone()).expect("positions"),
        }
    };
    row["groups"]
        .as_array()
        .expect("groups")
        .iter()
        .enumerate()
        .map(group)
        .collect()
}

fn rig_of(unit: u32, groups: &[Group], tiers: &[Tier], workers: u32) -> Rig {
    let mut rig = Rig::new(unit);
    let specs: Vec<_> = groups
        .iter()
        .map(|it| (it.kind, it.block, it.window))
        .collect();
    (0..workers).for_each(|worker| rig.set_layout(worker, &layout(unit, &specs, tiers)));
    let chunked = groups.iter().find(|it| it.kind == LaneKind::ChunkedLocal);
    rig.settings.chunk_tokens = chunked.and_then(|it| NonZeroU32::new(it.window));
    rig
}

#[test]
fn all_rows_of_the_fixture_without_eagle_have_the_answer_of_vllm() {
    let fixture: Value = serde_json::from_reader(std::io::BufReader::new(
        flate2::read::GzDecoder::new(FIXTURE),
    ))
    .expect("JSON");
    let rows = ["rows_a", "rows_b"].map(|name| fixture[name].as_array().expect("rows"));
    let mut checked = 0;
    for row in rows.into_iter().flatten() {
        if row["use_eagle"] == true || row["groups"].to_string().contains("\"eagle\":true") {
            continue;
        }
        let (groups, unit) = (groups_of(row), number(row, &["/hash_block_size"]));
        let tokens = number(row, &["/num_tokens"]);
        let (mut rig, prompt) = (
            rig_of(unit, &groups, &[Tier::Device], 1),
            chain(1, 0, tokens),
        );
        for (nth, group) in groups.iter().enumerate() {
            for depth in group.ends.iter().map(|end| end / unit) {
                rig.set((0, lane(nth, Tier::Device)), &prompt, depth..=depth, true);
            }
        }
        let expected = number(row, &["/native_hit_tokens", "/expected/hit_tokens"]);
        assert_eq!(
            rig.reuse(0, &prompt, tokens).tokens,
            u64::from(expected),
            "{row}"
        );
        assert_eq!(
            literal::hit(&groups, unit, tokens),
            expected,
            "literal: {row}"
        );
        checked += 1;
    }
    assert_eq!(checked, 674, "of 960 rows");
}

const DEPTH_MAX: u32 = 40;

/// Generated workers with equal layouts, and what they hold of three prompts that branch off each other.
struct Caches {
    random: u64,
    unit: u32,
    groups: Vec<Group>,
    tiers: &'static [Tier],
    prompts: [Vec<BlockHash>; 3],
    held: BTreeMap<(u32, LaneId), BTreeSet<BlockHash>>,
    rig: Rig,
}

impl Caches {
    fn new(seed: u64, workers: u32) -> Self {
        let mut random = seed << 32;
        let mut below = |bound| below(&mut random, bound);
        let unit = 1 << below(3);
        // vLLM supports chunked attention only with equal block sizes.
        let (is_chunked, chunk) = (below(6) == 0, unit * (1 + below(8)));
        let mut groups = Vec::new();
        for _ in 0..=below(4) {
            let kinds = [
                LaneKind::Full,
                LaneKind::SlidingWindow,
                LaneKind::Recurrent,
                LaneKind::ChunkedLocal,
            ];
            let kind = kinds[below(3 + u32::from(is_chunked)) as usize];
            let block = if is_chunked {
                unit
            } else {
                unit * [1, 1, 2, 3, 4][below(5) as usize]
            };
            let window = match kind {
                LaneKind::SlidingWindow => 1 + below(6 * block),
                LaneKind::ChunkedLocal => chunk,
                LaneKind::Full | LaneKind::Recurrent | LaneKind::Unknown(_) => 0,
            };
            let copies = 1 + usize::from(below(4) == 0);
            let ends = BTreeSet::new();
            groups.extend(std::iter::repeat_n(
                Group {
                    kind,
                    block,
                    window,
                    ends,
                },
                copies,
            ));
        }
        let tiers = &Tier::ALL[..[1, 1, 2, 3][below(4) as usize]];
        let prompts = [1, 2, 3].map(|name| chain(name, below(DEPTH_MAX), DEPTH_MAX));
        let rig = rig_of(unit, &groups, tiers, workers);
        Self {
            random,
            unit,
            groups,
            tiers,
            prompts,
            held: BTreeMap::new(),
            rig,
        }
    }

    fn below(&mut self, bound: u32) -> u32 {
        below(&mut self.random, bound)
    }

    /// Stores a prompt in all groups of a tier, each from its own position on, and evicts a block.
    fn change(&mut self, worker: u32) {
        let (prompt, tier) = (
            self.below(3) as usize,
            self.below(self.tiers.len() as u32) as usize,
        );
        let end = 1 + self.below(DEPTH_MAX);
        for nth in 0..self.groups.len() {
            let (kind, stride) = (self.groups[nth].kind, self.groups[nth].block / self.unit);
            let is_dense = self.below(if kind == LaneKind::Full { 8 } else { 2 }) > 0;
            let start = if is_dense && kind != LaneKind::Recurrent {
                1
            } else {
                end - self.below(end.min(10))
            };
            let has_partial =
                matches!(kind, LaneKind::Full | LaneKind::Recurrent) && self.below(4) > 0;
            let is_stored =
                |depth: &u32| depth.is_multiple_of(stride) || (has_partial && *depth == end);
            let holder = (worker, lane(nth, self.tiers[tier]));
            for depth in (start..=end).filter(is_stored) {
                self.set(holder, prompt, depth, true);
            }
        }
        let (group, depth) = (
            self.below(self.groups.len() as u32),
            1 + self.below(DEPTH_MAX),
        );
        for depth in depth..=(depth + self.below(6)).min(DEPTH_MAX) {
            self.set(
                (worker, lane(group as usize, self.tiers[tier])),
                prompt,
                depth,
                false,
            );
        }
    }

    fn set(&mut self, holder: (u32, LaneId), prompt: usize, depth: u32, is_held: bool) {
        let (held, prompt) = (self.held.entry(holder).or_default(), &self.prompts[prompt]);
        let block = prompt[depth as usize - 1];
        if if is_held {
            held.insert(block)
        } else {
            held.remove(&block)
        } {
            self.rig.set(holder, prompt, depth..=depth, is_held);
        }
    }

    /// Returns a prompt that leaves the stored ones somewhere, and its length in tokens.
    fn prompt(&mut self) -> (Vec<BlockHash>, u32) {
        let (nth, kept) = (self.below(3) as usize, self.below(2 * DEPTH_MAX) as usize);
        let mut prompt = chain(9, 0, DEPTH_MAX);
        prompt
            .iter_mut()
            .zip(&self.prompts[nth])
            .take(kept)
            .for_each(|(own, stored)| *own = *stored);
        (prompt, 1 + self.below(DEPTH_MAX * self.unit))
    }

    /// Returns the hits up to each tier, by the literal rules.
    fn expected(&self, worker: u32, prompt: &[BlockHash], tokens: u32) -> [u32; 3] {
        let in_tiers = |tiers: &[Tier]| -> Vec<Group> {
            let group = |(nth, group): (usize, &Group)| {
                let held = tiers
                    .iter()
                    .filter_map(|tier| self.held.get(&(worker, lane(nth, *tier))));
                let has =
                    |(_, block): &(u32, &BlockHash)| held.clone().any(|held| held.contains(block));
                let ends = (1..)
                    .zip(prompt)
                    .filter(has)
                    .map(|(depth, _)| depth * self.unit);
                Group {
                    ends: ends.collect(),
                    ..group.clone()
                }
            };
            self.groups.iter().enumerate().map(group).collect()
        };
        let mut hits = [literal::hit(&in_tiers(&[Tier::Device]), self.unit, tokens); 3];
        for nth in 1..self.tiers.len() {
            let groups = in_tiers(&self.tiers[1..=nth]);
            let hit = literal::continued(&groups, self.unit, tokens, hits[nth - 1]);
            hits[nth..].fill(hit);
        }
        hits
    }
}

fn below(random: &mut u64, bound: u32) -> u32 {
    *random += 1;
    (mix(*random) % u64::from(bound)) as u32
}

#[test]
fn the_index_agrees_with_the_literal_rules_on_100_000_cases() {
    let (mut hits, mut limited, mut loaded) = (0, 0, 0);
    for seed in 0..5_000 {
        let mut caches = Caches::new(seed, 1);
        for case in 0..20 {
            if case % 2 == 0 {
                caches.change(0);
            }
            let (prompt, tokens) = caches.prompt();
            let reuse = caches.rig.reuse(0, &prompt, tokens);
            let in_host = reuse.tokens - reuse.storage_tokens;
            assert_eq!(
                [in_host - reuse.host_tokens, in_host, reuse.tokens],
                caches.expected(0, &prompt, tokens).map(u64::from),
                "seed {seed}, case {case}: {tokens} tokens, unit {}, {:?}",
                caches.unit,
                caches.groups
            );
            hits += u32::from(reuse.tokens > 0);
            limited += u32::from(reuse.limited_by.is_some());
            loaded += u32::from(reuse.saved_tokens < reuse.tokens);
        }
    }
    assert!(
        hits > 30_000 && limited > 5_000 && loaded > 5_000,
        "{hits} {limited} {loaded}"
    );
}

#[test]
fn the_search_finds_the_eligible_holders_that_save_the_most() {
    const WORKERS: u32 = 12;
    for seed in 0..300 {
        let mut caches = Caches::new(seed, WORKERS);
        // Such a worker has a hit without any block, and no model has only chunked attention.
        if caches
            .groups
            .iter()
            .all(|it| it.kind == LaneKind::ChunkedLocal)
        {
            continue;
        }
        (0..3 * WORKERS).for_each(|nth| caches.change(nth % WORKERS));
        let eligible: Vec<_> = (1..WORKERS).map(|worker| caches.rig.no(worker)).collect();
        for _ in 0..10 {
            let (prompt, tokens) = caches.prompt();
            caches.rig.look_up(&prompt, tokens, |mut lookup| {
                let best = |saved: Vec<u64>| {
                    let mut saved: Vec<_> = saved.into_iter().filter(|it| *it > 0).collect();
                    saved.sort_unstable_by(|one, other| other.cmp(one));
                    saved.truncate(2);
                    saved
                };
                let of_all = best(
                    eligible
                        .iter()
                        .map(|no| lookup.for_worker(*no).saved_tokens)
                        .collect(),
                );
                lookup.find_holders(2, |no| eligible.contains(&no), seed);
                let found = lookup.holders().steps().iter().flat_map(|step| step.iter());
                assert_eq!(
                    best(found.map(|no| lookup.for_worker(no).saved_tokens).collect()),
                    of_all,
                    "seed {seed}"
                );
            });
        }
    }
}
