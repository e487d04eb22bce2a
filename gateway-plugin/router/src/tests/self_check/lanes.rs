//! Decisions for hybrid workers and memory tiers, from the engines' events on.

use super::*;
use crate::index::UnknownRule;

const BLOCKS: u64 = 100;

fn tokens(blocks: u64) -> Vec<u64> {
    (0..blocks * BLOCK as u64).collect()
}

/// Returns the event of a group that has computed `blocks` blocks and keeps those after the first `from`.
fn stored(group: u32, kind: &str, from: u64, blocks: u64) -> Value {
    json!({
        "type": "BlockStored", "block_hashes": Vec::from_iter(from..blocks), "token_ids": tokens(blocks), "block_size": BLOCK,
        "group_idx": group, "kv_cache_spec_kind": kind, "kv_cache_spec_sliding_window": (kind == "sliding_window").then_some(32),
    })
}

fn removed(blocks: std::ops::Range<u64>) -> Value {
    json!({"type": "BlockRemoved", "block_hashes": Vec::from_iter(blocks)})
}

impl Fleet {
    /// Routes a prompt that continues the stored one. It is rejected, so that it leaves nothing behind.
    fn decide(&self) -> Decision {
        let body = json!({"prompt": tokens(BLOCKS + 1)}).to_string();
        let request = self
            .rig
            .router
            .read(Some(Api::Completions), body.as_bytes());
        let mut lease = self.rig.router.route(&Arc::new(request)).expect("eligible");
        lease.responded(400);
        Decision::clone(lease.decision())
    }
}

#[test]
fn the_worker_whose_groups_agree_wins_against_longer_prefixes() {
    for (kind, kept) in [("sliding_window", 2), ("mamba", 1)] {
        let mut fleet = Fleet::new(None);
        let computed = |blocks| {
            json!([
                stored(0, kind, blocks - kept, blocks),
                stored(1, "full_attention", 0, blocks)
            ])
        };
        for nth in [0, 1, 3] {
            fleet.publish(nth, &computed(BLOCKS));
            fleet.publish(nth, &json!([removed(BLOCKS - kept..BLOCKS - kept + 1)]));
        }
        fleet.publish(2, &computed(60));
        for _ in 0..20 {
            let decision = fleet.decide();
            assert_eq!(
                (index_of(&decision), decision.chosen.predicted_tokens),
                (2, 960),
                "{kind}"
            );
        }
    }
}

#[test]
fn host_memory_counts_in_the_prediction_and_costs_a_quarter_in_the_score() {
    let mut fleet = Fleet::new(None);
    let offloaded = |hash| json!({"type": "BlockStored", "block_hashes": [hash], "token_ids": [], "block_size": 0, "medium": "CPU"});
    fleet.publish(0, &json!([stored(0, "full_attention", 0, BLOCKS)]));
    fleet.publish(0, &(0..BLOCKS).map(offloaded).collect());
    fleet.publish(0, &json!([removed(0..BLOCKS)]));
    fleet.publish(1, &json!([stored(0, "full_attention", 0, 70)]));
    let decision = fleet.decide();
    let Decision {
        chosen, prediction, ..
    } = &decision;
    assert_eq!(
        (
            index_of(&decision),
            chosen.predicted_tokens,
            prediction.scored_tokens
        ),
        (0, 1_600, 1_200)
    );
    fleet.publish(2, &json!([stored(0, "full_attention", 0, 80)]));
    assert_eq!(
        index_of(&fleet.decide()),
        2,
        "1,280 tokens on the device save more"
    );
}

#[test]
fn a_worker_with_an_unknown_kind_is_found_by_placements_and_counted() {
    let mut fleet = Fleet::new(Some(TEMPLATE));
    let events = json!([
        stored(0, "full_attention", 0, 1),
        stored(1, "quantum", 0, 1)
    ]);
    (1..WORKERS.len()).for_each(|nth| fleet.publish(nth, &events));
    // The plain worker passes the self-check for the whole pool.
    let follow_ups = fleet.converse(12, 3);
    assert_eq!(fleet.state(), CheckState::Passed);
    assert!(follow_ups.iter().all(|served| served.cached > 0));
    let unknown = follow_ups
        .iter()
        .filter(|served| index_of(&served.decision) > 0);
    assert!(
        unknown
            .clone()
            .all(|served| !served.decision.prediction.events_overrule)
    );
    let counted = fleet.rig.router.unknown_rule_requests(UnknownRule::Kind);
    assert!((1..=counted).contains(&(unknown.count() as u64)));
}
