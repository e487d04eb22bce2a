//! Snapshots of constructed meshes.

use std::sync::Arc;

use covey_crdt::id::{GatewayName, ReplicaId};
use covey_mesh::status::{PeerStatus, Phase};
use covey_mesh::summary::{Counters, GatewayReport, PeerSummary, Reported, Summary, WorkerSummary};

use super::*;
use crate::{WorkerIndex, WorkerState};

mod incidents;
mod row_format;

const DIGEST: &str = "0123456789abcdef0123456789abcdef";

fn worker(name: &str) -> WorkerId {
    WorkerId::new(name, 0).expect("a name")
}

/// Returns the report of a clean gateway that is connected to `others` and has three blocks of one worker.
fn report(name: &str, replica_id: u128, others: &[&str]) -> GatewayReport {
    let peer = |name: &&str| PeerSummary {
        name: (*name).into(),
        linked: true,
        last_seen_ms: Some(100),
        lag_ops: Some(0),
        lag_ms: Some(0),
        rtt_us: Some(700),
        ..PeerSummary::default()
    };
    let seen = WorkerSummary {
        worker: "w".into(),
        incarnation: 1,
        blocks: 3,
        digest: 5,
        ..WorkerSummary::default()
    };
    let summary = Summary {
        phase: Phase::Clean,
        digest: Some(DIGEST.to_owned()),
        vector: 7,
        peers: others.iter().map(peer).collect(),
        ..Summary::default()
    };
    GatewayReport {
        replica_id: ReplicaId(replica_id),
        name: GatewayName::new(name).expect("a name"),
        summary: Arc::new(summary),
        age_ms: 0,
        workers: Reported::new(vec![seen], 0),
        feeds: Reported::default(),
    }
}

fn mesh() -> MeshView {
    let gateways = vec![
        report("gw-2", 2, &["gw-9", "gw-10"]),
        report("gw-9", 9, &["gw-2", "gw-10"]),
        report("gw-10", 10, &["gw-2", "gw-9"]),
    ];
    MeshView {
        gateways,
        ..MeshView::default()
    }
}

fn change(view: &mut MeshView, nth: usize, change: impl FnOnce(&mut Summary)) {
    change(Arc::make_mut(&mut view.gateways[nth].summary));
}

/// Returns the status of `gw-2` in [`mesh`].
fn status() -> Status {
    let peer = |name: &str, replica_id: u128| PeerStatus {
        name: name.to_owned(),
        replica_id: ReplicaId(replica_id).to_string(),
        linked: true,
        member: Some(true),
        last_seen_ms: Some(80),
        phase: Some(Phase::Clean),
        digest: Some(DIGEST.to_owned()),
        vector: Some(format!("{:016x}", 7)),
        lag_ops: Some(0),
        lag_ms: Some(0),
        their_lag_ops: Some(0),
        their_lag_ms: Some(0),
        rtt_us: Some(600),
        ..PeerStatus::default()
    };
    Status {
        name: "gw-2".to_owned(),
        replica_id: ReplicaId(2).to_string(),
        phase: Phase::Clean,
        digest: Some(DIGEST.to_owned()),
        vector: format!("{:016x}", 7),
        peers: vec![peer("gw-10", 10), peer("gw-9", 9)],
        ..Status::default()
    }
}

fn input<'a>(
    t_ms: u64,
    view: &'a MeshView,
    status: Option<&'a Status>,
    none: &'a BTreeMap<WorkerId, WorkerView>,
) -> SnapshotInput<'a> {
    SnapshotInput {
        t_ms,
        source: Source::default(),
        viewer: status.map(|status| Viewer {
            status,
            silent_ms: 0,
            stats: None,
        }),
        view,
        stopped: &[],
        workers: none,
        pools: &[],
        faults: Vec::new(),
    }
}

fn names(snapshot: &MeshSnapshot) -> Vec<&str> {
    snapshot
        .gateways
        .iter()
        .map(|row| row.name.as_str())
        .collect()
}

#[test]
fn a_snapshot_survives_json_and_unknown_values_stay_unknown() {
    let (view, status, none) = (mesh(), status(), BTreeMap::new());
    let snapshot = SnapshotBuilder::default().snapshot(input(5, &view, Some(&status), &none));
    let json = serde_json::to_string(&snapshot).expect("plain data");
    assert_eq!(
        serde_json::from_str::<MeshSnapshot>(&json).expect("its own text"),
        snapshot
    );
    assert!(
        json.contains(r#""routing":null"#) && json.contains("[true,100,0,0,700,null,null,true]"),
        "{json}"
    );
}

#[test]
fn a_gateway_and_the_simulator_have_equal_snapshots_of_a_quiet_mesh() {
    let (view, status, none) = (mesh(), status(), BTreeMap::new());
    let live = SnapshotBuilder::default().snapshot(input(5, &view, Some(&status), &none));
    let all = SnapshotBuilder::default().snapshot(input(5, &view, None, &none));
    for snapshot in [&live, &all] {
        assert_eq!(
            (
                snapshot.verdict.state.name(),
                snapshot.verdict.reason.as_str()
            ),
            ("converged", "3 gateways agree")
        );
        assert_eq!(
            names(snapshot),
            ["gw-2", "gw-9", "gw-10"],
            "in natural order"
        );
        assert!(snapshot.gateways.iter().all(|row| row.group == Some(0)));
        assert_eq!((snapshot.verdict.seen, snapshot.verdict.missing), (3, 0));
        let worker = &snapshot.workers[0];
        assert!(!worker.differs && worker.coverage.iter().flatten().count() == 3);
    }
    assert_eq!(
        live.gateways[0].links[2].and_then(|link| link.last_seen_ms),
        Some(80),
        "the row of the viewer has its status"
    );
    assert_eq!(
        live.gateways[1].links[2].and_then(|link| link.last_seen_ms),
        Some(100),
        "other rows have reports"
    );
    assert!(live.gateways[0].me && !all.gateways[0].me);
}

#[test]
fn an_unreachable_peer_has_no_group_before_it_changes_the_verdict() {
    let (view, mut status, none) = (mesh(), status(), BTreeMap::new());
    let mut builder = SnapshotBuilder::default();
    builder.snapshot(input(0, &view, Some(&status), &none));
    status.peers[0].last_seen_ms = Some(LAST_SEEN_MS_MAX + 1);
    let snapshot = builder.snapshot(input(1_000, &view, Some(&status), &none));
    assert_eq!(snapshot.verdict.state, Verdict::Converged);
    assert_eq!(
        (
            snapshot.gateways[2].name.as_str(),
            snapshot.gateways[2].group
        ),
        ("gw-10", None)
    );
    let kinds: Vec<&str> = snapshot
        .events
        .iter()
        .map(|event| event.kind.as_str())
        .collect();
    assert_eq!(kinds, ["link"]);
}

#[test]
fn equal_ops_with_another_digest_are_diverged_and_the_worker_is_marked() {
    let (mut view, mut status, none) = (mesh(), status(), BTreeMap::new());
    let other = "f".repeat(32);
    status.peers[1].digest = Some(other.clone());
    change(&mut view, 1, |summary| {
        summary.digest = Some(other);
        summary.counters = Counters {
            mismatches: 1,
            ..Counters::default()
        };
    });
    for row in view.gateways[1].workers.rows_mut() {
        row.digest = 6;
    }
    for viewer in [Some(&status), None] {
        let mut builder = SnapshotBuilder::default();
        builder.snapshot(input(0, &mesh(), None, &none));
        let snapshot = builder.snapshot(input(5, &view, viewer, &none));
        assert_eq!(snapshot.verdict.state, Verdict::Diverged);
        assert_eq!(
            snapshot
                .gateways
                .iter()
                .map(|row| row.group)
                .collect::<Vec<_>>(),
            [Some(0), Some(1), Some(0)]
        );
        assert!(snapshot.workers[0].differs);
        assert!(
            snapshot
                .events
                .iter()
                .any(|event| event.kind == "mismatch" && event.level == "bad")
        );
    }
}

#[test]
fn a_lagging_peer_is_the_reason_for_converging() {
    let (view, mut status, none) = (mesh(), status(), BTreeMap::new());
    status.vector = "another".to_owned();
    status.digest = Some("e".repeat(32));
    status.peers[0].their_lag_ms = Some(2_000);

    let mut builder = SnapshotBuilder::default();
    let mut behind = |t_ms, ops| {
        status.peers[0].their_lag_ops = Some(ops);
        builder
            .snapshot(input(t_ms, &view, Some(&status), &none))
            .verdict
    };
    behind(0, 900);
    let later = behind(1_000, 600);
    assert_eq!(later.state.name(), "converging");
    assert_eq!(later.reason, "gw-10 is missing 600 updates");
}

#[test]
fn reports_of_an_older_replica_id_are_ignored() {
    let (view, mut status, none) = (mesh(), status(), BTreeMap::new());
    let mut builder = SnapshotBuilder::default();
    builder.snapshot(input(0, &view, Some(&status), &none));
    status.peers[1] = PeerStatus {
        name: "gw-9".to_owned(),
        replica_id: ReplicaId(99).to_string(),
        ..PeerStatus::default()
    };
    let snapshot = builder.snapshot(input(1_000, &view, Some(&status), &none));
    let row = &snapshot.gateways[1];
    assert_eq!(
        (row.phase, &row.digest, row.age_ms, row.group),
        (None, &None, None, None)
    );
    assert!(snapshot.workers[0].coverage[1].is_none() && row.links.iter().all(Option::is_none));
    assert!(
        snapshot
            .events
            .iter()
            .any(|event| event.text.starts_with("gw-9 switched to a new replica ID"))
    );
}

#[test]
fn the_list_of_workers_is_bounded_and_starts_with_differences() {
    let (mut view, none) = (mesh(), BTreeMap::new());
    for nth in 0..WORKERS_TOO_MANY {
        let id = worker(&format!("x{nth}"));
        for (which, report) in view.gateways.iter_mut().enumerate() {
            let digest = u64::from(which == 1 && nth == WORKERS_TOO_MANY - 1);
            let seen = WorkerSummary {
                worker: id.name().into(),
                digest,
                ..WorkerSummary::default()
            };
            report.workers.push(vec![seen], 0);
        }
    }
    change(&mut view, 1, |summary| {
        summary.digest = Some("e".repeat(32));
        summary.vector = 8;
        summary
            .peers
            .iter_mut()
            .for_each(|peer| peer.lag_ms = Some(5_000));
    });
    let snapshot = SnapshotBuilder::default().snapshot(input(0, &view, None, &none));
    assert_eq!(
        (snapshot.workers.len(), snapshot.workers_hidden),
        (super::super::WORKERS_MAX, 7)
    );
    assert_eq!(
        snapshot.workers[0].view.id,
        worker(&format!("x{}", WORKERS_TOO_MANY - 1)).to_string()
    );
}

#[test]
fn a_worker_that_nobody_lists_or_uses_is_not_shown() {
    let mut view = mesh();
    let none = BTreeMap::new();
    let shown = |view: &MeshView| {
        let snapshot = SnapshotBuilder::default().snapshot(input(0, view, None, &none));
        snapshot.workers.len() as u64 + snapshot.workers_hidden
    };
    assert_eq!(shown(&view), 1);

    view.unlisted.insert(worker("w"));
    assert_eq!(shown(&view), 0);
}

#[test]
fn a_search_finds_a_worker_that_the_snapshot_does_not_list() {
    let local = |nth: usize| {
        let local = WorkerView {
            url: Some(format!("http://host-{nth}:8000")),
            state: (nth == 1_500).then_some(WorkerState::Stalled),
            ..WorkerView::default()
        };
        (worker(&format!("a{nth}")), local)
    };
    let (view, local) = (Arc::new(mesh()), (0..2_000).map(local).collect());
    let snapshot = SnapshotBuilder::default().snapshot(input(0, &view, None, &local));
    assert_eq!(snapshot.workers[0].view.id, "a1500", "problems are first");
    assert!(snapshot.workers.iter().all(|row| row.view.id != "w"));
    let index = WorkerIndex {
        view,
        local,
        results: WorkerResults::default(),
        overdue: Vec::new(),
        silent_ms: 0,
    };
    let search = |text| {
        let found = index.search(&snapshot.gateways, text, None);
        (found.workers[0].clone(), found.matches)
    };
    for (text, id, matches) in [
        ("A1999", "a1999", 1),
        ("host-1234:", "a1234", 1),
        ("stalled", "a1500", 1),
        ("a15", "a15", 111),
    ] {
        let (first, count) = search(text);
        assert_eq!((first.view.id.as_str(), count), (id, matches));
    }
    assert_eq!(search("w").0.coverage.iter().flatten().count(), 3);
}

const WORKERS_TOO_MANY: usize = super::super::WORKERS_MAX + 6;

#[test]
fn links_that_a_summary_omits_are_up_only_if_their_number_is_right() {
    for (count, expected) in [(2, Some(true)), (1, None)] {
        let (mut view, none) = (mesh(), BTreeMap::new());
        change(&mut view, 1, |summary| {
            summary.peers.clear();
            summary.omitted = Some(covey_mesh::summary::OmittedPeers {
                count,
                last_seen_ms: 700,
            });
        });
        let snapshot = SnapshotBuilder::default().snapshot(input(0, &view, Some(&status()), &none));
        assert_eq!(
            snapshot.gateways[1].links[2].map(|link| link.is_up()),
            expected
        );
    }
}
