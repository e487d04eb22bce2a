//! Choices of each policy for fleets with given loads.

mod policies;

use covey_crdt::id::ModelName;
use covey_crdt::keyspace::{HashKeyId, Keyspace, Unit};
use covey_mesh::input::Load;
use covey_prompt::PromptLength;

use super::*;
use crate::index::Overlap;
use crate::workers::WorkerNo;

mod guards;
mod partitioned;
mod terms;

const POLICIES: [Policy; 4] = [
    Policy::CacheAware,
    Policy::LeastLoad,
    Policy::RoundRobin,
    Policy::Sticky,
];

/// A fleet with given loads.
#[derive(Clone)]
struct Numbers {
    workers: Vec<WorkerNo>,
    down: Vec<u32>,
    own: Vec<Load>,
    others: Vec<Load>,
    computed: Vec<u64>,
    /// Load that workers report beyond that.
    external_load: Vec<Load>,
    slowness: Vec<f64>,
    /// Cost of each new token by the tokens that it evicts.
    eviction: Vec<f64>,
    /// The free space in each cache, according to the coverage.
    free_tokens: u64,
    decoding_share: f64,
    ring: Vec<(u64, WorkerNo)>,
    /// Number of requests that each worker runs at the same time.
    slots: u32,
    requests_in_memory: u32,
    room_share: f64,
}

impl Numbers {
    fn idle(count: u32) -> Self {
        let idle = vec![Load::default(); count as usize];
        let mut ring: Vec<_> = (0..count)
            .map(|no| (mix(u64::from(no) + 1_000), WorkerNo(no)))
            .collect();
        ring.sort_unstable();
        Self {
            workers: (0..count).map(WorkerNo).collect(),
            down: Vec::new(),
            own: idle.clone(),
            others: idle,
            computed: Vec::new(),
            external_load: Vec::new(),
            slowness: vec![1.0; count as usize],
            eviction: Vec::new(),
            free_tokens: 0,
            decoding_share: 0.0,
            ring,
            slots: u32::MAX,
            requests_in_memory: u32::MAX,
            room_share: 0.0,
        }
    }

    fn send(&mut self, choice: &Ranking, uncached_tokens: u64) {
        let own = &mut self.own[choice.chosen.worker.0 as usize];
        own.requests += 1;
        own.queued_tokens += uncached_tokens;
    }
}

impl Workers for Numbers {
    fn preferred(&self) -> &[WorkerNo] {
        &self.workers
    }

    fn is_preferred(&self, _: WorkerNo) -> bool {
        true
    }

    fn distance_tokens(&self, _: WorkerNo) -> u64 {
        0
    }

    fn is_eligible(&self, worker: WorkerNo) -> bool {
        !self.down.contains(&worker.0)
    }

    fn trust(&self, _: WorkerNo) -> Trust {
        Trust::default()
    }

    fn own_load(&self, worker: WorkerNo) -> Load {
        self.own[worker.0 as usize]
    }

    fn others_load(&self, worker: WorkerNo) -> Load {
        self.others[worker.0 as usize]
    }

    fn external_load(&self, worker: WorkerNo, _: u64) -> Load {
        self.external_load
            .get(worker.0 as usize)
            .copied()
            .unwrap_or_default()
    }

    fn uncomputed(&self, worker: WorkerNo, load: Load) -> u64 {
        let computed = self.computed.get(worker.0 as usize).copied();
        load.queued_tokens.saturating_sub(computed.unwrap_or(0))
    }

    fn last_used_at(&self, _: WorkerNo) -> Instant {
        Instant::ZERO
    }

    fn tuning(&self) -> &Tuning {
        &Tuning::DEFAULT
    }

    fn room_share(&self) -> f64 {
        self.room_share
    }

    fn engine_wait(&self, _: WorkerNo, load: Load, _: u64) -> EngineWait {
        let wait_for =
            |running: u32| u64::from((load.requests + 1).saturating_sub(running)) * 5_000;
        EngineWait {
            slot_tokens: wait_for(self.slots),
            total_tokens: wait_for(self.slots.min(self.requests_in_memory)),
        }
    }

    fn evicted(&self, worker: WorkerNo, after_tokens: u64, tokens: u64) -> f64 {
        let evicting = tokens.saturating_sub(self.free_tokens.saturating_sub(after_tokens));
        self.eviction
            .get(worker.0 as usize)
            .map_or(0.0, |cost| cost * evicting as f64)
    }

    fn slowness(&self, worker: WorkerNo) -> f64 {
        self.slowness[worker.0 as usize]
    }

    fn decoding_share(&self) -> f64 {
        self.decoding_share
    }

    fn ring(&self) -> &[(u64, WorkerNo)] {
        &self.ring
    }
}

/// Returns a prompt of `blocks` blocks with 64 tokens each.
fn prompt(blocks: u64) -> PromptLength {
    let model = ModelName::new("m").expect("a name");
    let keyspace = Keyspace::new(model, Unit::Bytes, 256, HashKeyId(0)).expect("a block size");
    PromptLength::new(&keyspace, blocks * 256)
}

/// Returns the sources of a prompt of `blocks` blocks that has only placements.
fn placed(overlap: Option<&Overlap>, blocks: u64) -> Sources<'_> {
    let mut sources = Sources::empty(prompt(blocks));
    sources.placed.steps = overlap.map_or(&[], Overlap::steps);
    sources
}

/// Returns the blocks of the prompt that the worker has.
fn depth(scored: &Scored) -> u32 {
    scored.cached.tokens.div_ceil(64) as u32
}

fn query(overlap: Option<&Overlap>) -> Query<'_> {
    Query {
        sources: placed(overlap, 100),
        shared_tokens: 0,
        shared_uses: 0,
        is_follow_up: false,
        offered: None,
        session: None,
        fallback: None,
        turn: 0,
    }
}

fn queued(queued_tokens: u64) -> Load {
    Load {
        requests: 1,
        queued_tokens,
        ..Load::default()
    }
}

#[test]
fn the_deepest_holder_is_selected_unless_its_queue_exceeds_the_saved_tokens() {
    let overlap = Overlap::from_steps(&[(90, &[3]), (40, &[5])]);
    let mut fleet = Numbers::idle(16);
    for random in 0..200 {
        let choice = rank(Policy::CacheAware, &query(Some(&overlap)), &fleet, random)
            .expect("all are eligible");
        assert_eq!(
            (choice.chosen.worker, choice.reason),
            (WorkerNo(3), Reason::CacheHit)
        );
        assert_eq!(
            (choice.chosen.score, choice.runners_up.len()),
            (10 * 64 * 2, 5)
        );
    }
    fleet.others[3] = queued(110 * 64);
    for random in 0..200 {
        let choice = rank(Policy::CacheAware, &query(Some(&overlap)), &fleet, random)
            .expect("all are eligible");
        assert_eq!(
            choice.chosen.worker,
            WorkerNo(5),
            "the second deepest is next"
        );
        assert!(
            choice
                .runners_up
                .iter()
                .any(|other| other.worker == WorkerNo(3))
        );
    }
    (fleet.others[3], fleet.others[5]) = (queued(180 * 64), queued(180 * 64));
    let choice =
        rank(Policy::CacheAware, &query(Some(&overlap)), &fleet, 1).expect("all are eligible");
    assert_eq!(
        (depth(&choice.chosen), choice.reason),
        (0, Reason::LessLoaded)
    );
}

#[test]
fn requests_spill_over_from_a_worker_without_free_slots() {
    let overlap = Overlap::from_steps(&[(90, &[3])]);
    let mut fleet = Numbers {
        slots: 4,
        ..Numbers::idle(2)
    };
    fleet.workers = vec![WorkerNo(0), WorkerNo(3)];
    (fleet.own, fleet.others, fleet.slowness) = (
        vec![Load::default(); 4],
        vec![Load::default(); 4],
        vec![1.0; 4],
    );
    for _ in 0..16 {
        let choice =
            rank(Policy::CacheAware, &query(Some(&overlap)), &fleet, 1).expect("both are up");
        fleet.own[choice.chosen.worker.0 as usize].requests += 1;
    }
    let requests = [fleet.own[0].requests, fleet.own[3].requests];
    assert!(requests[1] >= 8 && requests[0] >= 6, "{requests:?}");
}

#[test]
fn a_wait_for_memory_moves_a_conversation_only_while_the_pool_has_room() {
    let overlap = Overlap::from_steps(&[(90, &[3])]);
    let chosen = |room_share| {
        let mut fleet = Numbers {
            requests_in_memory: 1,
            room_share,
            ..Numbers::idle(8)
        };
        fleet.others[3].requests = 6;
        let ranking = rank(Policy::CacheAware, &query(Some(&overlap)), &fleet, 1);
        ranking.expect("all are up").chosen
    };

    assert_ne!(chosen(1.0).worker, WorkerNo(3));
    assert_eq!(chosen(0.0).worker, WorkerNo(3));
    assert_eq!(
        chosen(0.0).waiting,
        30_000,
        "a wait without cost is still reported"
    );
}

#[test]
fn computed_tokens_are_subtracted_from_the_queue() {
    let overlap = Overlap::from_steps(&[(50, &[3])]);
    let mut fleet = Numbers::idle(8);
    fleet.others[3] = queued(40_000);
    let chosen = |fleet: &Numbers| {
        rank(Policy::CacheAware, &query(Some(&overlap)), fleet, 1)
            .expect("all are up")
            .chosen
    };
    assert_ne!(
        chosen(&fleet).worker,
        WorkerNo(3),
        "its queue exceeds the saved tokens"
    );
    fleet.computed = vec![0, 0, 0, 39_000];
    assert_eq!(
        (chosen(&fleet).worker, chosen(&fleet).queued),
        (WorkerNo(3), 1_000),
        "most of the queue is computed"
    );
    fleet.computed[3] = u64::MAX;
    assert_eq!(
        (chosen(&fleet).worker, chosen(&fleet).queued),
        (WorkerNo(3), 0),
        "the queue is never negative"
    );
}

#[test]
fn no_policy_selects_an_unusable_worker() {
    let overlap = Overlap::from_steps(&[(90, &[3]), (40, &[1, 2, 5])]);
    let mut fleet = Numbers::idle(6);
    fleet.down = vec![0, 3, 5];
    for policy in POLICIES {
        let fallback = Some(Fallback {
            key: 2,
            external_share: 1.0,
        });
        let query = Query {
            session: Some(4),
            fallback,
            ..query(Some(&overlap))
        };
        for random in 0..100 {
            let choice = rank(
                policy,
                &Query {
                    turn: random,
                    ..query
                },
                &fleet,
                random,
            )
            .expect("three are up");
            assert!(
                fleet.is_eligible(choice.chosen.worker),
                "{policy} chose {choice:?}"
            );
            assert!(
                choice
                    .runners_up
                    .iter()
                    .all(|other| fleet.is_eligible(other.worker))
            );
        }
        fleet.down = (0..6).collect();
        assert_eq!(
            rank(policy, &query, &fleet, 1),
            None,
            "{policy} without an eligible worker"
        );
        fleet.down = vec![0, 3, 5];
    }
    assert_eq!(
        rank(Policy::CacheAware, &query(None), &Numbers::idle(0), 1),
        None
    );
}

/// Eight gateways have the same outdated view, in which one worker is idle. A greedy choice would send all requests to
/// it.
#[test]
fn gateways_with_the_same_stale_view_do_not_select_the_same_worker() {
    let mut arrived = [0u32; 32];
    for gateway in 0..8u64 {
        let mut fleet = Numbers::idle(32);
        fleet.others = vec![queued(50_000); 32];
        fleet.others[7] = Load::default();
        for request in 0..10 {
            let choice = rank(
                Policy::CacheAware,
                &query(None),
                &fleet,
                mix(gateway * 100 + request),
            )
            .expect("all are up");
            fleet.send(&choice, 6_400);
            arrived[choice.chosen.worker.0 as usize] += 1;
        }
    }
    assert!(
        arrived[7] <= 16,
        "{} of 80 requests were sent to the idle worker; a greedy choice sends about 60",
        arrived[7]
    );
    assert!(arrived[7] >= 1, "the idle worker is found");
}

#[test]
fn load_decides_for_a_prefix_that_all_workers_have() {
    let all: Vec<u32> = (0..8).collect();
    let overlap = Overlap::from_steps(&[(30, &all)]);
    let mut fleet = Numbers::idle(8);
    fleet.others[0] = queued(1_000_000);
    for random in 0..700 {
        let choice = rank(
            Policy::CacheAware,
            &query(Some(&overlap)),
            &fleet,
            mix(random),
        )
        .expect("all are up");
        fleet.send(&choice, 70 * 64);
    }
    let requests: Vec<u32> = fleet.own.iter().map(|load| load.requests).collect();
    assert_eq!(requests[0], 0, "the busy holder gets nothing: {requests:?}");
    assert!(
        requests[1..].iter().all(|count| (80..=120).contains(count)),
        "the others have equal shares: {requests:?}"
    );
}

#[test]
fn a_small_part_of_the_prompt_does_not_attract_requests() {
    let overlap = Overlap::from_steps(&[(9, &[4])]);
    let mut fleet = Numbers::idle(8);
    for random in 0..800 {
        let choice = rank(
            Policy::CacheAware,
            &query(Some(&overlap)),
            &fleet,
            mix(random),
        )
        .expect("all are up");
        assert_ne!(
            choice.reason,
            Reason::CacheHit,
            "9 % of a prompt is not useful"
        );
        fleet.send(&choice, 100 * 64);
    }
    let requests: Vec<u32> = fleet.own.iter().map(|load| load.requests).collect();
    assert!(
        requests.iter().all(|count| (80..=125).contains(count)),
        "{requests:?}"
    );
}

#[test]
fn two_random_ones_of_many_equal_holders_are_compared() {
    let holders = [1u32, 2, 200, 250];
    let overlap = Overlap::from_steps(&[(50, &holders)]);
    let fleet = Numbers::idle(256);
    let mut seen = [0u32; 256];
    for random in 0..4_000 {
        let choice = rank(
            Policy::CacheAware,
            &query(Some(&overlap)),
            &fleet,
            mix(random),
        )
        .expect("all are up");
        seen[choice.chosen.worker.0 as usize] += 1;
    }
    assert!(
        holders
            .iter()
            .all(|worker| (850..=1_150).contains(&seen[*worker as usize])),
        "all holders have equal shares"
    );
}
