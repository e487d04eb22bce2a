//! The costs of evictions and of delayed streams, and the number of compared workers.

use super::*;

fn chosen(fleet: &Numbers, query: &Query<'_>, random: u64) -> Scored {
    let ranking = rank(Policy::CacheAware, query, fleet, random);
    ranking.expect("all are up").chosen
}

#[test]
fn a_new_conversation_waits_for_a_worker_whose_blocks_are_old() {
    let mut fleet = Numbers {
        eviction: vec![0.9, 0.1],
        ..Numbers::idle(2)
    };
    fleet.others[1] = queued(10_000);
    let scored = chosen(&fleet, &query(None), 1);
    assert_eq!((scored.worker, scored.terms.evicted), (WorkerNo(1), 2_560));
}

#[test]
fn a_prompt_that_is_computed_but_not_yet_placed_takes_up_the_free_space() {
    let mut fleet = Numbers {
        eviction: vec![0.9, 0.9],
        free_tokens: 10_000,
        computed: vec![10_000, 0],
        ..Numbers::idle(2)
    };
    fleet.others = vec![queued(10_000), queued(1_000)];
    assert_eq!(chosen(&fleet, &query(None), 1).worker, WorkerNo(1));
}

#[test]
fn a_prefill_avoids_the_worker_with_more_streams() {
    let mut fleet = Numbers::idle(2);
    fleet.others[0].requests = 6;
    fleet.others[1] = queued(2_000);
    assert_eq!(
        chosen(&fleet, &query(None), 1).worker,
        WorkerNo(0),
        "without decoding, only the queue counts"
    );
    fleet.decoding_share = 1.0;
    let scored = chosen(&fleet, &query(None), 1);
    assert_eq!(scored.worker, WorkerNo(1));
    assert_eq!(scored.terms.delay, (2_000 + 6_400) / 4 + 640 + 128);
}

#[test]
fn a_restarted_worker_gets_requests_with_a_shared_prefix() {
    let overlap = Overlap::from_steps(&[(8, &[3])]);
    let query = Query {
        sources: placed(Some(&overlap), 10),
        ..query(None)
    };
    let mut fleet = Numbers {
        decoding_share: 1.0,
        ..Numbers::idle(4)
    };
    assert_eq!(
        chosen(&fleet, &query, 1).worker,
        WorkerNo(3),
        "an idle holder is the fastest"
    );
    let system_prompt = Overlap::from_steps(&[(7, &[3])]);
    let shared = Query {
        sources: placed(Some(&system_prompt), 10),
        shared_tokens: 7 * 64,
        shared_uses: 100,
        ..query
    };
    assert_ne!(
        chosen(&fleet, &shared, 1).worker,
        WorkerNo(3),
        "each worker computes a short system prompt once"
    );
    fleet.others[3].requests = 5;
    assert_ne!(chosen(&fleet, &query, 1).worker, WorkerNo(3));
}

#[test]
fn only_long_prompts_find_the_best_of_many_workers() {
    let mut fleet = Numbers::idle(32);
    fleet.others = vec![queued(1_000); 32];
    fleet.others[7] = Load::default();
    let found = |blocks| {
        let query = Query {
            sources: placed(None, blocks),
            ..query(None)
        };
        let is_found = |random: &u64| chosen(&fleet, &query, mix(*random)).worker == WorkerNo(7);
        (0..400).filter(is_found).count()
    };
    assert!((30..70).contains(&found(10)), "4 of 32: {}", found(10));
    assert_eq!(found(1_000), 400);
}

/// The pool is larger than the part of the ring that a session compares.
#[test]
fn sessions_in_a_large_pool_are_spread_and_keep_their_workers_if_others_fail() {
    let mut fleet = Numbers::idle(500);
    let workers = |fleet: &Numbers| -> Vec<u32> {
        let of = |session| Query {
            session: Some(session),
            ..query(None)
        };
        (0..1_000)
            .map(|session| chosen(fleet, &of(session), 1).worker.0)
            .collect()
    };
    let before = workers(&fleet);
    assert!((0..500).filter(|worker| before.contains(worker)).count() > 400);
    fleet.down = (0..50).collect();
    let mut pairs = before.iter().zip(workers(&fleet));
    assert!(pairs.all(|(before, now)| now >= 50 && (now == *before || *before < 50)));
}
