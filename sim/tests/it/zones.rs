//! Workers and clients in zones: the model of the distance, small versions of `scenarios/zones`, and zoned seeds.

use std::path::Path;

use covey_simulator::compare::{Results, compare};
use covey_simulator::scenario::file::{Overrides, START_MS, Scenario, Setting};
use covey_simulator::search::swarm::swarm;
use covey_simulator::world::{Checks, Process, RunOptions, Served, World};

/// Two zones that are 100 ms apart. All workers are in `far`, and all clients in `near`.
const FAR_WORKERS: &str = "gateways = 2
    workers = 2
    seeds = 1
    warmup = '5s'
    duration = '20s'
    zone = [{ name = 'near' }, { name = 'far' }]
    network.link = [{ delay = '50ms' }]
    group = [{ name = 'gpus', zone = 'far' }]
    workload = { zone = 'near', sessions = '1/s', turns = 1, shared_tokens = 0, prompt_tokens = 100 }";

fn parse(text: &str, settings: &[&str]) -> Scenario {
    let settings: Vec<_> = settings
        .iter()
        .flat_map(|setting| Setting::parse_all(setting).unwrap())
        .collect();
    let overrides = Overrides {
        settings: &settings,
        ..Overrides::default()
    };
    Scenario::parse(text, Path::new("test"), overrides).unwrap()
}

/// Reads a file in `scenarios/zones`, with six workers. `load` has the key and the value for each zone's workload.
fn small(name: &str, load: (&str, [&str; 3]), more_settings: &[&str]) -> Scenario {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios/zones");
    let text = std::fs::read_to_string(folder.join(name)).unwrap();

    let (key, values) = load;
    let loads: Vec<_> = (0..)
        .zip(values)
        .map(|(index, value)| format!("workload.{index}.{key}={value}"))
        .collect();
    let mut settings = vec!["workers=6"];
    settings.extend(loads.iter().map(String::as_str));
    settings.extend(more_settings);
    parse(&text, &settings)
}

/// Returns the first method's results, which must meet the scenario's expectations.
fn results(scenario: &Scenario) -> Results {
    let mut comparison = compare(scenario, &|_, _| {}).unwrap();
    assert!(comparison.has_passed(), "{:?}", comparison.expectations);
    comparison.methods.remove(0).mean
}

fn requests(scenario: &Scenario) -> Vec<Served> {
    let options = RunOptions {
        checks: Checks::Off,
        ..RunOptions::default()
    };
    let mut world = World::new(scenario.plan.clone(), options);
    world.run_to_end();

    assert_eq!(world.outcome().violations, []);
    world.served().to_vec()
}

/// Converts seconds on a scenario file's timeline to virtual microseconds.
const fn at_us(seconds: u64) -> u64 {
    START_MS * 1_000 + seconds * 1_000_000
}

#[test]
fn a_request_to_another_zone_pays_exactly_one_round_trip() {
    for method in ["compare=covey", "compare=stick-table"] {
        let local = results(&parse(FAR_WORKERS, &[method, "workload.zone=far"])).whole;
        let remote = results(&parse(FAR_WORKERS, &[method])).whole;

        let extra_ttft_s = remote.ttft_median_s.unwrap() - local.ttft_median_s.unwrap();
        assert!(
            (extra_ttft_s - 0.1).abs() < 0.003,
            "{method}: {extra_ttft_s}"
        );
        let extra_tpot_s = remote.tpot_median_s.unwrap() - local.tpot_median_s.unwrap();
        assert!(extra_tpot_s.abs() < 0.000_1, "{method}: {extra_tpot_s}");
        assert_eq!(local.spillover_ratio, Some(0.0));
        assert_eq!(remote.spillover_ratio, Some(1.0));
    }
}

#[test]
fn clients_use_another_zones_gateway_only_while_theirs_is_down_and_pay_for_it() {
    let fault = "fault={ kill = 'near', at = '10s', for = '5s' }";
    let requests = requests(&parse(FAR_WORKERS, &[fault]));

    assert!(requests.iter().any(|request| request.gateway == 1));
    for request in requests.iter().filter(|request| !request.has_failed()) {
        let is_during_fault = (at_us(10)..at_us(15)).contains(&request.arrived_us);
        assert_eq!(request.gateway, usize::from(is_during_fault));
        assert!(request.first_token_us > Some(100_000), "{request:?}");
    }
}

#[test]
fn no_reply_crosses_a_cut_in_either_direction() {
    for cut in ["partition = 'far'", "cut = 'far'", "cut = 'near'"] {
        let fault = format!("fault={{ {cut}, at = '10s', for = '5s' }}");
        let requests = requests(&parse(FAR_WORKERS, &[&fault, "workload.sessions=10/s"]));

        let ends_us: Vec<_> = requests
            .iter()
            .filter_map(|request| Some(request.arrived_us + request.completed_us?))
            .collect();
        let is_during_cut = |end_us| (at_us(10) + 1..at_us(15)).contains(end_us);
        assert!(!ends_us.iter().any(is_during_cut), "{cut}");
        assert!(ends_us.iter().any(|end_us| *end_us > at_us(15)), "{cut}");
    }
}

#[test]
fn killing_a_zone_stops_its_gateways_and_its_workers() {
    let scenario = parse(FAR_WORKERS, &["fault={ kill = 'far', for = '1s' }"]);
    assert_eq!(
        scenario.faults[0].stops,
        [Process::Gateway(1), Process::Worker(0), Process::Worker(1)]
    );
}

#[test]
fn at_moderate_load_requests_stay_at_home_unless_the_gateways_ignore_zones() {
    let load = ("sessions", ["6.5/s"; 3]);
    results(&small("steady.toml", load, &["duration=60s"]));

    let settings = ["duration=30s", "ignore_zones=true", "expect={}"];
    let ignored = results(&small("steady.toml", load, &settings)).whole;
    assert!(ignored.spillover_ratio > Some(0.5), "{ignored:?}");
}

#[test]
fn when_every_zone_is_full_requests_wait_at_home() {
    let scenario = small("overload.toml", ("clients", ["100"; 3]), &["duration=60s"]);
    let whole = results(&scenario).whole;
    assert!(whole.waiting > Some(100.0), "{whole:?}");
}

#[test]
fn an_unlisted_zone_gets_no_request_even_when_the_listed_workers_fail() {
    for method in ["compare=covey", "compare=stick-table"] {
        let scenario = small("unlisted.toml", ("sessions", ["2/s"; 3]), &[method]);
        let results = results(&scenario);
        assert!(results.workloads[1].whole.requests > 0.0);
        assert!(results.whole.errors > 0.0, "{method}");
    }
}

#[test]
fn only_requests_that_cross_a_cut_before_it_is_detected_fail() {
    const DETECTED_S: u64 = 50;

    let scenario = small("cut-off.toml", ("sessions", ["13/s", "3/s", "3/s"]), &[]);
    let requests = requests(&scenario);

    let was_across_cut = |request: &Served| {
        let is_in_us = request.workload == 0;
        request
            .worker
            .is_some_and(|worker| (worker < 2) != is_in_us)
    };
    let failed: Vec<_> = requests
        .iter()
        .filter(|request| request.has_failed())
        .collect();
    assert!(!failed.is_empty(), "some streams should cross the cut");
    for request in failed {
        assert!(was_across_cut(request), "{request:?}");
        assert!(request.arrived_us < at_us(DETECTED_S), "{request:?}");
    }

    for workload in 0..3 {
        let is_served_during_cut = |request: &&Served| {
            let end_us = request.completed_us.map(|us| request.arrived_us + us);
            request.workload == workload
                && request.arrived_us > at_us(DETECTED_S)
                && end_us.is_some_and(|end_us| end_us < at_us(85))
        };
        assert!(requests.iter().filter(is_served_during_cut).count() > 100);
    }
}

#[test]
fn a_long_cut_does_not_affect_zones_that_list_only_their_own_workers() {
    results(&parse(
        include_str!("../../scenarios/zones/long-cut.toml"),
        &[],
    ));
}

#[test]
fn a_zone_without_workers_uses_the_others() {
    let results = results(&small("lost-workers.toml", ("sessions", ["4/s"; 3]), &[]));
    let during = results.faults[0].during;
    assert!(during.spillover_ratio > Some(0.25), "{during:?}");
}

/// Every run checks I21, which forbids a prefill for a decode worker in another zone.
#[test]
fn prefill_and_decode_stay_together_when_a_zone_loses_one_of_them() {
    results(&small("prefill-decode.toml", ("sessions", ["2/s"; 3]), &[]));
}

#[test]
fn a_zone_without_decode_workers_does_not_stop_spillover_to_the_others() {
    let text = "gateways = 3
        workers = 10
        seeds = 1
        warmup = '10s'
        duration = '40s'
        slo = { ttft = '1s', ttft_per_1000_tokens = '62.5ms', tpot = '50ms' }
        zone = [{ name = 'us' }, { name = 'eu' }, { name = 'asia' }]
        group = [
            { name = 'us-prefill', zone = 'us', role = 'prefill', workers = 1 },
            { name = 'us-decode', zone = 'us', role = 'decode', workers = 2 },
            { name = 'eu-prefill', zone = 'eu', role = 'prefill', workers = 3 },
            { name = 'eu-decode', zone = 'eu', role = 'decode', workers = 2 },
            { name = 'asia-prefill', zone = 'asia', role = 'prefill', workers = 1 },
            { name = 'asia-decode', zone = 'asia', role = 'decode', workers = 1 },
        ]
        workload = { zone = 'us', kind = 'agents', sessions = '12/s', session_ids = false }
        fault = [{ kill = 'asia-decode', at = '11s', for = '28s' }]
        expect = { goodput = '>= 95%' }";

    results(&parse(text, &["compare=covey", "admission_control=true"]));
}

#[test]
fn a_zone_at_its_peak_uses_the_others_only_if_it_lists_them() {
    let load = ("sessions", ["1.4/s"; 3]);
    let shared = small("offset-peaks.toml", load, &["duration=4m", "expect={}"]);
    let separate = small(
        "offset-peaks.toml",
        load,
        &[
            "duration=4m",
            "expect={}",
            "zone.us.lists=us",
            "zone.eu.lists=eu",
            "zone.asia.lists=asia",
        ],
    );

    let shared = results(&shared).workloads[0].whole;
    let separate = results(&separate).workloads[0].whole;
    assert_eq!(separate.spillover_ratio, Some(0.0));
    assert!(
        shared.goodput_ratio > separate.goodput_ratio,
        "{shared:?} and {separate:?}"
    );
}

#[test]
fn zoned_seeds_have_no_violation_and_reach_every_zone_check() {
    let report = swarm(900..930, 0, |_, _| {});
    assert!(report.failures.is_empty(), "{:?}", report.failures);

    for counter in ["request-remote", "zone-cut-off", "zone-owners-checked"] {
        assert!(report.coverage_counters.contains_key(counter), "{counter}");
    }
}
