//! Pending prompts: when they start and end, who sees them, and their bounds.

use std::collections::BTreeSet;

use covey_crdt::change::Change;
use covey_mesh::limits::{PENDING_HASHES_MAX, PENDING_HASHES_PER_WORKER_MAX};

use super::*;

const WORKERS: [&str; 4] = ["a", "b", "c", "d"];

fn pending_tokens(rig: &Rig, key: &RequestKey) -> u64 {
    rig.decide(&hashed(key)).prediction.pending_tokens
}

#[test]
fn simultaneous_samples_of_one_prompt_are_computed_on_at_most_two_workers() {
    for (tokens, workers_max) in [(400, 2), (2_000, 1), (50_000, 1)] {
        let rig = Rig::with_workers(Policy::CacheAware, &WORKERS);
        let text: Vec<u8> = (0..tokens).flat_map(u32::to_le_bytes).collect();
        let key = key(&text);
        let leases: Vec<_> = std::thread::scope(|scope| {
            let threads = [(); 8].map(|()| scope.spawn(|| route(&rig.router, &key)));
            threads
                .map(|thread| thread.join().expect("no panic"))
                .into()
        });
        let used: BTreeSet<_> = leases.iter().map(|lease| lease.worker().no()).collect();
        assert!(used.len() <= workers_max, "{tokens} tokens: {used:?}");
    }
}

/// Hazard: the next turn seems to cost nothing, so the worker looks idle while it computes most of the prompt again.
#[test]
fn a_prompt_that_exceeds_the_cache_is_pending_only_as_far_as_it_fits() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    let (worker, boot_id) = (worker(&rig.router, "a"), BootId::new("small"));
    let started_at = rig.router.link().incarnation(worker.id());
    let probes = rig.router.probes();
    probes.publish_boot_id(&worker, started_at, boot_id.expect("a boot ID"), Some(128));
    rig.pump();
    let _first = rig.route(&key(&prompt(1)));
    assert_eq!(pending_tokens(&rig, &key(&prompt(1))), 128);
}

/// Hazard: the follow-up of a non-streaming response arrives at another gateway before the placement.
#[test]
fn another_gateway_finds_the_worker_before_the_placement() {
    let first = Rig::with_workers(Policy::CacheAware, &WORKERS);
    let mut other = Rig::with_workers(Policy::CacheAware, &WORKERS);
    for seed in 0..40 {
        let lease = first.route(&key(&prompt(seed)));
        let worker = lease.worker().id().clone();
        for (worker, hashes) in first.host.sample_pending() {
            let sorted: BTreeSet<_> = hashes.iter().copied().collect();
            let sorted = sorted.into_iter().collect();
            other.host.on(Output::Pending {
                replica_id: ReplicaId(2),
                worker,
                hashes: sorted,
            });
        }
        lease.finish(End::Completed);
        other.pump();
        let next = other.decide(&hashed(&key(&[prompt(seed), prompt(99)].concat())));
        assert_eq!((next.outcome, next.chosen.worker), (Outcome::Hit, worker));
        assert_eq!(
            next.prediction.pending_tokens,
            96 * 4,
            "a point of the grid"
        );
    }
}

#[test]
fn a_pending_prompt_ends_with_a_rejection_after_its_placement_or_long_after_an_abort() {
    type Ending = fn(Lease);
    let endings: [(Ending, u64); 6] = [
        (|lease| lease.finish(End::Failed(Failure::Unreachable)), 0),
        (|mut lease| lease.responded(400), 0),
        (|lease| lease.finish(End::Failed(Failure::Broken)), 0),
        (|lease| lease.finish(End::Completed), 1_000),
        (|mut lease| lease.first_token(), 1_000),
        (drop, 30_000),
    ];
    for (nth, (end, lifetime_ms)) in endings.into_iter().enumerate() {
        let mut rig = Rig::with_workers(Policy::CacheAware, &["a"]);
        let key = key(&prompt(1));
        let lease = rig.route(&key);
        rig.wait_ms(600_000);
        assert_eq!(pending_tokens(&rig, &key), 399, "it is in flight");
        end(lease);
        if lifetime_ms > 0 {
            rig.wait_ms(lifetime_ms - 1);
            assert_eq!(pending_tokens(&rig, &key), 399, "ending {nth}");
            rig.wait_ms(1);
        }
        assert_eq!(rig.host.sample_pending(), [], "ending {nth}");
        assert_eq!(pending_tokens(&rig, &key), 0, "ending {nth}");
    }
}

#[test]
fn a_restart_or_a_reset_ends_the_pending_prompts_of_its_worker() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    let key = key(&prompt(1));
    drop(rig.route(&key));
    rig.probe("a", "boot-2");
    assert_eq!(pending_tokens(&rig, &key), 0);
    drop(rig.route(&key));
    assert_eq!(pending_tokens(&rig, &key), 399);
    rig.router
        .probes()
        .record_cache_reset(&worker(&rig.router, "a"));
    assert_eq!(pending_tokens(&rig, &key), 0);
}

/// Hazard: only one gateway reads the engine's KV events. The others learn of a reset through the replica.
#[test]
fn a_replicated_reset_ends_all_pending_prompts_that_are_not_in_flight() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    let keys = [1, 2, 3].map(|nth| key(&prompt(nth)));
    let [completed, aborted, in_flight] = keys.each_ref().map(|key| rig.route(key));
    completed.finish(End::Completed);
    drop(aborted);
    rig.wait_ms(10);
    assert_eq!(rig.router.pending_prompts().current, 3);

    let worker = in_flight.worker().id().clone();
    rig.router.link().submit(Local::Reset { worker });
    rig.wait_ms(10);

    assert_eq!(rig.router.pending_prompts().current, 1);
    assert_eq!(keys.map(|key| pending_tokens(&rig, &key)), [0, 0, 399]);
}

#[test]
fn only_a_reset_briefly_hides_the_pending_prompts_of_peers() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    let key = key(&prompt(1));
    let mut lease = rig.route(&key);
    let (worker, hashes) = rig.host.sample_pending().remove(0);
    let sorted: BTreeSet<_> = hashes.iter().copied().collect();
    lease.responded(400);
    drop(lease);
    rig.host.on(Output::Pending {
        replica_id: ReplicaId(7),
        worker: worker.clone(),
        hashes: sorted.into_iter().collect(),
    });

    // The first expiry removes idle placements, and the second one is a reset.
    for (age_ms, expected) in [(600_000, 399), (0, 0)] {
        let worker = worker.clone();
        rig.host
            .on(Output::Changed(Change::Expired { worker, age_ms }));
        rig.wait_ms(10);
        assert_eq!(pending_tokens(&rig, &key), expected, "{age_ms} ms");
    }

    rig.wait_ms(100);
    assert_eq!(pending_tokens(&rig, &key), 399);
}

#[test]
fn blocks_that_the_worker_has_are_not_announced() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    rig.serve(&prompt(1));
    let _again = rig.route(&key(&prompt(1)));
    assert_eq!(rig.host.sample_pending(), []);
    let _next = rig.route(&key(&[&prompt(1)[..], &[7; 32]].concat()));
    assert_eq!(rig.host.sample_pending()[0].1.len(), 1, "its last block");
}

/// I14: a client that abandons requests cannot keep the prompts of others from being announced.
#[test]
fn each_key_has_a_share_of_the_bounded_table() {
    for workers in [1, 100] {
        let names: Vec<_> = (0..workers).map(|nth| format!("w{nth}")).collect();
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        let rig = Rig::with_workers(Policy::CacheAware, &names);
        let of = |tenant, seed| {
            let mut request = Request::hashed(key(&prompt(seed)[..160]));
            request.tenant.id = tenant;
            rig.router.route(&Arc::new(request)).expect("eligible")
        };
        let flood = |seeds: std::ops::Range<u32>| seeds.for_each(|seed| drop(of(1, seed)));
        flood(100..3_000);
        let _others: Vec<_> = (0..20).map(|seed| of(2, seed)).collect();
        flood(3_000..6_000);
        let sets = rig.host.sample_pending();
        let sizes = || sets.iter().map(|(_, hashes)| hashes.len());
        assert!(sizes().all(|size| size <= PENDING_HASHES_PER_WORKER_MAX));
        assert!(sizes().sum::<usize>() <= PENDING_HASHES_MAX / 2 + 20 * 4);
        assert!(rig.router.pending_prompts().dropped > 4_000);
        for seed in 0..20 {
            let last = key(&prompt(seed)[..160]).chain()[9];
            assert!(sets.iter().any(|(_, hashes)| hashes.contains(&last)));
        }
    }
}
