//! The text of `covey status`: its order, its length for large fleets, and that its parts agree.

use covey_status::{
    CurveView, Incident, ModelView, ResultsView, Serving, Severity, WorkerDetails, WorkerView,
    ZoneView,
};

use super::*;

/// Returns the report of a converged mesh under load: ops are in flight, so all digests differ.
fn mesh(gateways: usize, workers: usize) -> MeshReport {
    let mut report = MeshReport::default();
    report.config.mesh = true;
    (report.status.name, report.status.phase) = ("gw-0".to_owned(), Phase::Clean);
    let peer = |nth: usize| PeerStatus {
        name: format!("gw-{nth}"),
        linked: true,
        phase: Some(Phase::Clean),
        digest: Some(format!("abcdef{nth:026x}")),
        last_seen_ms: Some(90),
        rtt_us: Some(420),
        lag_ops: Some(0),
        lag_ms: Some(0),
        their_lag_ops: Some(2),
        their_lag_ms: Some(5),
        ..PeerStatus::default()
    };
    report.status.peers = (1..gateways).map(peer).collect();
    let worker = |nth: usize| WorkerDetails {
        view: WorkerView {
            id: format!("w{nth}"),
            up: Some(true),
            ..WorkerView::default()
        },
        ..WorkerDetails::default()
    };
    report.workers = (0..workers).map(worker).collect();
    report.assessment = Assessment {
        t_ms: 61_000,
        verdict: Verdict::Converged,
        reason: format!("{gateways} gateways agree"),
        since_ms: 1_000,
        groups: (0..gateways).map(|nth| (format!("gw-{nth}"), 0)).collect(),
        ..Assessment::default()
    };
    report
}

/// Returns the text with single spaces.
fn text(report: &MeshReport) -> String {
    let line = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ") + "\n";
    render(report).lines().map(line).collect()
}

fn assert_in_order(text: &str, parts: &[&str]) {
    let mut rest = text;
    for part in parts {
        let found = rest.split_once(part);
        (_, rest) = found.unwrap_or_else(|| panic!("{part:?} is not in its place in:\n{text}"));
    }
}

#[test]
fn the_verdicts_come_first_and_then_incidents_results_gateways_and_workers() {
    let mut report = mesh(2, 1);
    let assessment = &mut report.assessment;
    assessment.serving.verdict = Serving::Outage;
    assessment.serving.reason = "no worker".to_owned();
    assessment.feeds.exact = 3;
    assessment.incidents.push(Incident {
        severity: Severity::Critical,
        summary: "No worker is left".to_owned(),
        location: "w0".to_owned(),
        since_ms: 19_000,
        effect: "Every request fails.".to_owned(),
        action: "Start the engines.".to_owned(),
        ..Incident::default()
    });
    assessment.models.push(ModelView {
        name: "m".to_owned(),
        results: ResultsView {
            requests_per_s: 4.0,
            failed_ratio: Some(1.0),
            cache_hit_ratio: Some(0.8),
            goodput_ratio: Some(0.6),
            ..ResultsView::default()
        },
        curve: Some(CurveView {
            points: vec![(0.5, 0.7), (1.0, 0.9)],

            ..CurveView::default()
        }),
        ..ModelView::default()
    });
    let parts = [
        "requests: outage no worker\nmesh: converged 2 gateways agree (converged for 60 s)\n\n",
        "critical: No worker is left\nwhere: w0\nsince: 42 s ago\n",
        "effect: Every request fails.\nto do: Start the engines.\n",
        "\nm 4.0 100.0 % 60.0 % - - 80.0 %\n",
        "cache hit rate for m by pooled cache size (last 20 min): 0.5x: 70.0 %, 1x: 90.0 %\n",
        "\ngw-1 in sync equal 0.42 ms 90 ms ago -\n",
        "\nw0 up ",
        "\nfeeds: 3 exact, 0 gap, 0 bootstrapping, 0 stale\n",
    ];
    assert_in_order(&text(&report), &parts);
}

#[test]
fn gateways_that_agree_are_shown_as_equal_although_their_digests_differ() {
    let text = text(&mesh(5, 1));
    assert_eq!(text.matches(" in sync equal ").count(), 4, "{text}");
    for contradiction in ["abcdef", "behind", "Currently", "feeds"] {
        assert!(!text.contains(contradiction), "{text}");
    }
}

#[test]
fn a_large_fleet_fits_on_a_screen_and_its_unusual_members_come_first() {
    let mut report = mesh(64, 2_000);
    report.status.peers[0].left = true;
    report.status.peers[50].linked = false;
    report.assessment.groups.insert("gw-60".to_owned(), 1);
    report.workers[1_999].view.ineligible = Some("down".to_owned());
    let text = text(&report);
    let parts = [
        "Currently, gw-51 is not connected.",
        "\ngw-0 in sync this one - - -\ngw-51 unreachable - ",
        "\ngw-60 syncing behind ",
        "and 53 more gateways, 52 of them equal",
        "MODELS\nw1999 down ",
        "and 1990 more workers, 1990 of them eligible",
    ];
    assert_in_order(&text, &parts);
    assert!(text.lines().count() <= 30, "{text}");
}

#[test]
fn zones_are_shown_only_if_there_are_any() {
    let mut report = mesh(3, 1);
    assert!(!text(&report).to_lowercase().contains("zone"));

    report.status.zone = Some("eu".to_owned());
    report.workers[0].view.zone = Some("eu".to_owned());
    report.status.peers[0].zone = Some("us".to_owned());
    report.status.peers[1].zone = Some("eu".to_owned());
    let eu = ZoneView {
        name: "eu".to_owned(),
        gateways: 2,
        reachable_gateways: 2,
        workers: 4,
        eligible_workers: 3,
        requests_per_s: Some(20.0),
        spillover_ratio: Some(0.25),
    };
    let us = ZoneView {
        name: "us".to_owned(),
        gateways: 1,
        ..ZoneView::default()
    };
    report.assessment.zones = vec![eu, us];
    report.assessment.spillover_ratio = Some(0.25);

    let parts = [
        "\neu 2 of 2 reachable 3 of 4 eligible 20.0 25.0 %\nus 0 of 1 reachable - - -\n",
        "spillover: 25.0 % of",
        "GATEWAY ZONE STATE",
        "\ngw-0 eu in sync ",
        "\ngw-2 eu in sync ",
        "\ngw-1 us in sync ",
        "WORKER ZONE STATE",
        "\nw0 eu up ",
    ];
    assert_in_order(&text(&report), &parts);
}
