//! Twin runs, and the check of a lone gateway's shares, find the scheduler's earlier bugs in `scenarios/checks`.

use std::path::Path;

use covey_crdt::mutant;
use covey_simulator::compare::{Gap, Measure, Method, RandomScenario, Twin, TwinRun, measure};
use covey_simulator::scenario::file::{Description, Overrides, Scenario};

const LEAST_CONNECTIONS: Twin = Twin::Method(Method::LeastConnections);

fn scenario(name: &str) -> Scenario {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios/checks");
    let description = Description::read(&folder.join(name), Overrides::default()).unwrap();
    description.scenario().unwrap()
}

fn twin_run(name: &str, twin: Twin) -> TwinRun {
    TwinRun::all(&scenario(name), &[twin]).unwrap().remove(0)
}

fn loss(name: &str, twin: Twin) -> Option<Gap> {
    twin_run(name, twin).loss().cloned()
}

#[test]
fn waiting_next_to_an_empty_cache_is_a_loss_that_reruns_confirm() {
    let run = twin_run("broken-kv-budget.toml", LEAST_CONNECTIONS);

    assert!(run.loss().is_some() && run.is_rerun, "{run:?}");
    assert!(run.covey.turns_per_min < run.other.turns_per_min);
}

#[test]
fn neither_a_second_tenant_nor_the_order_of_methods_hides_a_loss() {
    let text = r#"
        admission_control = true
        compare = ["least-connections", "covey"]
        gateways = 2
        workers = 2
        warmup = "10s"
        duration = "60s"
        engine.cache_tokens = 200_000
        tuning = { admitted_share = 0.001, peak_share = 0, cheap_share = 0, budget_gain = 0 }
        workload = [
          { name = "a", tenant = "a", sessions = "0.5/s", shared_tokens = 0, prompt_tokens = 1000, output_tokens = 100, turns = 4, pause = "300ms" },
          { name = "b", tenant = "b", sessions = "0.2/s", kind = "uniform", prompt_tokens = 20, output_tokens = 20 },
        ]
    "#;
    let scenario = Scenario::parse(text, Path::new("test.toml"), Overrides::default()).unwrap();

    let runs = TwinRun::all(&scenario, &[LEAST_CONNECTIONS]).unwrap();
    assert!(runs[0].loss().is_some(), "{runs:?}");
}

#[test]
fn a_protocol_test_of_a_few_seconds_has_twins() {
    let run = twin_run(
        "../regressions/retries-join-full-queue.toml",
        LEAST_CONNECTIONS,
    );
    assert!(!run.gaps.is_empty());
}

#[test]
fn waiting_that_keeps_the_caches_from_thrashing_is_no_loss() {
    let run = twin_run("all-excused.toml", LEAST_CONNECTIONS);

    assert!(run.loss().is_none(), "{run:?}");
    assert!(run.covey.turns_per_min > run.other.turns_per_min);
}

#[test]
fn a_backlog_after_a_fault_is_a_loss_only_if_least_connections_clears_it_sooner() {
    // With the second weight, conversations stay at their workers however long the queues are.
    for (uncached_weight, is_loss) in [(2, false), (1_000, true)] {
        let tuning = format!("tuning.uncached_weight = {uncached_weight}");
        let file = include_str!("../../scenarios/checks/backlog-after-drain.toml");
        let scenario = Scenario::parse(
            &format!("{tuning}\n{file}"),
            Path::new("test.toml"),
            Overrides::default(),
        );
        let run = TwinRun::all(&scenario.unwrap(), &[Twin::NoFault])
            .unwrap()
            .remove(0);

        assert!(run.gaps[0].is_after_faults, "{run:?}");
        assert!(run.gaps.iter().any(|gap| gap.spread > 0.0), "{run:?}");
        assert_eq!(run.loss().is_some(), is_loss, "{run:?}");
    }
}

#[test]
fn clock_skew_starves_a_tenant_only_if_gateways_pass_on_virtual_times() {
    let loss = || loss("tenant-clock-skew.toml", Twin::OneGateway);
    assert!(loss().is_none());

    let gap = mutant::with("virtual-times-relayed", loss).unwrap();
    assert_eq!(gap.workload.as_deref(), Some("a"), "{gap}");
}

/// Asserts that a scenario violates the check of a lone gateway's shares with the mutant, and only then.
fn assert_unfair_only_with(mutant_name: &'static str, name: &str) {
    let scenario = scenario(name);
    let violations = || {
        let results = measure(&scenario, scenario.plan.clone(), |_| {}).unwrap();
        results.checks.unwrap().violations
    };

    assert_eq!(violations(), []);
    assert_eq!(mutant::with(mutant_name, violations)[0].invariant, "I14");
}

#[test]
fn a_late_tenant_stalls_the_others_only_if_its_credit_is_unbounded() {
    assert_unfair_only_with("newcomer-not-lifted", "tenant-joins-late.toml");
}

#[test]
fn a_tenant_gets_less_than_its_share_only_if_weights_are_ignored() {
    assert_unfair_only_with("weights-ignored", "tenant-weights.toml");
}

#[test]
fn a_gateway_that_cannot_reach_a_worker_leaves_it_to_its_peer() {
    let loss = || loss("backlog-at-cut-off-gateway.toml", LEAST_CONNECTIONS);
    assert!(loss().is_none());

    let gap = mutant::with("peers-use-every-worker", loss).unwrap();
    assert_eq!(gap.measure, Measure::Throughput, "{gap}");
}

#[test]
fn overestimated_requests_hold_back_others_only_if_the_metrics_are_ignored() {
    let loss = || loss("overestimated-requests.toml", LEAST_CONNECTIONS);

    assert!(loss().is_none());
    assert!(mutant::with("metrics-ignored", loss).is_some());
}

#[test]
fn a_healthy_zone_suffers_for_no_overloaded_hanging_or_failing_neighbour() {
    let twins = [Twin::SeparateZones];
    for seed in 0..3 {
        let scenario = RandomScenario::from_seed(seed, &twins).unwrap().scenario();
        let run = TwinRun::all(&scenario, &twins).unwrap().remove(0);

        assert!(run.loss().is_none(), "seed {seed}: {:?}", run.gaps);
        assert!(run.covey.spillover_ratio > Some(0.0), "seed {seed}");
    }
}

#[test]
fn tenants_keep_slow_engines_as_busy_as_least_connections_does() {
    let loss = loss("tenants-on-slow-engines.toml", LEAST_CONNECTIONS);
    assert!(loss.is_none(), "{loss:?}");
}

/// In these seeds, a zone with three or four workers hangs next to a zone with one.
#[test]
fn a_large_hanging_zone_does_not_flood_its_small_neighbour() {
    let twins = [Twin::SeparateZones];
    for seed in [91, 268] {
        let scenario = RandomScenario::from_seed(seed, &twins).unwrap().scenario();
        let run = TwinRun::all(&scenario, &twins).unwrap().remove(0);

        assert!(run.loss().is_none(), "seed {seed}: {:?}", run.gaps);
    }
}
