//! The search for the fewest workers and for the highest load.

use std::path::Path;

use covey_simulator::compare::{Goal, Sizing, SloVerdict, add_sensitivity, size};
use covey_simulator::scenario::file::{Description, Overrides};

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

const PRESET: &str = "engine.preset = 'qwen3-32b-2xh100'\nseeds = 1\nwarmup = '20s'";

fn sized_with_sensitivity(parts: &[&str], goal: Goal<'_>) -> Sizing {
    let description =
        Description::parse(&scenario_text(parts), Path::new(""), Overrides::default()).unwrap();
    let mut sizings = size(&description, goal, &|_, _| ()).unwrap();
    add_sensitivity(&description, goal, &mut sizings, &|_, _| ()).unwrap();
    sizings.remove(0)
}

#[test]
fn the_range_surrounds_the_worker_count_and_ignores_empty_groups() {
    let fleet = "seeds = 1\nwarmup = '20s'\nslo.tpot = '25ms'
        group = [{ workers = 0 }, { workers = 8, engine.preset = 'qwen3-32b-2xh100' }]";
    let sizing = sized_with_sensitivity(&[FLEET, LOAD, fleet], Goal::Workers(&[]));
    let range = sizing.sensitivity.range.unwrap();
    let fewest = range.optimistic.capacity.unwrap();
    let most = range.pessimistic.capacity.unwrap();

    assert!(
        fewest.workers < sizing.workers && sizing.workers < most.workers,
        "{fewest:?} {most:?}"
    );
    assert_eq!(sizing.gpus["H100"], 2 * sizing.workers);
    assert_eq!(most.gpus["H100"], 2 * most.workers);
}

#[test]
fn the_load_range_of_a_saturated_fleet_follows_the_step_time_error() {
    let fleet = "workers = 2\nslo.ttft = '3s'";
    let sizing = sized_with_sensitivity(&[FLEET, LOAD, PRESET, fleet], Goal::Load);
    let error = sizing.scenario.engines[0].step_time_range.unwrap();
    let range = sizing.sensitivity.range.unwrap();

    for (outcome, step_time) in [
        (range.optimistic, error.fastest),
        (range.pessimistic, error.slowest),
    ] {
        let relative_load = outcome.capacity.unwrap().load / sizing.load;
        assert!(
            (0.95..1.05).contains(&(relative_load * step_time)),
            "{relative_load} at {step_time}"
        );
    }
}

#[test]
fn a_limit_near_the_idle_latency_is_reachable_at_only_one_end_of_the_range() {
    let idle = "workers = 1\nworkload = { kind = 'uniform', clients = 1, prompt_tokens = 100 }";
    let idle_tpot_s = results::<1>(&[
        FLEET,
        idle,
        "engine.preset = 'qwen3-32b-2xh100'\nwarmup = '5s'",
    ])[0]
        .whole
        .tpot_median_s
        .unwrap();

    for (margin, is_met) in [(1.02, true), (0.98, false)] {
        let slo = format!("slo.tpot = '{:.0}us'", margin * idle_tpot_s * 1e6);
        let sizing = sized_with_sensitivity(&[FLEET, PRESET, idle, &slo], Goal::Workers(&[]));
        let range = sizing.sensitivity.range.unwrap();

        assert_eq!(sizing.is_met, is_met);
        assert_eq!(range.optimistic.capacity.unwrap().workers, 1);
        assert_eq!(range.pessimistic.capacity, None);
    }
}

#[test]
fn a_smaller_cache_is_reported_only_if_it_changes_the_answer() {
    // A cache holds ten of these requests, but only nine once it has shrunk.
    let cache_bound = "workers = 1\nseeds = 1\nwarmup = '20s'
        workload = { kind = 'uniform', clients = 10, prompt_tokens = 9_000, output_tokens = 700, shared_tokens = 0 }
        engine.prefill_tokens_per_s = 1_000_000\nslo = { ttft = '300ms', target = '99%' }";
    let sizing = sized_with_sensitivity(&[FLEET, cache_bound], Goal::Workers(&[]));
    let smaller_cache = sizing.sensitivity.smaller_cache.unwrap().capacity.unwrap();
    assert_eq!([sizing.workers, smaller_cache.workers], [1, 2]);

    for goal in [Goal::Workers(&[]), Goal::Load] {
        let compute_bound = sized_with_sensitivity(&[FLEET, LOAD, "workers = 2\nseeds = 1"], goal);
        assert!(compute_bound.sensitivity.smaller_cache.is_none());
        assert!(compute_bound.sensitivity.range.is_none() && compute_bound.gpus.is_empty());
    }
}
