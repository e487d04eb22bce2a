//! The history rule, and the numbers that come from the engines rather than from responses.

use super::clients::{state, stream};
use super::*;
use crate::engine_reading::CacheCounters;
use crate::{CurveView, Headroom};

fn idle_rig() -> Rig {
    let mut rig = Rig::running();
    rig.traffic = (0, 0);
    restart(&mut rig, "w");
    rig.run(60);
    rig
}

/// Gives a new boot ID to the workers whose ID starts with `prefix`.
fn restart(rig: &mut Rig, prefix: &str) {
    let boot_id = rig.second().to_string();
    for worker in rig
        .workers
        .values_mut()
        .filter(|worker| worker.id.starts_with(prefix))
    {
        worker.up = Some(true);
        worker.engine.boot_id = Some(boot_id.clone());
    }
}

fn serve(
    rig: &mut Rig,
    seconds: u64,
    per_second: u64,
    request: FinishedRequest<'_>,
) -> MeshSnapshot {
    for _ in 0..seconds {
        rig.count(1, per_second, &request);
        rig.run(1);
    }
    rig.run(0).clone()
}

#[test]
fn slower_engines_are_named_with_the_restart_before_them() {
    let mut rig = idle_rig();
    serve(&mut rig, 100, 3, stream(None, 100, 12));
    restart(&mut rig, "w");

    let snapshot = serve(&mut rig, 600, 3, stream(None, 800, 96));
    assert_eq!(state(&snapshot), (Serving::Slow, vec!["slowdown"]));
    assert_eq!(
        snapshot.serving.reason,
        "TPOT rose from 12 to 96 ms after the restart, at a similar load"
    );
    let last_change = snapshot.incidents[0].changes.last().expect("a change");
    assert_eq!(last_change.text, "workers w0, w1, w2, w3 restarted");

    assert_eq!(serve(&mut rig, 45, 3, stream(None, 100, 12)).incidents, []);
}

#[test]
fn latency_that_rises_with_the_load_is_no_slowdown() {
    let mut rig = idle_rig();
    serve(&mut rig, 100, 3, stream(None, 100, 12));
    serve(&mut rig, 100, 20, stream(None, 1_500, 96));

    assert!(
        rig.snapshots
            .iter()
            .all(|snapshot| snapshot.incidents.is_empty())
    );
}

#[test]
fn workers_are_not_requested_for_an_slo_that_they_cannot_meet() {
    let mut rig = idle_rig();
    rig.workers
        .values_mut()
        .for_each(|worker| worker.requests = 15);
    let snapshot = serve(
        &mut rig,
        100,
        1,
        FinishedRequest {
            output_tokens: Some(21),
            ..stream(None, 100, 250)
        },
    );

    let headroom = snapshot.models[0].headroom.as_ref().expect("an estimate");
    assert!(headroom.needed_workers <= 4.0, "{headroom:?}");
    assert!(
        snapshot.incidents[0]
            .action
            .starts_with("More workers would not help"),
        "{:?}",
        snapshot.incidents
    );
}

#[test]
fn a_crash_loop_lasts_between_restarts_and_hides_the_down_worker() {
    let mut rig = idle_rig();
    for restarts in 1..=5 {
        restart(&mut rig, "w2");
        assert_eq!(rig.run(20).incidents.is_empty(), restarts < 3);
    }

    rig.report_problem(&[0], "worker_down", "m", &["w2"]);
    let snapshot = rig.run(5);
    assert_eq!(listed(snapshot), [("crash_loop", "w2")]);
    assert_eq!(snapshot.workers[0].restarts, 5);
    assert_eq!(snapshot.workers[0].uptime_ms, Some(24_000));

    assert_eq!(state(rig.run(60)).1, ["worker_down"]);
}

#[test]
fn long_streams_need_their_workers_before_and_after_they_finish() {
    let mut rig = idle_rig();
    rig.workers
        .values_mut()
        .for_each(|worker| worker.requests = 14);
    let long = FinishedRequest {
        output_tokens: Some(10_000),
        ..stream(None, 100, 1_500)
    };

    for second in 1..400 {
        rig.count(1, u64::from(second % 10 == 0), &stream(None, 20, 0));
        rig.count(1, 56 * u64::from(second % 150 == 0), &long);

        let headroom = rig.run(1).models[0].headroom.as_ref().expect("an estimate");
        assert!(
            second < 12 || (3.5..=4.5).contains(&headroom.needed_workers),
            "{second}: {headroom:?}"
        );
    }
}

#[test]
fn responses_without_usage_or_streaming_give_no_false_numbers() {
    let mut rig = idle_rig();
    let request = FinishedRequest {
        cached_tokens: None,
        first_token: None,
        ..stream(None, 100, 12)
    };

    for second in 0..30 {
        // The counters start high, and are reset halfway.
        let tokens = second % 15 * 1_000;
        let earlier_misses = if second < 15 { 1_000_000 } else { 0 };
        for worker in rig.workers.values_mut() {
            worker.engine.cache = Some(CacheCounters {
                queried_tokens: earlier_misses + tokens,
                hit_tokens: tokens / 4,
            });
        }
        serve(&mut rig, 1, 3, request);
    }

    let results = &rig.run(1).results;
    assert_eq!(results.cache_hit_ratio, Some(0.25));
    assert!(results.cache_hits_from_engines);
    assert_eq!(results.time_ms.expect("requests").first_token, None);
}

#[test]
fn a_pool_that_is_limited_by_its_caches_is_never_told_that_memory_is_useless() {
    let advice = |limit: &str, needed_workers| {
        let pool = ModelView {
            eligible_workers: 3,
            headroom: Some(Headroom {
                limit: limit.to_owned(),
                needed_workers,
                ..Headroom::default()
            }),
            curve: Some(CurveView {
                capacity_tokens: 1,
                points: vec![(1.0, 0.8), (2.0, 0.8)],
            }),
            ..ModelView::default()
        };
        pool.advise_on_cache().expect("advice")
    };

    assert!(advice("cache", 4.0).contains("would help"));
    assert!(advice("cache", 1.0).contains("fill up first"));
    assert!(advice("compute", 4.0).contains("would not help"));
}

#[test]
fn restarts_are_planned_only_if_an_operator_has_drained_a_healthy_worker() {
    use WorkerState::{Down, Drained, Up};

    // Each cycle lists the worker's states before a restart, and whether an operator has drained it.
    for (cycle, is_crash_loop) in [
        ([(Up, false), (Drained, true)], false),
        // The end of the drain is noticed before the restart.
        ([(Drained, true), (Up, false)], false),
        // A crashed pod is not ready.
        ([(Up, false), (Drained, false)], true),
        // A failed liveness probe runs the `preStop` hook.
        ([(Down, false), (Drained, true)], true),
    ] {
        let mut rig = idle_rig();
        for _ in 0..4 {
            for (state, is_in_maintenance) in cycle {
                let view = rig.workers.get_mut(&worker("w2")).expect("a worker");
                view.state = Some(state);
                view.is_in_maintenance = is_in_maintenance;
                rig.run(5);
            }
            restart(&mut rig, "w2");
            rig.run(1);
        }

        let snapshot = rig.run(3);
        assert_eq!(
            state(snapshot).1 == ["crash_loop"],
            is_crash_loop,
            "{cycle:?}"
        );
        assert_eq!(snapshot.workers[0].restarts, 4);
    }
}
