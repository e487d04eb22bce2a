//! A mesh whose gateways are in the zones `eu` (`gw-0` and `gw-1`), `us` (`gw-2` and `gw-3`) and `asia` (`gw-4`).

use covey_crdt::id::ZoneName;
use covey_mesh::input::Load;
use covey_mesh::limits::BATCH_BYTES_MAX;

use super::clients::state;
use super::*;
use crate::results::counts::{Counts, Subject};
use crate::results::worker_lists::{ListEntry, ListPage};
use crate::{Condition, WORKERS_SETTING};

const ZONES: [&str; 5] = ["eu", "eu", "us", "us", "asia"];
const EU: usize = 0;
const US: usize = 2;
const ASIA: usize = 4;

/// Requests per second from a gateway to a worker, whose ID starts with its zone.
type Flow = (usize, &'static str, u64);

/// Returns an idle mesh with 250 ms between zones. Its viewer lists only the workers `eu-0` and `eu-1`.
fn zoned() -> Rig {
    let mut rig = Rig {
        zones: ZONES.map(Some),
        pool_sizes: Some(vec![("m", 2)]),
        ..Rig::default()
    };
    for id in ["eu-0", "eu-1"] {
        rig.set_worker(id, WorkerState::Up);
    }
    for gateway in [US, US + 1, ASIA] {
        rig.rtts_ms.insert((0, gateway), 250);
    }
    rig.run(2);
    rig
}

fn zone_of(id: &str) -> &str {
    id.split('-').next().expect("a prefix")
}

fn entry(id: &str, zone: &str) -> ListEntry {
    ListEntry {
        id: id.into(),
        zone: Some(zone.into()),
        pool: Some("m".into()),
        role: "both".into(),
        is_eligible: true,
        ..ListEntry::default()
    }
}

fn send_list(rig: &mut Rig, gateway: usize, entries: Vec<ListEntry>) {
    rig.results[gateway].list_page = Some(ListPage {
        is_first: true,
        is_last: true,
        eligible_workers: entries.iter().filter(|entry| entry.is_eligible).count() as u32,
        entries,
    });
}

/// Returns the counts of streams that have a long context, and take 20 ms for each of their 100 tokens.
fn streams(requests: u64, is_remote: bool, first_token_ms: u64) -> Counts {
    Counts {
        requests,
        good: requests,
        remote: if is_remote { requests } else { 0 },
        prompt_tokens: requests * 15_000,
        output_tokens: requests * 100,
        prefill_us: requests * first_token_ms * 1_000,
        decode_us: requests * 2_000_000,
        ..Counts::default()
    }
}

/// Serves the flows for 70 s, while each zone lists only its own `workers`. `first_token_ms` takes a worker's ID.
fn serve_with(
    rig: &mut Rig,
    workers: &[&str],
    flows: &[Flow],
    first_token_ms: fn(&str) -> u64,
) -> MeshSnapshot {
    rig.loads.clear();
    for &(_, id, requests) in flows {
        let load: &mut Load = rig.loads.entry(worker(id)).or_default();
        load.requests += 2 * requests as u32;
    }

    for _ in 0..70 {
        for gateway in [EU, US, ASIA] {
            let own = workers.iter().filter(|id| zone_of(id) == ZONES[gateway]);
            send_list(rig, gateway, own.map(|id| entry(id, zone_of(id))).collect());
        }
        for &(gateway, id, requests) in flows {
            let counts = streams(requests, zone_of(id) != ZONES[gateway], first_token_ms(id));
            rig.results[gateway].add(Subject::Pool("m".into()), &counts);
            rig.results[gateway].add(Subject::Worker(id.into()), &counts);
        }
        rig.run(1);
    }
    rig.run(0).clone()
}

fn serve(workers: &[&str], flows: &[Flow]) -> MeshSnapshot {
    serve_with(&mut zoned(), workers, flows, |_| 50)
}

/// Returns the workers that `asia`, `eu` and `us` need.
fn needed(snapshot: &MeshSnapshot) -> [f64; 3] {
    let zones = &snapshot.models[0].zones;
    let names: Vec<_> = zones.iter().map(|demand| demand.zone.as_str()).collect();
    assert_eq!(names, ["asia", "eu", "us"]);
    [0, 1, 2].map(|index| {
        zones[index]
            .headroom
            .as_ref()
            .expect("an estimate")
            .needed_workers
    })
}

fn total_needed(snapshot: &MeshSnapshot) -> f64 {
    let headroom = snapshot.models[0].headroom.as_ref();
    headroom.expect("an estimate").needed_workers
}

fn assert_close(actual: f64, expected: f64) {
    assert!(expected > 0.5, "{expected} is too small to compare");
    assert!(
        (actual / expected - 1.0).abs() < 0.02,
        "{actual} is not {expected}"
    );
}

#[test]
fn without_zones_neither_snapshots_nor_batches_mention_them() {
    let mut rig = Rig::running();
    let json = serde_json::to_string(rig.run(1)).expect("plain data");
    assert!(!json.contains("zone") && !json.contains("spillover"));

    let length = |counts: &Counts| rmp_serde::to_vec(counts).expect("plain data").len();
    assert_eq!(
        length(&streams(1, true, 50)),
        length(&streams(1, false, 50)) + 1
    );
    assert_eq!(LocalResults::default().batches(&router(None, 3)), []);
}

#[test]
fn the_distance_excuses_some_lag_but_only_between_zones() {
    let after_lag = |peer: usize, lag_ms: u64| {
        let mut rig = zoned();
        rig.rtts_ms.insert((0, 1), 250);
        rig.rtts_ms.insert((0, ASIA), 5_000);
        rig.lags_ms.insert((0, peer), lag_ms);

        let snapshot = rig.run(40);
        let condition = snapshot.gateways[0].health.condition;
        (snapshot.verdict.state, condition, snapshot.incidents.len())
    };

    let healthy = (Verdict::Converged, Condition::InSync, 0);
    let lagging = (Verdict::Converging, Condition::Lagging, 1);
    assert_eq!(after_lag(US, 1_400), healthy);
    assert_eq!(after_lag(US, 1_500), lagging);
    assert_eq!(after_lag(1, 1_400), lagging, "a slow link inside the zone");
    assert_eq!(after_lag(ASIA, 2_000), lagging, "a congested link");
}

#[test]
fn a_zone_that_is_cut_off_is_named_on_both_sides() {
    for (one_side, other_side, expected) in [
        (
            &[2, 3][..],
            &[0, 1, 4][..],
            "Zone us is cut off from zones asia, eu. ",
        ),
        (
            &[0, 1],
            &[2, 3, 4],
            "Zone eu is cut off from zones asia, us. ",
        ),
        (
            &[4],
            &[0, 1, 2, 3],
            "Zone asia is cut off from zones eu, us. ",
        ),
        (&[3, 4], &[0, 1, 2], "The mesh is partitioned"),
    ] {
        let mut rig = zoned();
        rig.cut(one_side, other_side);
        let snapshot = rig.run(30);
        let reason = &snapshot.verdict.reason;
        assert!(reason.starts_with(expected), "{reason}");

        let action = &snapshot.incidents[0].action;
        let explains_removal = action.contains("If the zone is gone for good");
        assert_eq!(explains_removal, expected.starts_with("Zone"), "{action}");
    }
}

/// Makes gateways report that workers are down. All of them are in the zone with which the first ID starts.
fn report_down(rig: &mut Rig, gateways: &[usize], ids: &[&str]) {
    let names: Vec<String> = ids.iter().map(ToString::to_string).collect();
    let down = crate::own::problem(IncidentKind::WorkerDown, "m", &names, zone_of(ids[0]));
    for &gateway in gateways {
        rig.stats[gateway].problems.push(down.clone());
    }
}

/// Makes the viewer list a worker that passes its health checks.
fn list_reachable(rig: &mut Rig, id: &str) {
    rig.set_worker(id, WorkerState::Up);
    let view = rig.workers.get_mut(&worker(id)).expect("it is listed");
    view.zone = Some(zone_of(id).to_owned());
    view.up = Some(true);
}

fn kinds(snapshot: &MeshSnapshot) -> Vec<&str> {
    listed(snapshot).into_iter().map(|(kind, _)| kind).collect()
}

#[test]
fn a_cut_explains_the_workers_behind_it_but_no_others() {
    let mut rig = zoned();
    rig.cut(&[US, US + 1], &[EU, EU + 1, ASIA]);
    // A report names only the first few workers.
    let behind_cut = ["us-0", "us-1", "us-2", "us-3", "us-4", "us-5"];
    report_down(&mut rig, &[EU, EU + 1, ASIA], &behind_cut);
    assert_eq!(kinds(rig.run(30)), ["partition"]);

    report_down(&mut rig, &[EU, EU + 1], &["eu-1"]);
    let snapshot = rig.run(10);
    assert_eq!(kinds(snapshot), ["partition", "worker_down"]);
    assert_eq!(
        snapshot.incidents[1].summary,
        "1 worker of model m in zone eu is down"
    );
}

#[test]
fn a_cut_between_two_of_three_zones_explains_workers_until_their_own_zone_misses_them() {
    let mut rig = zoned();
    rig.cut(&[US, US + 1], &[ASIA]);
    list_reachable(&mut rig, "us-0");
    report_down(&mut rig, &[ASIA], &["us-0"]);
    assert_eq!(kinds(rig.run(30)), ["pair_cut"]);

    report_down(&mut rig, &[US], &["us-0"]);
    assert_eq!(kinds(rig.run(10)), ["pair_cut", "worker_down"]);
}

#[test]
fn silent_gateways_do_not_hide_a_dead_worker_in_a_zone_that_can_be_reached() {
    let mut rig = zoned();
    rig.cut(&[US, US + 1], &[EU, EU + 1, ASIA]);
    list_reachable(&mut rig, "us-0");
    report_down(&mut rig, &[EU, EU + 1], &["us-1"]);
    assert_eq!(kinds(rig.run(30)), ["partition", "worker_down"]);
}

#[test]
fn a_zone_whose_workers_have_died_is_named() {
    let mut rig = zoned();
    report_down(&mut rig, &[EU, US], &["us-0", "us-1"]);
    let summary = &rig.run(10).incidents[0].summary;
    assert_eq!(summary, "2 workers of model m in zone us are down");

    // Gateways that list no other zone are left without workers.
    rig.report_problem(&[US, US + 1], "no_worker", "m", &["us-0", "us-1"]);
    let effect = &rig.run(10).incidents[0].effect;
    assert!(effect.ends_with("at gw-2, gw-3 in zone us."), "{effect}");
}

#[test]
fn the_last_worker_of_a_zone_is_never_the_cheapest_to_remove() {
    let mut rig = zoned();
    let flows = [(EU, "eu-0", 2), (EU, "eu-1", 2), (US, "us-0", 2)];
    let first_token_ms = |id: &str| if id == "us-0" { 1_500 } else { 50 };
    let snapshot = serve_with(&mut rig, &["eu-0", "eu-1", "us-0"], &flows, first_token_ms);
    assert_eq!(kinds(&snapshot), ["worker_slow"]);

    let headroom = snapshot.models[0].headroom.as_ref().expect("an estimate");
    assert_eq!(headroom.cheapest_worker.as_deref(), Some("eu-0"));
}

#[test]
fn worker_lists_may_differ_between_zones_but_not_within_one() {
    let with = |setting: &str, values: [&str; 5]| {
        let mut rig = zoned();
        for (stats, value) in rig.stats.iter_mut().zip(values) {
            stats.settings = vec![(setting.into(), value.into())];
        }
        let incidents = &rig.run(10).incidents;
        incidents
            .iter()
            .map(|incident| incident.summary.clone())
            .collect::<Vec<_>>()
    };

    assert_eq!(with(WORKERS_SETTING, ["a", "a", "b", "b", "c"]), [""; 0]);
    assert_eq!(
        with(WORKERS_SETTING, ["a", "a", "b", "c", "c"]),
        ["The setting `workers` differs between gateways in zone us: gw-3 has c; gw-2 has b"]
    );
    assert_eq!(with("block_bytes", ["a", "a", "b", "b", "b"]).len(), 1);
}

#[test]
fn an_id_in_two_zones_is_one_incident_until_it_is_renamed() {
    let mut rig = zoned();
    let run_with = |rig: &mut Rig, asia_id: &str| {
        for _ in 0..10 {
            send_list(rig, US, vec![entry("w0", "us"), entry("w1", "us")]);
            send_list(rig, ASIA, vec![entry(asia_id, "asia"), entry("w1", "us")]);
            rig.run(1);
        }
    };

    rig.report_problem(&[US], "worker_disputed", "", &["w0"]);
    run_with(&mut rig, "w0");
    assert_eq!(
        listed(rig.run(0)),
        [("worker_disputed", "w0 (in asia, us)")]
    );

    rig.stats[US].problems.clear();
    run_with(&mut rig, "w2");
    assert_eq!(listed(rig.run(0)), []);
}

#[test]
fn a_viewer_that_lists_one_zone_still_reports_the_whole_fleet() {
    let at_home = [(EU, "eu-0", 10), (EU, "eu-1", 10)];
    let alone = serve(&["eu-0", "eu-1"], &at_home);

    let elsewhere = [(US, "us-0", 10), (US, "us-1", 10)];
    let both = serve(
        &["eu-0", "eu-1", "us-0", "us-1"],
        &[at_home, elsewhere].concat(),
    );
    assert_eq!(state(&both), (Serving::Served, vec![]));
    assert_eq!(both.models[0].eligible_workers, 4);
    assert_close(total_needed(&both), 2.0 * total_needed(&alone));

    let [asia, eu, us] = needed(&both);
    assert_eq!(asia, 0.0);
    assert_close(eu, total_needed(&alone));
    assert_close(us, total_needed(&alone));
}

#[test]
fn spillover_counts_for_the_zone_that_sends_it() {
    let workers = ["eu-0", "eu-1", "us-0"];
    let snapshot = serve(
        &workers,
        &[
            (EU, "eu-0", 12),
            (EU, "eu-1", 12),
            (EU, "us-0", 6),
            (US, "us-0", 3),
            (ASIA, "us-0", 3),
        ],
    );

    let ratios: Vec<_> = snapshot
        .zones
        .iter()
        .map(|zone| zone.spillover_ratio)
        .collect();
    assert_eq!(ratios, [Some(1.0), Some(0.2), Some(0.0)]);
    assert_eq!(snapshot.spillover_ratio, Some(0.25));

    // All workers have the same load, so each zone needs its share of the total, even the one without workers.
    let [asia, eu, us] = needed(&snapshot);
    assert_close(asia + eu + us, total_needed(&snapshot));
    assert_close(eu, 10.0 * asia);
    assert_close(eu, 10.0 * us);
}

#[test]
fn a_queue_in_one_zone_does_not_raise_the_signal_of_another() {
    let workers = ["eu-0", "eu-1", "us-0"];
    let flows = [(EU, "eu-0", 10), (EU, "eu-1", 10), (US, "us-0", 10)];
    let [_, calm_eu, calm_us] = needed(&serve(&workers, &flows));

    let mut rig = zoned();
    rig.queue = Some(QueueView {
        queued_at_gateways: 200,
        ..QueueView::default()
    });
    rig.queue_zone = Some("eu");
    let [_, eu, us] = needed(&serve_with(&mut rig, &workers, &flows, |_| 50));
    assert!(eu > 1.5 * calm_eu && eu > 2.0, "{eu} after {calm_eu}");
    assert_eq!(us, calm_us);
}

#[test]
fn a_remote_worker_is_slow_only_beyond_what_the_distance_explains() {
    let incidents = |sender: usize, first_token_ms: fn(&str) -> u64| {
        let flows = [(EU, "eu-0", 2), (EU, "eu-1", 2), (sender, "us-0", 2)];
        let snapshot = serve_with(
            &mut zoned(),
            &["eu-0", "eu-1", "us-0"],
            &flows,
            first_token_ms,
        );
        state(&snapshot).1.join(" ")
    };
    let distant = |id: &str| if id == "us-0" { 550 } else { 50 };
    let slow = |id: &str| if id == "us-0" { 1_500 } else { 50 };

    assert_eq!(incidents(EU, distant), "");
    assert_eq!(incidents(US, distant), "worker_slow");
    assert_eq!(incidents(EU, slow), "worker_slow");
}

#[test]
fn a_zone_is_described_by_the_gateway_that_reaches_most_workers() {
    let mut rig = zoned();
    let unreachable = ListEntry {
        is_eligible: false,
        ..entry("us-0", "us")
    };
    for _ in 0..3 {
        send_list(&mut rig, US, vec![unreachable.clone()]);
        send_list(&mut rig, US + 1, vec![entry("us-0", "us")]);
        send_list(&mut rig, ASIA, vec![unreachable.clone()]);
        rig.run(1);
    }
    assert_eq!(rig.run(0).zones[2].eligible_workers, 1);
    assert_eq!(rig.run(20).zones[2].workers, 0, "old lists are forgotten");
}

/// Returns a router in `zone`, with workers in the same zone. Its clock advances by a second whenever it is read.
fn router(zone: Option<&str>, workers: usize) -> Arc<Router> {
    let zone = zone.map(|name| ZoneName::new(name).expect("a name"));
    let spec = |nth| {
        let mut spec = WorkerSpec::parse(&format!("http://worker-{nth}:1")).expect("an address");
        spec.zone.clone_from(&zone);
        spec
    };
    let mut config = Config::new((0..workers).map(spec).collect());
    config.mesh.zone = zone;

    let seconds = std::sync::atomic::AtomicU64::new(0);
    let clock = Clock::new(move || {
        let second = seconds.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        covey_router::Instant::from_micros(second * 1_000_000)
    });
    Router::new(config, 1, clock).expect("valid settings")
}

#[test]
fn a_long_list_arrives_in_pages_beside_many_tenants() {
    let router = router(Some("us"), 300);
    let mut rig = zoned();
    for _ in 0..15 {
        for tenant in 0..500 {
            let subject = Subject::Tenant("m".into(), format!("tenant-{tenant}").into());
            rig.results[US].add(subject, &streams(1, false, 50));
        }
        let batches = rig.results[US].batches(&router);
        assert!(
            batches
                .iter()
                .all(|batch| batch.bytes.len() <= BATCH_BYTES_MAX)
        );
        rig.run(1);
    }

    let mut sizes: Vec<_> = rig
        .snapshots
        .iter()
        .map(|snapshot| snapshot.zones[2].workers)
        .collect();
    sizes.dedup();
    assert_eq!(sizes, [0, 300]);
}
