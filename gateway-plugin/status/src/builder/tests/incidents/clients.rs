//! Verdicts, incidents and results that follow from what clients experience.

use covey_mesh::limits::BATCH_BYTES_MAX;

use super::*;
use crate::results::counts::{Counts, Subject};

/// Returns a stream of 100 tokens.
pub(super) fn stream(key: Option<&str>, first_token_ms: u64, token_ms: u64) -> FinishedRequest<'_> {
    FinishedRequest {
        tenant: key,
        first_token: Some(Duration::from_millis(first_token_ms)),
        duration: Duration::from_millis(first_token_ms + 100 * token_ms),
        prompt_tokens: Some(2_000),
        cached_tokens: Some(1_000),
        output_tokens: Some(101),
        ..FinishedRequest::default()
    }
}

fn left_after(key: Option<&str>, ms: u64) -> FinishedRequest<'_> {
    FinishedRequest {
        tenant: key,
        outcome: RequestOutcome::Disconnected,
        duration: Duration::from_millis(ms),
        ..FinishedRequest::default()
    }
}

/// Returns the snapshot after 70 s, in each of which `second` adds requests.
fn after(queue: Option<QueueView>, mut second: impl FnMut(&mut Rig)) -> MeshSnapshot {
    let mut rig = Rig::running();
    (rig.traffic, rig.queue) = ((0, 0), queue);
    for _ in 0..70 {
        second(&mut rig);
        rig.run(1);
    }
    rig.snapshots.pop().expect("it has run")
}

pub(super) fn state(snapshot: &MeshSnapshot) -> (Serving, Vec<&str>) {
    (
        snapshot.serving.verdict,
        snapshot
            .incidents
            .iter()
            .map(|it| it.kind.as_str())
            .collect(),
    )
}

fn queue(gateways: u32, overdue: u32) -> Option<QueueView> {
    Some(QueueView {
        queued_at_gateways: gateways,
        overdue,
        ..QueueView::default()
    })
}

#[test]
fn an_overload_without_errors_is_an_incident_also_before_a_request_has_ended() {
    for snapshot in [
        after(queue(140, 0), |rig| {
            rig.count(1, 20, &stream(None, 34_000, 20))
        }),
        after(queue(140, 100), |_| {}),
    ] {
        assert_eq!(state(&snapshot), (Serving::Slow, vec!["overload"]));
        assert!(
            snapshot.serving.reason.contains("700 requests are waiting"),
            "{snapshot:?}"
        );
        let action = &snapshot.incidents[0].action;
        assert!(action.contains("covey_fleet_model_waiting_requests"));
    }
}

#[test]
fn requests_whose_clients_time_out_have_failed() {
    let snapshot = after(None, |rig| {
        rig.count(1, 19, &left_after(None, 10_000));
        rig.count(2, 1, &stream(None, 9_000, 20));
    });
    assert_eq!(
        state(&snapshot),
        (Serving::Failing, vec!["requests_failing"])
    );
    assert_eq!(snapshot.results.failed_ratio, Some(0.95));
    assert!(snapshot.serving.reason.contains("time out"));
}

#[test]
fn a_laptop_and_quick_cancellations_are_no_alarm() {
    // Unlike in `after`, no heavy traffic has succeeded before, which the cancellations could have displaced.
    let mut rig = Rig::default();
    rig.set_worker("w0", WorkerState::Up);

    for second in 0..200 {
        match second % 20 {
            0 => rig.count(0, 1, &stream(None, 90_000, 700)),
            9 => rig.count(0, 1, &left_after(None, 8_000)),
            _ => rig.count(0, 5, &left_after(None, 300)),
        }
        assert_eq!(state(rig.run(1)), (Serving::Served, vec![]));
    }
}

#[test]
fn the_aborts_and_limits_of_one_key_are_an_alarm_only_if_the_others_suffer_too() {
    let with = |other: FinishedRequest<'_>| {
        after(None, |rig| {
            rig.count(1, 20, &left_after(Some("a"), 3_000));
            rig.count(
                1,
                20,
                &FinishedRequest {
                    tenant: Some("a"),
                    outcome: RequestOutcome::RateLimited,
                    ..FinishedRequest::default()
                },
            );
            rig.count(2, 2, &other);
        })
    };
    let snapshot = with(stream(Some("b"), 100, 20));
    assert_eq!(state(&snapshot), (Serving::Served, vec![]));
    assert!(snapshot.serving.reason.contains("from tenant a time out"));
    let own = &snapshot.tenants[0].results;
    assert_eq!(
        (own.requests_per_s, own.failed_ratio, own.rate_limited_ratio),
        (40.0, Some(0.5), Some(0.5))
    );
    assert_eq!(
        state(&with(left_after(Some("b"), 3_000))).1,
        ["requests_failing"]
    );
}

#[test]
fn a_key_is_named_only_if_it_has_most_requests_and_they_wait() {
    let with = |queue, first_token_ms, others: FinishedRequest<'_>, count| {
        after(queue, |rig| {
            rig.count(1, 20, &stream(Some("batch"), first_token_ms, 20));
            rig.count(2, count, &others);
        })
    };
    let (fast, slow) = (
        stream(Some("chat"), 100, 20),
        stream(Some("chat"), 30_000, 20),
    );
    let snapshot = with(queue(100, 50), 30_000, fast, 2);
    assert_eq!(state(&snapshot), (Serving::Served, vec!["noisy_tenant"]));
    assert_eq!(snapshot.incidents[0].location, "tenant batch on model m");
    assert_eq!(
        state(&with(queue(100, 50), 30_000, slow, 2)).1,
        ["overload", "noisy_tenant"]
    );
    assert_eq!(
        state(&with(queue(100, 50), 30_000, slow, 15)).1,
        ["overload"]
    );
    assert_eq!(state(&with(None, 100, fast, 2)), (Serving::Served, vec![]));
}

#[test]
fn a_slow_worker_is_named_unless_it_has_more_work() {
    let with = |requests| {
        after(None, |rig| {
            for (id, requests, token_ms) in [
                ("w0", 5, 10),
                ("w1", 5, 10),
                ("w2", requests, 100),
                ("w3", 5, 25),
            ] {
                (0..requests).for_each(|_| {
                    rig.results[1].count_attempt(&worker(id), &stream(None, 100, token_ms))
                });
            }
        })
    };
    let snapshot = with(1);
    assert_eq!(state(&snapshot).1, ["worker_slow"]);
    assert_eq!(
        (&*snapshot.workers[0].view.id, snapshot.workers[0].slowness),
        ("w2", Some(10.0))
    );
    assert!(with(20).incidents.is_empty());
}

#[test]
fn a_worker_at_which_all_clients_time_out_is_slow_unless_load_explains_it() {
    let is_named = |requests, ended: FinishedRequest<'_>, others: FinishedRequest<'_>| {
        let snapshot = after(None, |rig| {
            for (id, requests, ended) in [
                ("w0", 5, others),
                ("w1", 5, others),
                ("w2", requests, ended),
            ] {
                (0..requests).for_each(|_| rig.results[1].count_attempt(&worker(id), &ended));
            }
        });
        state(&snapshot).1 == ["worker_slow"] && snapshot.incidents[0].location == "w2"
    };
    let (fast, unanswered) = (stream(None, 100, 10), left_after(None, 10_000));
    let cut_off = FinishedRequest {
        outcome: RequestOutcome::Disconnected,
        ..stream(None, 100, 100)
    };
    for ended in [unanswered, cut_off] {
        assert!(is_named(1, ended, fast));
        assert!(!is_named(20, ended, fast));
        assert!(!is_named(1, ended, ended));
    }
    assert!(!is_named(1, unanswered, stream(None, 8_000, 10)));
    assert!(!is_named(1, left_after(None, 1_000), fast));
    assert!(!is_named(1, left_after(None, 2_000), stream(None, 100, 50)));
}

#[test]
fn percentiles_are_within_5_percent_and_the_phases_add_up() {
    for ms in [7, 430, 50_000, 590_000] {
        let results = after(None, |rig| {
            rig.count(
                1,
                49,
                &FinishedRequest {
                    queue_time: Duration::from_millis(1),
                    ..stream(None, 3, 20)
                },
            );
            rig.count(2, 1, &stream(None, ms, 20));
        })
        .results;
        assert!(
            (results.ttft_p99_ms.expect("streams") / ms as f64 - 1.0).abs() < 0.05,
            "{results:?}"
        );
        let time = results.time_ms.expect("requests");
        assert_eq!(
            [
                time.queue,
                time.first_token.expect("streams"),
                time.decoding
            ],
            [0.98, (98 + ms) as f64 / 50.0, 2_000.0]
        );
    }
}

#[test]
fn thousands_of_keys_and_workers_give_bounded_reports_that_lose_no_request() {
    let mut rig = Rig::running();
    rig.traffic = (0, 0);
    (0..5_000).for_each(|nth| rig.count(nth % 2, 1, &stream(Some(&format!("key-{nth}")), 100, 20)));
    (0..2_000).for_each(|nth| {
        rig.results[1].count_attempt(&worker(&format!("x{nth}")), &stream(None, 100, 20))
    });
    rig.count(1, 100, &stream(Some("the busiest"), 100, 20));
    assert_eq!(rig.run(1).tenants[0].name, "the busiest");
    rig.count(
        2,
        1,
        &FinishedRequest {
            tenant: Some("limited"),
            outcome: RequestOutcome::RateLimited,
            ..FinishedRequest::default()
        },
    );
    let snapshot = rig.run(50);
    assert!(snapshot.tenants.iter().any(|it| it.name == "limited"));
    assert_eq!(
        (snapshot.tenants.len(), snapshot.tenants_hidden),
        (64, 5_002 - 64)
    );
    assert_eq!(
        rig.builder.worker_results().0.len(),
        2_000 + rig.workers.len()
    );
    assert!(
        rig.stats[1]
            .batches
            .iter()
            .all(|it| it.bytes.len() <= BATCH_BYTES_MAX)
    );
}

#[test]
fn absurd_batches_of_a_peer_give_a_valid_snapshot() {
    let huge = format!(
        r#"[[["Broken", "a\nb", 18446744073709551615]], [[255, 4294967295], [0, 0]], [[255, 4294967295]]{}]"#,
        format!(", {}", u64::MAX).repeat(36)
    );
    let huge: Counts = serde_json::from_str(&huge).expect("all counters");
    let snapshot = after(queue(u32::MAX, u32::MAX), |rig| {
        let name = format!("w{}", rig.second() % 4);
        for subject in [
            Subject::Pool("m".into()),
            Subject::Tenant("m".into(), (&name).into()),
            Subject::Worker(name.into()),
        ] {
            rig.results[1].add(subject, &huge);
        }
    });
    let json = serde_json::to_string(&snapshot).expect("plain data");
    assert!(serde_json::from_str::<MeshSnapshot>(&json).is_ok() && !json.contains("\\n"));
}

#[test]
fn the_restart_of_a_worker_is_an_event_also_if_no_snapshot_lists_it() {
    let mut rig = Rig::running();
    (0..100).for_each(|nth| rig.set_worker(&format!("x{nth}"), WorkerState::Up));
    let mut events_after = |incarnation| {
        rig.workers
            .get_mut(&worker("x99"))
            .expect("added")
            .incarnation = incarnation;
        rig.run(1)
            .events
            .iter()
            .map(|it| it.text.clone())
            .collect::<Vec<_>>()
    };
    assert!(events_after(0)[0].ends_with("96 more added") && events_after(1).is_empty());
    assert_eq!(
        events_after(2),
        ["worker x99 restarted, with an empty cache"]
    );
}

fn server_error(tenant: &str) -> FinishedRequest<'_> {
    FinishedRequest {
        tenant: Some(tenant),
        outcome: RequestOutcome::Broken("status 500"),
        ..FinishedRequest::default()
    }
}

#[test]
fn one_tenants_errors_are_an_alarm_only_if_the_pool_is_at_fault() {
    let with = |other: FinishedRequest<'_>, worker_state| {
        after(None, |rig| {
            rig.set_worker("w0", WorkerState::Up);
            rig.set_worker("w1", worker_state);
            rig.count(1, 20, &server_error("a"));
            rig.count(2, 2, &other);
        })
    };
    let success = stream(Some("b"), 100, 20);

    let snapshot = with(success, WorkerState::Up);
    assert_eq!(state(&snapshot), (Serving::Served, vec![]));
    assert!(snapshot.serving.reason.contains("tenant a end in an error"));

    for snapshot in [
        with(server_error("b"), WorkerState::Up),
        with(success, WorkerState::Ejected),
    ] {
        assert_eq!(state(&snapshot).1, ["requests_failing"]);
    }
}

#[test]
fn earlier_successes_of_an_idle_tenant_do_not_hide_an_outage() {
    let mut seconds = 0;
    let snapshot = after(None, |rig| {
        seconds += 1;
        if seconds <= 60 {
            rig.count(1, 20, &stream(Some("b"), 100, 20));
        } else {
            rig.count(1, 20, &server_error("a"));
        }
    });
    assert_eq!(state(&snapshot).1, ["requests_failing"]);
}
