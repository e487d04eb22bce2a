//! Comparison of routing methods: Covey has nearly the results of exact knowledge and better ones than the others.

use covey_sim::eval::{
    Arm, Fault, FaultKind, FleetConfig, Request, Results, Setting, Shape, play, sessions,
};

const FLEET: FleetConfig = FleetConfig {
    workers: 12,
    cache_tokens: 120_000,
    prefill_tokens_per_s: 10_000,
    block_tokens: 64,
};

fn played(arm: Arm, trace: &[Request], gateways: usize) -> Results {
    play(
        arm,
        trace,
        FLEET,
        &Setting {
            seed: 7,
            gateways,
            ..Setting::default()
        },
    )
}

#[test]
fn eight_gateways_have_nearly_the_results_of_exact_knowledge() {
    let trace = sessions(&Shape::AGENTIC, 20.0, 30.0, 64, 7);
    let exact = played(Arm::ExactP2c, &trace, 8);
    for arm in [Arm::Covey, Arm::CoveyEvents] {
        let covey = played(arm, &trace, 8);
        assert!(
            covey.hit >= 0.985 * exact.hit,
            "{arm:?}: {} and {}",
            covey.hit,
            exact.hit
        );
        assert!(
            covey.ttft_mean_s <= 1.15 * exact.ttft_mean_s,
            "{arm:?}: {covey:?}"
        );
        let mesh = covey.mesh.clone().expect("results of a mesh");
        assert_eq!((covey.degraded, mesh.diverged_holders), (0, 0), "{arm:?}");
        assert!(
            mesh.propagation_p99_ms <= 10 && mesh.bytes_per_gateway_per_s > 0.0,
            "{mesh:?}"
        );
        let alone = played(arm, &trace, 1);
        assert!(
            (covey.followup_cached_share - alone.followup_cached_share).abs() < 0.01,
            "{arm:?}: the number of gateways matters"
        );
    }
    let own = played(Arm::PerGateway, &trace, 8);
    assert!(
        own.followup_cached_share < exact.followup_cached_share - 0.1,
        "the mesh has an effect: {own:?}"
    );
    assert_eq!(
        played(Arm::Covey, &trace, 8),
        played(Arm::Covey, &trace, 8),
        "equal seeds give equal results"
    );
}

/// The indexes of these pickers contain blocks that the workers have evicted.
#[test]
fn pickers_that_send_placements_at_intervals_find_less_than_covey_in_full_caches() {
    let trace = sessions(&Shape::AGENTIC, 14.4, 30.0, 64, 7);
    let fleet = FleetConfig {
        cache_tokens: 15_000,
        ..FLEET
    };
    let [covey, syncer, own] = [Arm::Covey, Arm::PeerSyncer, Arm::PerGateway].map(|arm| {
        let share = |seed| {
            let setting = Setting {
                seed,
                gateways: 8,
                ..Setting::default()
            };
            play(arm, &trace, fleet, &setting).followup_cached_share
        };
        // Seeds differ by as much as the two methods.
        (7..11).map(share).sum::<f64>() / 4.0
    });
    assert!(syncer > own + 0.1, "the updates arrive: {syncer} and {own}");
    assert!(covey > syncer + 0.01, "{covey} and {syncer}");
}

/// In Mooncake's conversations, all requests have the first block. A router that selects the longest match would send all of them to one worker.
#[test]
fn a_block_that_all_requests_have_does_not_attract_them() {
    let request = |nth: u64| {
        let own = (1..20).map(|block| ((nth + 1) << 20) | block);
        let blocks = std::iter::once(0).chain(own).collect();
        Request {
            at_us: nth * 15_000,
            blocks,
            input_tokens: 20 * 64,
            ..Request::default()
        }
    };
    let trace: Vec<_> = (0..2_000).map(request).collect();
    let covey = played(Arm::Covey, &trace, 8);
    assert!(covey.max_over_mean_work < 1.15, "{covey:?}");
    assert!(
        covey.ttft_mean_s <= 1.25 * played(Arm::ExactP2c, &trace, 8).ttft_mean_s,
        "{covey:?}"
    );
}

#[test]
fn replicas_are_equal_after_an_isolation() {
    let trace = sessions(&Shape::AGENTIC, 20.0, 40.0, 64, 3);
    let setting = Setting {
        seed: 3,
        gateways: 4,
        fault: Some(Fault {
            kind: FaultKind::Isolated,
            from_us: 10_000_000,
            to_us: 25_000_000,
        }),
    };
    for arm in [Arm::Covey, Arm::CoveyEvents] {
        let results = play(arm, &trace, FLEET, &setting);
        assert_eq!(
            results.mesh.expect("results of a mesh").diverged_holders,
            0,
            "{arm:?}"
        );
        assert_eq!(
            results.degraded, 0,
            "an isolated gateway uses its own replica"
        );
    }
}

#[test]
fn isolated_gateways_have_better_results_than_gateways_without_a_mesh() {
    let trace = sessions(&Shape::AGENTIC, 22.0, 60.0, 64, 5);
    let alone = played(Arm::PerGateway, &trace, 8);
    let partitioned = played(Arm::CoveyIsolated, &trace, 8);
    assert!(
        partitioned.followup_cached_share > alone.followup_cached_share + 0.05,
        "{partitioned:?} and {alone:?}"
    );
    assert!(
        partitioned.ttft_mean_s <= alone.ttft_mean_s,
        "{partitioned:?} and {alone:?}"
    );
}

#[test]
fn a_replaced_gateway_has_the_results_of_the_others_from_its_first_requests() {
    let trace = sessions(&Shape::AGENTIC, 20.0, 40.0, 64, 3);
    let fault = Fault {
        kind: FaultKind::Replaced,
        from_us: 15_000_000,
        to_us: 35_000_000,
    };
    let setting = Setting {
        seed: 3,
        gateways: 4,
        fault: Some(fault),
    };
    for arm in [Arm::Covey, Arm::CoveyEvents] {
        let results = play(arm, &trace, FLEET, &setting);
        let shares = results.during_fault.expect("a fault");
        assert!(
            shares.affected > shares.others - 0.03,
            "{arm:?}: {shares:?}"
        );
        assert!(
            shares.affected_at_start > shares.others - 0.1,
            "{arm:?}: {shares:?}"
        );
        assert_eq!(
            (
                results.degraded,
                results.mesh.expect("results of a mesh").diverged_holders
            ),
            (0, 0),
            "{arm:?}"
        );
        assert_eq!(results.requests, trace.len());
    }
    let own = play(Arm::PerGateway, &trace, FLEET, &setting)
        .during_fault
        .expect("a fault");
    assert!(
        own.affected_at_start < own.others - 0.1,
        "a gateway without a mesh starts with an empty index: {own:?}"
    );
}

#[test]
fn the_quick_suite_is_within_its_limits() {
    let directory = tempfile::TempDir::new().expect("a directory");
    let file = directory.path().join("suite.json");
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_covey-sim"));
    let output = command
        .args(["eval", "--suite", "published", "--quick", "--json"])
        .arg(&file)
        .output()
        .expect("the command runs");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && !text.contains("missed:"),
        "{text}"
    );
    let json: serde_json::Value =
        serde_json::from_slice(&std::fs::read(file).expect("the file exists")).expect("JSON");
    let scenarios = json["scenarios"].as_array().expect("scenarios");
    let share = |arm: &str, gateways: u64| {
        let scenario = scenarios.iter().find(|scenario| {
            scenario["arm"] == arm
                && scenario["gateways"] == gateways
                && scenario["trace"] == "agentic 611/s"
        });
        scenario
            .and_then(|scenario| scenario["followup_cached_share"].as_f64())
            .unwrap_or_else(|| panic!("no {arm} at {gateways}"))
    };
    assert!(
        (share("covey", 8) - share("covey", 1)).abs() <= 0.005
            && share("covey", 8) >= share("shared-tier", 8)
    );
    assert!(
        share("per-gateway", 8) < share("covey", 8) - 0.2,
        "the suite would detect a mesh without effect"
    );
    let names = ["agentic 611/s isolated", "agentic 611/s replaced"];
    assert_eq!(
        names.map(|name| scenarios
            .iter()
            .filter(|scenario| scenario["trace"] == name)
            .count()),
        [2, 4],
        "{text}"
    );
}
