//! What a snapshot says is true, or unknown, and never contradicts itself.

use super::*;

#[test]
fn every_output_token_is_counted_with_and_without_streaming() {
    for first_token in [Some(Duration::from_millis(90)), None] {
        let mut rig = Rig::default();
        let served = FinishedRequest {
            first_token,
            output_tokens: Some(8),
            ..FinishedRequest::default()
        };
        for _ in 0..70 {
            rig.count(1, 2, &served);
            rig.run(1);
        }
        assert_eq!(rig.run(0).results.output_tokens_per_s, 16.0);
    }
}

#[test]
fn a_gateway_that_starts_before_its_peers_report_shows_no_false_rate() {
    let mut rig = Rig::default();
    rig.cut(&[0], &[1, 2, 3, 4]);
    rig.run(30);

    // The restarted gateway counts for three seconds before it hears from its busy peers.
    rig.builder = SnapshotBuilder::default();
    let restart = rig.snapshots.len();
    rig.run(3);
    rig.cuts.clear();
    rig.traffic = (10, 0);
    rig.run(15);

    let results = rig.snapshots[restart..].iter().map(|it| &it.results);
    let known: Vec<_> = results.filter(|it| !it.is_rate_unknown).collect();
    assert_eq!(known.len(), 10);
    for results in known {
        let rate = results.requests_per_s;
        assert!((48.0..=53.0).contains(&rate), "{rate}");
    }
}

#[test]
fn an_outage_never_looks_like_a_lower_latency() {
    let mut rig = Rig::running();
    let latency = |snapshot: &MeshSnapshot| snapshot.results.time_ms?.first_token;
    let before = latency(rig.run(60)).expect("requests are served");

    rig.traffic = (10, 10);
    for _ in 0..20 {
        assert!(latency(rig.run(1)).is_none_or(|ms| ms >= 0.95 * before));
    }
    let results = &rig.run(0).results;
    assert_eq!((results.ttft_p99_ms, results.time_ms), (None, None));
}

#[test]
fn when_the_last_workers_die_no_incident_ends_and_nothing_is_served() {
    let mut rig = Rig::running();
    rig.report_problem(&[0, 1, 2, 3, 4], "worker_down", "m", &["w0", "w1", "w2"]);
    assert_eq!(rig.run(30).incidents[0].kind, "worker_down");

    // One gateway notices first, while the others still report successes.
    rig.report_problem(&[1], "no_worker", "m", &["w0", "w1", "w2", "w3"]);
    assert_eq!(rig.run(30).incidents[0].kind, "no_worker");

    for snapshot in &rig.snapshots {
        let has_no_worker = snapshot.incidents.iter().any(|it| it.kind == "no_worker");
        assert!(!has_no_worker || snapshot.serving.verdict != Serving::Served);
        assert!(
            snapshot
                .events
                .iter()
                .all(|it| !it.text.starts_with("ended"))
        );
    }
}
