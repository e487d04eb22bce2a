//! Pools that lose their workers or their cache hits while every request succeeds.

use super::clients::{state, stream};
use super::*;
use crate::engine_reading::{CacheCounters, EngineReading};
use crate::results::counts::{Counts, Subject};

/// A pool's name, its workers, and its requests per second.
type Pool = (&'static str, usize, u64);

/// Returns whether a shrunken pool is reported after these phases, which last a minute each.
fn has_shrunk(phases: &[&[Pool]]) -> bool {
    let mut rig = Rig::default();
    for pools in phases {
        rig.pool_sizes = Some(
            pools
                .iter()
                .map(|&(name, workers, _)| (name, workers))
                .collect(),
        );
        for _ in 0..60 {
            for &(name, _, requests) in *pools {
                let model = ModelName::new(name).expect("a name");
                (0..requests)
                    .for_each(|_| rig.results[1].count(Some(&model), &stream(None, 100, 12)));
            }
            rig.run(1);
        }
    }
    state(rig.run(0)).1 == ["pool_shrunk"]
}

#[test]
fn workers_that_leave_a_busy_pool_for_an_idle_one_are_named() {
    let before: &[Pool] = &[("m", 4, 8)];
    let after: &[Pool] = &[("m", 1, 8), ("typo", 3, 0)];

    assert!(has_shrunk(&[before, after]));
    assert!(has_shrunk(&[before, &[("m", 4, 8), ("typo", 3, 0)], after]));
    assert!(has_shrunk(&[before, &[("m", 1, 8)], after]));
    assert!(!has_shrunk(&[before, after, before]));
}

#[test]
fn a_shrunken_pool_is_named_for_as_long_as_the_fault_lasts() {
    let mut phases: Vec<&[Pool]> = vec![&[("m", 4, 1)]];
    phases.resize(65, &[("m", 1, 1), ("typo", 3, 0)]);

    assert!(has_shrunk(&phases));
}

#[test]
fn scaling_in_a_canary_and_a_migration_are_no_alarm() {
    for after in [
        &[("m", 1, 8), ("spare", 4, 0)][..],
        &[("m", 3, 8), ("spare", 5, 0)],
        &[("m", 1, 4), ("spare", 7, 6)],
        &[("m", 1, 1), ("spare", 7, 0)],
        &[("m", 1, 8), ("spare", 7, 0)],
        &[("m", 2, 5), ("spare", 4, 0), ("new", 2, 0)],
        &[("m", 3, 8), ("spare", 4, 0), ("new", 1, 0)],
        &[("m", 1, 8), ("spare", 4, 0), ("new", 3, 6)],
    ] {
        assert!(
            !has_shrunk(&[&[("m", 4, 8), ("spare", 4, 0)], after]),
            "{after:?}"
        );
    }
}

/// Sends `w0` one prompt of 1,000 tokens per second for 50 s. The engine counts the given tokens for each.
fn serve(
    rig: &mut Rig,
    predicted_tokens: u64,
    queried_tokens: u64,
    hit_tokens: u64,
) -> &MeshSnapshot {
    let counts = Counts {
        requests: 1,
        good: 1,
        looked_up_tokens: 1_000,
        predicted_tokens,
        ..Counts::default()
    };
    for _ in 0..50 {
        rig.results[1].add(Subject::Worker("w0".into()), &counts);
        let counters = engine(rig).cache.get_or_insert_default();
        *counters = counters.plus(CacheCounters {
            queried_tokens,
            hit_tokens,
        });
        rig.run(1);
    }
    rig.run(0)
}

fn engine(rig: &mut Rig) -> &mut EngineReading {
    &mut rig.workers.get_mut(&worker("w0")).expect("a worker").engine
}

#[test]
fn an_engine_that_stops_caching_is_named_until_it_caches_again() {
    let mut rig = Rig::running();
    assert_eq!(serve(&mut rig, 770, 1_000, 770).incidents, []);

    let snapshot = serve(&mut rig, 770, 1_000, 0);
    assert_eq!(listed(snapshot), [("cache_hits_lost", "w0 of model m")]);
    assert!(snapshot.serving.reason.contains("0 %, where 77 %"));

    assert_eq!(serve(&mut rig, 770, 1_000, 770).incidents, []);
}

#[test]
fn ordinary_differences_from_the_predicted_hit_rate_are_no_alarm() {
    for (case, block_tokens, predicted, queried, hits) in [
        ("a sliding window", 16, 770, 1_000, 300),
        ("prompts below one block", 1_056, 770, 1_000, 0),
        ("a shared engine", 16, 770, 9_000, 100),
        ("counters that stand still", 16, 770, 0, 0),
        ("little reuse", 16, 100, 1_000, 0),
        ("an external store", 16, 200, 1_000, 900),
    ] {
        let mut rig = Rig::running();
        engine(&mut rig).block_tokens = Some(block_tokens);

        let snapshot = serve(&mut rig, predicted, queried, hits);
        assert_eq!(snapshot.incidents, [], "{case}");
        assert_eq!(
            snapshot.models[0].surplus_hits_hint.is_some(),
            hits > predicted,
            "{case}"
        );
    }
}

#[test]
fn disabled_prefix_caching_is_an_alarm_only_if_the_pool_has_had_hits() {
    let mut rig = Rig::default();
    rig.set_worker("w0", WorkerState::Up);
    engine(&mut rig).is_prefix_caching_off = true;
    assert_eq!(serve(&mut rig, 770, 1_000, 0).incidents, []);

    engine(&mut rig).is_prefix_caching_off = false;
    serve(&mut rig, 770, 1_000, 770);
    engine(&mut rig).is_prefix_caching_off = true;
    assert_eq!(state(rig.run(120)).1, ["cache_hits_lost"]);
}

#[test]
fn predicted_evictions_are_no_alarm_if_the_engines_find_the_tokens() {
    let counts = Counts {
        requests: 5,
        good: 5,
        looked_up_tokens: 10_000,
        computed_tokens: 10_000,
        evicted_tokens: 7_000,
        thrashed_tokens: 7_000,
        ..Counts::default()
    };

    for (hit_tokens, expected) in [(500, vec!["cache_misses"]), (6_500, vec![])] {
        let mut rig = Rig::default();
        rig.set_worker("w0", WorkerState::Up);
        for _ in 0..40 {
            rig.results[1].add(Subject::Pool("m".into()), &counts);
            let counters = engine(&mut rig).cache.get_or_insert_default();
            *counters = counters.plus(CacheCounters {
                queried_tokens: 10_000,
                hit_tokens,
            });
            rig.run(1);
        }
        assert_eq!(state(rig.run(0)).1, expected);
    }
}

#[test]
fn lost_hits_are_blamed_on_cache_memory_only_if_the_requests_in_flight_do_not_fit() {
    // The engine reports a full cache only in the last `full_seconds`.
    for (crowded_tokens, full_seconds, cause) in [
        (0, 0, "chat template"),
        (0, 5, "chat template"),
        (770, 0, "do not fit"),
        (0, 40, "do not fit"),
    ] {
        let counts = Counts {
            requests: 1,
            good: 1,
            looked_up_tokens: 1_000,
            predicted_tokens: 770,
            crowded_tokens,
            ..Counts::default()
        };

        let mut rig = Rig::running();
        for seconds_left in (0..50).rev() {
            let view = rig.workers.get_mut(&worker("w0")).expect("a worker");
            view.kv_usage_percent = Some(if seconds_left < full_seconds { 98 } else { 60 });
            rig.results[1].add(Subject::Worker("w0".into()), &counts);
            engine(&mut rig)
                .cache
                .get_or_insert_default()
                .queried_tokens += 1_000;
            rig.run(1);
        }

        let action = &rig.run(0).incidents[0].action;
        assert!(action.contains(cause), "{action}");
        assert_eq!(action.contains("Add workers"), cause == "do not fit");
    }
}
