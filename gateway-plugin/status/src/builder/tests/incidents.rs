//! Incidents, verdicts and results of a constructed mesh of five gateways, second by second.

mod alerts;
mod clients;
mod conditions;
mod figures;
mod history;
mod loss;
mod pools;
mod symptoms;
mod zones;

use std::time::Duration;

use covey_crdt::id::ModelName;
use covey_mesh::input::Load;
use covey_mesh::input::Problem;
use covey_mesh::input::RoutingStats;
use covey_mesh::status::LinkQuality;
use covey_router::workers::Check;
use covey_router::{Clock, Config, Router, WorkerSpec};

use super::*;
use crate::own::{FinishedRequest, LocalProblems, LocalResults, RequestOutcome};
use crate::results::counts::{QueueView, Row};
use crate::{IncidentKind, Serving};

const NAMES: [&str; 5] = ["gw-0", "gw-1", "gw-2", "gw-3", "gw-4"];
/// The `autoscaling_hold` setting.
const HOLD: Duration = Duration::from_mins(10);

/// A mesh as `gw-0` sees it.
#[derive(Default)]
struct Rig {
    builder: SnapshotBuilder,
    snapshots: Vec<MeshSnapshot>,
    /// How many earlier snapshots a long test has discarded.
    discarded_snapshots: u64,
    stats: [RoutingStats; 5],
    results: [LocalResults; 5],
    /// The queue that every gateway reports, or only those in `queue_zone` if that is set.
    queue: Option<QueueView>,
    queue_zone: Option<&'static str>,
    zones: [Option<&'static str>; 5],
    /// The round-trip times and lags that the first gateway of a pair measures, unless they are negligible.
    rtts_ms: BTreeMap<(usize, usize), u64>,
    lags_ms: BTreeMap<(usize, usize), u64>,
    /// The gateway whose replica differs from the others', although it has applied the same ops.
    diverged: Option<usize>,
    /// The packet loss that the first gateway of a pair measures. Other links have no measurement.
    losses_permille: BTreeMap<(usize, usize), u16>,
    /// Whether the other links also lack a round-trip time, like those outside the sample in a large mesh's reports.
    samples_links: bool,
    loads: BTreeMap<WorkerId, Load>,
    /// For each disconnected pair of gateways, the second at which their link was cut.
    cuts: BTreeMap<(usize, usize), u64>,
    /// Each gateway's total and failed requests per second.
    traffic: (u64, u64),
    left: Option<usize>,
    /// The names and sizes of the pools, if they differ from four workers for the model `m`.
    pool_sizes: Option<Vec<(&'static str, usize)>>,
    workers: BTreeMap<WorkerId, WorkerView>,
}

impl Rig {
    /// Returns a healthy mesh with four workers that has been serving for five seconds.
    fn running() -> Self {
        let mut rig = Self {
            traffic: (10, 0),
            ..Self::default()
        };
        for id in ["w0", "w1", "w2", "w3"] {
            rig.set_worker(id, WorkerState::Up);
        }
        rig.run(5);
        rig
    }

    fn second(&self) -> u64 {
        self.discarded_snapshots + self.snapshots.len() as u64
    }

    /// Frees the memory of the snapshots so far.
    fn discard_snapshots(&mut self) {
        self.discarded_snapshots = self.second();
        self.snapshots.clear();
    }

    /// Cuts every link between two sets of gateways.
    fn cut(&mut self, one_side: &[usize], other_side: &[usize]) {
        for (one, other) in one_side
            .iter()
            .flat_map(|a| other_side.iter().map(move |b| (*a, *b)))
        {
            self.cuts
                .insert((one.min(other), one.max(other)), self.second());
        }
    }

    fn silent_ms(&self, one: usize, other: usize) -> u64 {
        let since = self.cuts.get(&(one.min(other), one.max(other)));
        since.map_or(0, |second| (self.second() - second) * 1_000) + 100
    }

    /// Returns the round-trip time, loss and lag that the gateway at index `me` measures for a peer.
    fn replication(&self, me: usize, other: usize) -> PeerStatus {
        let mut peer = status().peers.remove(0);
        if self.samples_links {
            peer.rtt_us = None;
        }
        if let Some(rtt_ms) = self.rtts_ms.get(&(me, other)) {
            peer.rtt_us = Some(rtt_ms * 1_000);
        }
        if let Some(loss_permille) = self.losses_permille.get(&(me, other)) {
            peer.quality = Some(LinkQuality {
                rtt_us: 1_000,
                loss_permille: Some(*loss_permille),
            });
        }
        if let Some(lag_ms) = self.lags_ms.get(&(me, other)) {
            peer.lag_ms = Some(*lag_ms);
            peer.vector = Some("ahead".to_owned());
            peer.digest = Some("other".to_owned());
        }
        if self.diverged == Some(other) {
            peer.digest = Some("other".to_owned());
        }
        peer
    }

    /// Returns the local status of the gateway at index `me`, given the current cuts.
    fn status_of(&self, me: usize) -> Status {
        let peer = |other: usize| PeerStatus {
            name: NAMES[other].to_owned(),
            replica_id: ReplicaId(other as u128).to_string(),
            // The idle timeout of a connection.
            linked: self.silent_ms(me, other) < 3_000,
            left: self.left == Some(other),
            last_seen_ms: Some(self.silent_ms(me, other)),
            zone: self.zones[other].map(str::to_owned),
            ..self.replication(me, other)
        };
        Status {
            name: NAMES[me].to_owned(),
            replica_id: ReplicaId(me as u128).to_string(),
            zone: self.zones[me].map(str::to_owned),
            peers: (0..5).filter(|other| *other != me).map(peer).collect(),
            ..status()
        }
    }

    /// Returns a gateway's report as `gw-0` last received it.
    fn report_of(&self, nth: usize) -> GatewayReport {
        let mut report = report(NAMES[nth], nth as u128, &[]);
        let summary = Arc::make_mut(&mut report.summary);
        summary.peers = self
            .status_of(nth)
            .peers
            .into_iter()
            .map(Into::into)
            .collect();
        summary.zone = self.zones[nth].map(Into::into);
        summary.routing = Some(self.stats[nth].clone());
        report.age_ms = self.silent_ms(0, nth);
        report
    }

    /// Counts one second of traffic on every gateway, and packs it into a batch.
    fn count_requests(&mut self) {
        let (requests, failed) = self.traffic;
        let served = FinishedRequest {
            first_token: Some(Duration::from_millis(90)),
            prompt_tokens: Some(1_000),
            cached_tokens: Some(800),
            ..FinishedRequest::default()
        };
        for nth in 0..NAMES.len() {
            self.count(nth, requests - failed, &served);
            self.count(
                nth,
                failed,
                &FinishedRequest {
                    outcome: RequestOutcome::Broken("broken"),
                    ..FinishedRequest::default()
                },
            );

            let mut rows = Vec::new();
            if self.queue_zone.is_none() || self.queue_zone == self.zones[nth] {
                rows.extend(self.queue.map(|queue| Row::Queue("m".into(), queue)));
            }
            self.results[nth].pack(rows);
            self.stats[nth].batches = self.results[nth].last_batches();
        }
    }

    fn count(&mut self, gateway: usize, requests: u64, ended: &FinishedRequest<'_>) {
        (0..requests)
            .for_each(|_| self.results[gateway].count(ModelName::new("m").ok().as_ref(), ended));
    }

    /// Builds one snapshot per second, and returns the last one.
    fn run(&mut self, seconds: u64) -> &MeshSnapshot {
        let sizes = self.pool_sizes.as_deref().unwrap_or(&[("m", 4)]);
        let pools: Vec<_> = sizes
            .iter()
            .map(|&(name, workers)| ModelView {
                name: name.to_owned(),
                workers,
                eligible_workers: workers,
                usage: crate::Usage {
                    hold: Some(HOLD),
                    ..Default::default()
                },
                ..ModelView::default()
            })
            .collect();
        for _ in 0..seconds {
            self.count_requests();
            let view = MeshView {
                gateways: (0..5).map(|nth| self.report_of(nth)).collect(),
                loads: self.loads.clone(),
                ..MeshView::default()
            };
            let (status, none) = (self.status_of(0), BTreeMap::new());
            let input = SnapshotInput {
                pools: &pools,
                workers: &self.workers,
                ..input(self.second() * 1_000, &view, Some(&status), &none)
            };
            self.snapshots.push(self.builder.snapshot(input));
        }
        self.snapshots.last().expect("it has run")
    }

    fn set_worker(&mut self, id: &str, state: WorkerState) {
        let local = WorkerView {
            id: id.to_owned(),
            role: "both".to_owned(),
            state: Some(state),
            pool: (state != WorkerState::Starting).then(|| "m".to_owned()),
            ..WorkerView::default()
        };
        self.workers.insert(worker(id), local);
    }

    fn report_problem(&mut self, gateways: &[usize], kind: &str, subject: &str, names: &[&str]) {
        for nth in gateways {
            self.stats[*nth].problems.push(Problem {
                kind: kind.into(),
                subject: subject.into(),
                names: names.iter().map(|name| (*name).into()).collect(),
                count: names.len() as u32,
                detail: "no such name".to_owned(),
                for_ms: 0,
            });
        }
    }

    /// Ends all faults. Returns the verdicts that were shown from the start until the incidents have ended.
    fn heal(&mut self) -> (Vec<Serving>, Vec<Verdict>) {
        self.cuts.clear();
        self.traffic = (10, 0);
        self.stats.iter_mut().for_each(|it| it.problems.clear());
        assert_eq!(self.run(10).incidents, []);
        let mut serving: Vec<_> = self.snapshots.iter().map(|it| it.serving.verdict).collect();
        let mut mesh: Vec<_> = self.snapshots.iter().map(|it| it.verdict.state).collect();
        serving.dedup();
        mesh.dedup();
        (serving, mesh)
    }
}

fn listed(snapshot: &MeshSnapshot) -> Vec<(&str, &str)> {
    let incidents = snapshot.incidents.iter();
    incidents.map(|it| (&*it.kind, &*it.location)).collect()
}

#[test]
fn a_partition_is_one_incident_with_both_sides_and_changes_the_verdict_twice() {
    let mut rig = Rig::running();
    rig.cut(&[0, 1, 2], &[3, 4]);
    let snapshot = rig.run(6);
    let sides = "gw-3, gw-4 on one side; gw-0, gw-1, gw-2 on the other";
    assert_eq!(listed(snapshot), [("partition", sides)]);
    assert_eq!(snapshot.incidents[0].since_ms, 4_900);
    assert_eq!(snapshot.verdict.converged_ms, Some(6_000));
    assert_eq!((snapshot.verdict.seen, snapshot.verdict.missing), (3, 2));
    rig.run(60);
    // One gateway reconnects before the other.
    rig.cuts.retain(|(_, other), _| *other == 4);
    assert_eq!(rig.run(2).incidents.len(), 1);
    let converged_twice = [Verdict::Converged, Verdict::Partitioned, Verdict::Converged];
    assert_eq!(
        rig.heal(),
        (vec![Serving::Served], converged_twice.to_vec())
    );
}

#[test]
fn a_cut_pair_is_named_by_its_own_gateways_and_by_the_others() {
    for (one, other, pair) in [(0, 3, "gw-0 ↔ gw-3"), (1, 2, "gw-1 ↔ gw-2")] {
        let mut rig = Rig::running();
        rig.cut(&[one], &[other]);
        assert_eq!(listed(rig.run(8)), [("pair_cut", pair)]);
        assert_eq!(listed(rig.run(90)), [("pair_cut", pair)]);
        let (_, mesh) = rig.heal();
        assert_eq!(
            mesh,
            [Verdict::Converged, Verdict::Partitioned, Verdict::Converged]
        );
    }
}

#[test]
fn links_that_are_briefly_down_one_after_another_are_no_incident_and_hide_no_cut_pair() {
    for has_cut_pair in [false, true] {
        let mut rig = Rig::running();
        if has_cut_pair {
            rig.cut(&[1], &[4]);
        }

        for pair in [(1, 2), (2, 3), (3, 4), (1, 3), (2, 4)] {
            // A cut that dates from second 0 closes the connection at once, like a restart.
            rig.cuts.insert(pair, 0);
            rig.run(2);
            rig.cuts.remove(&pair);
        }

        let has_incident = |snapshot: &MeshSnapshot| !snapshot.incidents.is_empty();
        assert_eq!(rig.snapshots.iter().any(has_incident), has_cut_pair);
    }
}

#[test]
fn with_a_dead_gateway_and_no_workers_the_outage_is_first() {
    let mut rig = Rig::running();
    rig.cut(&[0, 1, 2, 3], &[4]);
    rig.traffic = (10, 10);
    rig.report_problem(&[0, 1, 2, 3], "no_worker", "m", &["w0", "w1"]);
    rig.report_problem(&[1], "worker_down", "m", &["w0"]);
    let snapshot = rig.run(20);
    let workers = "w0, w1, seen from all 4 gateways";
    assert_eq!(
        listed(snapshot),
        [("no_worker", workers), ("gateway_silent", "gw-4")]
    );
    assert_eq!(snapshot.results.failed_ratio, Some(1.0));
    let (serving, mesh) = rig.heal();
    // For a moment, the dead gateway's last report suggests that it still has workers.
    assert_eq!(
        serving,
        [
            Serving::Served,
            Serving::Failing,
            Serving::Outage,
            Serving::Served
        ]
    );
    assert_eq!(
        mesh,
        [Verdict::Converged, Verdict::Degraded, Verdict::Converged]
    );
}

#[test]
fn lasting_failures_are_an_incident_and_a_burst_is_not() {
    let mut rig = Rig::running();
    rig.traffic = (10, 10);
    rig.run(2);
    assert_eq!(rig.heal().0, [Serving::Served]);
    rig.run(60);
    rig.traffic = (10, 2);
    let snapshot = rig.run(9);
    assert_eq!(listed(snapshot), [("requests_failing", "model m")]);
    let what = "20 % of requests are failing; the most common error is `broken`";
    assert_eq!(snapshot.serving.reason, what);
    assert_eq!(
        rig.heal().0,
        [Serving::Served, Serving::Failing, Serving::Served]
    );
}

#[test]
fn failing_requests_name_the_ejected_worker() {
    let mut rig = Rig::running();
    rig.traffic = (10, 2);
    rig.set_worker("w0", WorkerState::Up);
    rig.set_worker("w1", WorkerState::Ejected);
    let action = &rig.run(9).incidents[0].action;
    assert!(
        action.contains("logs of w1: this worker has failed"),
        "{action}"
    );
}

#[test]
fn requests_without_a_worker_are_not_blamed_on_the_logs() {
    let mut rig = Rig::running();
    for _ in 0..10 {
        rig.count(
            1,
            50,
            &FinishedRequest {
                outcome: RequestOutcome::Broken("no_worker"),
                ..FinishedRequest::default()
            },
        );
        rig.run(1);
    }
    let action = &rig.run(1).incidents[0].action;
    assert!(action.contains("check its address"), "{action}");
}

#[test]
fn a_worker_that_has_never_answered_is_visible_but_no_incident() {
    let mut rig = Rig::running();
    rig.set_worker("typo", WorkerState::Starting);
    let snapshot = rig.run(9);
    assert_eq!(snapshot.incidents, []);
    let why = "4 of 4 workers are accepting requests; 1 has not responded yet";
    assert_eq!(snapshot.serving.reason, why);
}

#[test]
fn a_refusal_names_the_gateways_of_both_sides() {
    let mut rig = Rig::running();
    rig.report_problem(&[0, 1, 2, 3, 4], "refused", "secret", &["a:1", "b:1"]);
    let sides =
        "the gateways at a:1, b:1 on one side; gw-0, gw-1, gw-2, gw-3 and 1 more on the other";
    assert_eq!(listed(rig.run(6)), [("refused", sides)]);
}

#[test]
fn a_refusal_for_the_wire_version_shows_both_versions() {
    let mut rig = Rig::running();
    let versions = "wire version 8 at a:1, wire version 6 on the other side";
    rig.report_problem(&[0], "refused", "version", &["a:1"]);
    rig.stats[0].problems[0].detail = versions.to_owned();

    let summary = &rig.run(6).incidents[0].summary;
    assert!(summary.contains("no wire version in common"), "{summary}");
    assert!(summary.contains(versions), "{summary}");
}

#[test]
fn the_loss_of_the_only_peer_can_be_a_crash() {
    use crate::findings::links::Links;
    let mut rig = Rig::running();
    rig.cut(&[0], &[1]);
    let mut rows = rig.run(8).gateways.clone();
    rows.truncate(2);
    let links = Links::new(&rows, &[true, false]);
    let texts: Vec<_> = links.findings().map(|it| it.text.summary).collect();
    assert_eq!(
        texts,
        ["gw-1 cannot be reached: it has stopped, or the mesh is partitioned"]
    );
}

#[test]
fn a_differing_setting_names_the_minority_and_both_values() {
    let mut rig = Rig::running();
    for (nth, stats) in rig.stats.iter_mut().enumerate() {
        let value = if nth == 2 { "512" } else { "256" };
        stats.settings = vec![("block_bytes".into(), value.into())];
    }
    let snapshot = rig.run(6);
    assert_eq!(listed(snapshot), [("settings_differ", "gw-2")]);
    let values = "gw-2 has 512; gw-0, gw-1, gw-3, gw-4 have 256";
    assert!(snapshot.incidents[0].summary.ends_with(values));
    assert_eq!(snapshot.verdict.state, Verdict::Degraded);
}

#[test]
fn an_empty_pool_names_the_failed_discovery_and_a_refusal_explains_a_lonely_gateway() {
    let mut rig = Rig::running();
    rig.report_problem(&[0, 1], "discovery_failed", "vllm.prod", &[]);
    assert_eq!(listed(rig.run(6)), [("discovery_failed", "gw-0, gw-1")]);
    rig.report_problem(&[0, 1], "no_worker", "", &[]);
    rig.report_problem(&[0], "no_seed", "", &[]);
    rig.report_problem(&[0], "refused", "secret", &["10.0.0.7:7946"]);
    rig.report_problem(&[3], "of_a_newer_version", "", &[]);
    let snapshot = rig.run(10);
    let refused = (
        "refused",
        "the gateway at 10.0.0.7:7946 on one side; gw-0 on the other",
    );
    assert_eq!(listed(snapshot), [("no_worker", "gw-0, gw-1"), refused]);
    assert!(
        snapshot.incidents[0]
            .summary
            .contains("vllm.prod failed: no such name")
    );
    assert_eq!(
        snapshot.serving.verdict,
        Serving::Failing,
        "three gateways still serve requests"
    );
}

#[test]
fn a_seed_that_does_not_answer_is_an_incident_unless_its_gateway_is_already_missed() {
    let mut rig = Rig::running();
    rig.cut(&[0, 1, 2, 3], &[4]);
    rig.left = Some(4);
    rig.report_problem(&[0, 1], "seed_unreachable", "", &["10.0.0.5:7080"]);
    let snapshot = rig.run(10);
    let location = "10.0.0.5:7080, seen from gw-0, gw-1";
    assert_eq!(listed(snapshot), [("seed_unreachable", location)]);
    assert_eq!(snapshot.verdict.state, Verdict::Degraded);

    rig.left = None;
    assert_eq!(listed(rig.run(10)), [("gateway_silent", "gw-4")]);
}

#[test]
fn a_rolling_restart_and_a_short_silence_cause_no_incident() {
    let mut rig = Rig::running();
    for nth in 1..5 {
        rig.left = Some(nth);
        rig.cut(&[0, 1, 2, 3, 4], &[nth]);
        rig.cuts.remove(&(nth, nth));
        rig.run(10);
        (rig.left, rig.stats[nth]) = (None, RoutingStats::default());
        rig.cuts.clear();
        rig.run(2);
    }
    rig.cut(&[0, 1, 2, 3], &[4]);
    rig.run(3);
    assert_eq!(
        rig.heal(),
        (vec![Serving::Served], vec![Verdict::Converged])
    );
    assert!(rig.snapshots.iter().all(|it| it.incidents.is_empty()));
    assert!(
        rig.snapshots
            .iter()
            .all(|it| it.results.requests_per_s <= 50.0)
    );
}

#[test]
fn results_are_those_of_all_gateways() {
    let mut rig = Rig::running();
    let snapshot = rig.run(70);
    let results = &snapshot.results;
    assert_eq!(results, &snapshot.models[0].results);
    assert_eq!(
        (results.requests_per_s, results.failed_ratio),
        (50.0, Some(0.0))
    );
    assert_eq!(
        (results.cache_hit_ratio, results.shadow_covey_hit_ratio),
        (Some(0.8), None)
    );
    assert_eq!(results.computed_tokens_per_s, 10_000.0);
}

#[test]
fn each_reported_kind_has_all_its_sentences() {
    use strum::VariantArray as _;
    let mut found = 0;
    for kind in IncidentKind::VARIANTS {
        let mut rig = Rig::running();
        rig.report_problem(&[1], kind.name(), "m", &["w0"]);
        for incident in &rig.run(kind.delay_ms() / 1_000 + 2).incidents {
            let texts = [
                &incident.summary,
                &incident.location,
                &incident.effect,
                &incident.action,
            ];
            assert!(texts.iter().all(|text| !text.is_empty()), "{incident:?}");
            found += 1;
        }
    }
    let reported = IncidentKind::VARIANTS
        .iter()
        .filter_map(|kind| kind.describe(""));
    assert_eq!(found, reported.count());
    assert!(found >= 14);
}

#[test]
fn without_a_running_gateway_nothing_is_known() {
    let (view, none) = (MeshView::default(), BTreeMap::new());
    let snapshot = SnapshotBuilder::default().snapshot(input(0, &view, None, &none));
    assert_eq!(
        (snapshot.serving.verdict, snapshot.verdict.state),
        (Serving::Unknown, Verdict::Unknown)
    );
}

#[test]
fn one_gateway_without_workers_is_no_outage_of_an_idle_mesh() {
    let mut rig = Rig::running();
    rig.traffic = (0, 0);
    rig.run(5);
    rig.report_problem(&[1], "no_worker", "m", &["w0"]);
    let snapshot = rig.run(10);
    assert_eq!(snapshot.serving.verdict, Serving::Failing);
    assert!(snapshot.incidents[0].effect.ends_with("fails at gw-1."));
    rig.report_problem(&[0, 2, 3, 4], "no_worker", "m", &["w0"]);
    assert_eq!(rig.run(1).serving.verdict, Serving::Outage);
}

#[test]
fn successes_that_are_reported_late_do_not_delay_an_outage() {
    let mut rig = Rig::running();
    rig.report_problem(&[0, 1, 2, 3, 4], "no_worker", "m", &["w0"]);
    assert_eq!(rig.run(2).serving.verdict, Serving::Outage);
}

/// Runs one second in which `gw-1` has these requests and failed requests. Returns whether there is an incident.
fn has_incident_after(rig: &mut Rig, requests: u64, failed: u64) -> bool {
    rig.traffic = (0, 0);
    rig.count(1, requests - failed, &FinishedRequest::default());
    rig.count(
        1,
        failed,
        &FinishedRequest {
            outcome: RequestOutcome::Broken("broken"),
            ..FinishedRequest::default()
        },
    );
    !rig.run(1).incidents.is_empty()
}

#[test]
fn failures_under_light_traffic_or_near_the_threshold_do_not_flap() {
    let light: fn(u64) -> u64 = |second| u64::from(matches!(second % 15, 0 | 3 | 6));
    let near_threshold: fn(u64) -> u64 = |second| if second % 40 < 20 { 6 } else { 4 };
    for (requests, failed) in [(1, light), (100, near_threshold)] {
        let mut rig = Rig::running();
        let of = |second| has_incident_after(&mut rig, requests, failed(second));
        let mut shown: Vec<bool> = (0..150).map(of).collect();
        shown.dedup();
        assert_eq!(shown, [false, true]);
        rig.heal();
    }
}

#[test]
fn a_peer_that_keeps_inventing_models_causes_a_bounded_number_of_rows() {
    let mut rig = Rig::running();
    for second in 0..20 {
        for nth in 1..32 {
            rig.results[1].count(
                ModelName::new(&format!("{second}-{nth}")).ok().as_ref(),
                &FinishedRequest::default(),
            );
        }
        rig.run(1);
    }
    assert_eq!(rig.run(1).models.len(), 257);
}

#[test]
fn a_worker_with_several_models_is_counted_once() {
    let spec = |url| {
        let mut spec = WorkerSpec::parse(url).expect("a URL");
        spec.models = ["a", "b"]
            .map(|name| ModelName::new(name).expect("a name"))
            .into();
        spec
    };
    let config = Config::new(vec![spec("http://w0:1"), spec("http://w1:1")]);
    let router = Router::new(
        config,
        1,
        Clock::new(|| covey_router::Instant::from_micros(1)),
    )
    .expect("valid settings");
    let workers: Vec<_> = router.fleet_snapshot().workers().cloned().collect();
    for worker in &workers {
        router.probes().record_check(worker, Check::Passed);
    }
    let (mut builder, mut view) = (SnapshotBuilder::default(), mesh());
    let mut snapshot = |t_ms| {
        let problems = LocalProblems::default().report(&router, true, Vec::new());
        change(&mut view, 0, |summary| {
            summary.routing.get_or_insert_default().problems = problems
        });
        builder.snapshot(SnapshotInput {
            pools: &ModelView::list(&router),
            ..input(t_ms, &view, None, &WorkerView::by_id(&router, &[]))
        })
    };
    assert_eq!(
        snapshot(0).serving.reason,
        "2 of 2 workers are accepting requests"
    );
    router.probes().record_unreachable(&workers[1]);
    assert_eq!(
        snapshot(1_000).serving.reason,
        "1 of 2 workers are accepting requests"
    );
    let incidents = snapshot(9_000).incidents;
    let texts: Vec<_> = incidents.iter().map(|it| &it.summary).collect();
    assert_eq!(texts, ["1 worker of model a is down"]);
}

#[test]
fn a_gateway_beyond_the_limit_blames_no_peer() {
    let mut rig = Rig::running();
    rig.cut(&[0], &[1, 2, 3, 4]);
    rig.report_problem(&[0], "mesh_full", "", &[]);
    assert_eq!(listed(rig.run(40)), [("mesh_full", "gw-0")]);
}
