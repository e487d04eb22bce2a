//! The distribution of requests over time: workers of different speeds, queues, and round robin.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use super::*;

/// Time between two requests in microseconds.
const PAUSE_US: u64 = 20_000;

/// Returns the number of requests for each worker, if the workers compute `prefill_rate` tokens per second.
fn arrived(router: &Arc<Router>, now_us: &AtomicU64, prefill_rate: &[u64], count: u64) -> Vec<u64> {
    let mut queues: Vec<VecDeque<(Lease, u64)>> =
        prefill_rate.iter().map(|_| VecDeque::new()).collect();
    let mut arrived = vec![0; prefill_rate.len()];
    for nth in 0..count {
        let key = long_prompt(nth);
        let lease = route(router, &key);
        let at = usize::from(lease.worker().id().name().as_bytes()[0] - b'a');
        arrived[at] += 1;
        let now = now_us.load(Ordering::Relaxed);
        let begins = queues[at].back().map_or(now, |(_, ends)| *ends).max(now);
        queues[at].push_back((
            lease,
            begins + key.prompt_tokens() * 1_000_000 / prefill_rate[at],
        ));
        for step in 1..=20 {
            let later = now + step * PAUSE_US / 20;
            now_us.store(later, Ordering::Relaxed);
            for queue in &mut queues {
                while queue.front().is_some_and(|(_, ends)| *ends <= later) {
                    let (mut lease, _) = queue.pop_front().expect("looked at");
                    lease.first_token();
                }
            }
        }
    }
    arrived
}

#[test]
fn a_slow_worker_gets_fewer_requests_until_it_is_fast_again() {
    let (router, now_us) = on_a_clock(config(&["a", "b", "c", "d"]));
    synced_host(&router);
    let share = |prefill_rate: &[u64]| {
        arrived(&router, &now_us, prefill_rate, 2_000);
        let arrived = arrived(&router, &now_us, prefill_rate, 1_000);
        arrived[3] as f64 / (arrived.iter().sum::<u64>() as f64 / 4.0)
    };
    // The load is 100,000 tokens per second, and the workers compute 148,000.
    let slow = share(&[43_000, 43_000, 43_000, 19_000]);
    assert!((0.1..0.62).contains(&slow), "it got {slow:.2} of the mean");
    let healed = share(&[43_000; 4]);
    assert!(
        healed > 0.85,
        "it got {healed:.2} of the mean when it was as fast as the others"
    );
}

#[test]
fn a_slow_worker_that_has_long_been_idle_gets_a_request_again() {
    let (router, now_us) = on_a_clock(config(&["a", "b"]));
    synced_host(&router);
    let prefill_rate = [400_000, 150_000];
    for _ in 0..40 {
        // Two at a time, so that both workers are measured.
        let mut leases = [1, 2].map(|seed| {
            route(
                &router,
                &long_prompt(now_us.load(Ordering::Relaxed) % 99_991 + seed),
            )
        });
        leases.sort_by_key(|lease| lease.worker().no());
        for mut lease in leases {
            now_us.fetch_add(10_000, Ordering::Relaxed);
            lease.first_token();
        }
    }
    now_us.fetch_add(2_000_000, Ordering::Relaxed);
    assert_eq!(arrived(&router, &now_us, &prefill_rate, 100), [100, 0]);
    assert!(arrived(&router, &now_us, &prefill_rate, 1_500)[1] > 0);
}

/// Hazard: a long prompt counts as queued until its response starts, although most of it is computed before.
#[test]
fn queues_of_other_gateways_become_shorter_with_time() {
    let (router, now_us) = on_a_clock(config(&["a", "b"]));
    let mut host = synced_host(&router);
    let chosen = || {
        let lease = route(&router, &long_prompt(1));
        (
            lease.worker().id().clone(),
            lease.decision().chosen.queued_tokens,
        )
    };
    host.load(
        ReplicaId(9),
        &id("a"),
        Some(Load {
            requests: 1,
            queued_tokens: 30_000,
            ..Load::default()
        }),
    );
    assert_eq!(host.publish(), None);
    assert_eq!(chosen(), (id("b"), 0));
    now_us.store(30_000_001, Ordering::Relaxed);
    host.load(
        ReplicaId(9),
        &id("b"),
        Some(Load {
            requests: 1,
            queued_tokens: 10_000,
            ..Load::default()
        }),
    );
    assert_eq!(host.publish(), None);
    assert_eq!(
        chosen(),
        (id("a"), 6_000),
        "at 4,000 tokens a second, while no pace is known"
    );
}

/// Hazard: the queue of a gateway that has stopped is removed without being computed.
#[test]
fn the_queue_of_a_stopped_gateway_does_not_affect_the_speed() {
    let (router, now_us) = on_a_clock(config(&["a"]));
    let mut host = router.mesh_host(ReplicaId(1), None);
    let mut queued_later = |after: Option<Load>| {
        let began = now_us.load(Ordering::Relaxed);
        host.load(
            ReplicaId(9),
            &id("a"),
            Some(Load {
                requests: 9,
                queued_tokens: 900_000,
                ..Load::default()
            }),
        );
        now_us.store(began + 1_000_000, Ordering::Relaxed);
        host.load(ReplicaId(9), &id("a"), after);
        host.load(
            ReplicaId(8),
            &id("a"),
            Some(Load {
                requests: 1,
                queued_tokens: 100_000,
                ..Load::default()
            }),
        );
        now_us.store(began + 2_000_000, Ordering::Relaxed);
        assert_eq!(host.publish(), None);
        let queued = route(&router, &long_prompt(1))
            .decision()
            .chosen
            .queued_tokens;
        host.load(ReplicaId(8), &id("a"), None);
        queued
    };
    assert_eq!(
        queued_later(None),
        96_154,
        "a careful guess of 4,000 tokens a second, as before"
    );
    assert_eq!(
        queued_later(Some(Load::default())),
        10_000,
        "computed in a second, it is a fast one"
    );
}

/// Hazard: the prompt of a non-streaming request counts as queued until its response ends. If that time counted for
/// later prompts, the worker would seem idle however many it gets.
#[test]
fn the_time_of_a_long_non_streaming_request_does_not_count_for_later_prompts() {
    let (router, now_us) = on_a_clock(config(&["a"]));
    let mut host = router.mesh_host(ReplicaId(1), None);
    let queued = |lease: &Lease| lease.decision().chosen.queued_tokens;
    let _generating = route(&router, &long_prompt(1));
    now_us.fetch_add(15_000_000, Ordering::Relaxed);
    let second = route(&router, &long_prompt(2));
    assert!(queued(&second) < 100, "the first prompt is computed");
    let third = route(&router, &long_prompt(3));
    assert!(
        (2_000..2_100).contains(&queued(&third)),
        "{}",
        queued(&third)
    );

    now_us.fetch_add(15_000_000, Ordering::Relaxed);
    let load = Load {
        requests: 1,
        queued_tokens: 50_000,
        ..Load::default()
    };
    host.load(ReplicaId(9), &id("a"), Some(load));
    assert_eq!(host.publish(), None);
    let last = route(&router, &long_prompt(4));
    assert!(
        (50_000..51_000).contains(&queued(&last)),
        "{}",
        queued(&last)
    );
}

/// Hazard: gateways with equal rates that start at the same worker select the same workers at the same time.
#[test]
fn gateways_start_round_robin_at_different_workers() {
    let names = ["a", "b", "c", "d", "e", "f", "g", "h"];
    let mut first = [0; 8];
    for seed in 0..64 {
        let config = Config {
            policy: Policy::RoundRobin,
            ..config(&names)
        };
        let router = Router::new(config, seed, Clock::new(|| Instant::from_micros(1)))
            .expect("valid settings");
        let mut round = names.map(|_| route(&router, &key(b"")).worker().id().name().as_bytes()[0]);
        first[usize::from(round[0] - b'a')] += 1;
        round.sort_unstable();
        assert_eq!(&round, b"abcdefgh", "each worker has one turn");
    }
    assert!(
        first.iter().all(|count| (1..=20).contains(count)),
        "{first:?}"
    );
}

#[test]
fn aborts_and_long_non_streaming_responses_of_a_peer_change_neither_speed_nor_queue() {
    let (router, now_us) = on_a_clock(config(&["a"]));
    let (mut host, a) = (router.mesh_host(ReplicaId(1), None), worker(&router, "a"));
    let mut after_ms = |ms: u64, requests, queued_tokens, non_streaming_tokens| {
        now_us.fetch_add(ms * 1_000, Ordering::Relaxed);
        let load = Load {
            requests,
            queued_tokens,
            non_streaming_tokens,
            ..Load::default()
        };
        host.load(ReplicaId(9), a.id(), Some(load));
        a.load
            .progress
            .left(load, &a.prefill_rate(), router.clock().now())
    };
    after_ms(0, 1, 8_000, 0);
    after_ms(1_000, 1, 0, 0);
    after_ms(0, 2, 90_000, 0);
    after_ms(10, 1, 0, 0);
    assert_eq!(
        [0, 500, 500].map(|ms| after_ms(ms, 2, 8_000, 8_000)),
        [8_000, 4_000, 0]
    );
    after_ms(30_000, 1, 0, 0);
    assert_eq!(a.prefill_rate().tokens_in(Duration::from_secs(1)), 8_000);
}
