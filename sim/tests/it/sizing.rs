//! The search for the fewest workers and for the highest load.

use std::path::Path;

use covey_sim::compare::{Goal, Sizing, SloVerdict, size};
use covey_sim::scenario::file::{Description, Overrides};

use super::routing::{results, scenario_text};

const FLEET: &str =
    "gateways = 1\ncompare = ['stick-table']\nduration = '60s'\nengine.cache_tokens = 100_000";
const LOAD: &str = "workload = { kind = 'uniform', sessions = '38/s' }";

fn sized(parts: &[&str], goal: Goal<'_>) -> Sizing {
    let description = Description::parse(
        &scenario_text(parts),
        Path::new("test.toml"),
        Overrides::default(),
    );
    size(&description.unwrap(), goal, &|_, _| ())
        .unwrap()
        .remove(0)
}

#[test]
fn the_answer_holds_with_other_seeds_and_does_not_depend_on_the_start() {
    let answer = sized(&[FLEET, LOAD, "workers = 1"], Goal::Workers(&[]));
    assert_eq!(
        sized(&[FLEET, LOAD, "workers = 9"], Goal::Workers(&[])).workers,
        answer.workers
    );
    assert_eq!(
        (answer.is_met, answer.one_fewer),
        (true, Some(SloVerdict::Misses))
    );
    let goodput = |workers| {
        results::<1>(&[FLEET, LOAD, &format!("seed = 77\nworkers = {workers}")])[0]
            .whole
            .goodput_ratio
    };
    assert!(goodput(answer.workers) >= Some(0.9) && goodput(answer.workers - 1) < Some(0.9));
}

#[test]
fn faults_and_expectations_need_more_workers() {
    let workers = |keys| sized(&[FLEET, LOAD, "workers = 4", keys], Goal::Workers(&[])).workers;
    let calm = workers("");
    assert_eq!(
        workers("fault = [{ kill = 'w3', at = '0s', for = '60s' }]"),
        calm + 1
    );
    assert_eq!(
        workers(
            "group = [{ name = 'a' }, { name = 'b' }]\nfault = [{ kill = 'b', at = '0s', for = '60s' }]"
        ),
        2 * calm
    );
    assert!(workers("expect.tpot = '<= 17ms'") > calm);
}

#[test]
fn each_model_gets_its_own_number_of_workers() {
    let fleet = "group = [{ name = 'a', model = 'a', workers = 1 }, { name = 'b', model = 'b', workers = 5 }]
        workload = [{ model = 'a', kind = 'uniform', sessions = '38/s' }, { model = 'b', kind = 'uniform', sessions = '5/s' }]";
    let workers = |names: &[String]| {
        Vec::from_iter(
            sized(&[FLEET, fleet], Goal::Workers(names))
                .results
                .mean
                .groups
                .iter()
                .map(|it| it.workers),
        )
    };
    assert_eq!([workers(&[]), workers(&["a".to_owned()])], [[3, 1], [3, 5]]);
    assert!(!sized(&[FLEET, fleet], Goal::Workers(&["b".to_owned()])).is_met);
}

#[test]
fn the_capacity_separates_the_loads_that_meet_the_slo() {
    let per_s = 38.0 * sized(&[FLEET, LOAD, "workers = 2"], Goal::Load).load;
    let goodput = |factor: f64| {
        let load = format!(
            "workers = 2\nseed = 77\nworkload = {{ kind = 'uniform', sessions = '{}/s' }}",
            factor * per_s
        );
        results::<1>(&[FLEET, &load])[0].whole.goodput_ratio
    };
    assert!(
        goodput(0.9) > Some(0.9) && goodput(1.1) < Some(0.9),
        "{per_s}"
    );
}

#[test]
fn an_slo_that_no_fleet_meets_has_no_answer() {
    let slo = "workload.sessions = '1/s'\nwarmup = '5s'\nslo.tpot = '9ms'";
    assert!(!sized(&[FLEET, slo], Goal::Workers(&[])).is_met);
}

#[test]
fn sessions_that_end_early_do_not_pass_for_a_load_that_is_served() {
    let batch = "workers = 1\nwarmup = '30s'\nworkload = { kind = 'uniform', clients = 50, total_sessions = 50 }";
    let description = Description::parse(
        &[FLEET, batch].join("\n"),
        Path::new(""),
        Overrides::default(),
    );
    let answer = size(&description.unwrap(), Goal::Workers(&[]), &|_, _| ());
    assert!(
        answer
            .unwrap_err()
            .to_string()
            .starts_with("no request arrives")
    );
    let per_s = sized(&[FLEET, batch], Goal::Load)
        .results
        .mean
        .whole
        .throughput_per_s;
    assert!((15.0..20.0).contains(&per_s.unwrap()));
}

#[test]
fn an_explicit_ttft_has_no_allowance_for_long_prompts() {
    // Prefilling one of these prompts takes about 1.9 s.
    let long_prompts = "workload = { kind = 'uniform', clients = 1, prompt_tokens = 30_000 }
        workers = 1\nwarmup = '5s'";
    let goodput = |slo| {
        results::<1>(&[FLEET, long_prompts, slo])[0]
            .whole
            .goodput_ratio
    };

    assert_eq!(goodput("slo.ttft = '1s'"), Some(0.0));
    assert_eq!(
        goodput("slo = { ttft = '1s', ttft_per_1000_tokens = '50ms' }"),
        Some(1.0)
    );
}

#[test]
fn the_default_slo_is_the_same_as_in_the_gateway() {
    let description = Description::parse("", Path::new(""), Overrides::default()).unwrap();
    assert_eq!(
        description.scenario().unwrap().slo,
        covey_router::Slo::default()
    );
}
