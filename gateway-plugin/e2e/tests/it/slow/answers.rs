//! The answers of the dashboard, compared with the truth of the simulator. `--nocapture` prints them.

use std::collections::BTreeSet;
use std::path::Path;

use covey_simulator::scenario::file::{Overrides, Scenario};
use covey_simulator::world::{Checks, RunOptions, Served, World};
use covey_simulator_cli::commands::history::SnapshotRecorder;
use covey_status::MeshSnapshot;

const SLO: &str = "slo = { ttft = '1s', ttft_per_1000_tokens = '62.5ms', tpot = '50ms' }";

/// Passes the snapshots of the first gateway to `see`, one for each second.
fn watch(seconds: u64, keys: &str, mut see: impl FnMut(&MeshSnapshot, &World)) {
    let text =
        format!("gateways = 2\nworkers = 6\nwarmup = '1s'\nduration = '{seconds}s'\n{SLO}\n{keys}");
    let scenario = Scenario::parse(&text, Path::new("test.toml"), Overrides::default()).unwrap();
    let mut world = World::new(
        scenario.plan,
        RunOptions {
            checks: Checks::Off,
            ..RunOptions::default()
        },
    );
    world.record_origins();
    let mut recorder = SnapshotRecorder::new(0, Some(0));
    for second in 1..=seconds {
        while world.now_us() < second * 1_000_000 + 10_000 && world.step() {}
        if let Some(state) = world.snapshot(Some(0)) {
            see(&recorder.snapshot(state), &world);
        }
    }
}

/// Returns the tokens that were new, evicted, elsewhere and lost.
fn true_causes(it: &Served) -> [u32; 4] {
    let held = it.cached_tokens.max(it.origin.elsewhere_tokens);
    let gone = it.origin.known_tokens.saturating_sub(held);
    let lost = u32::from(it.origin.is_lost) * gone;
    [
        it.prompt_tokens - held - gone,
        gone - lost,
        held - it.cached_tokens,
        lost,
    ]
}

#[test]
fn the_causes_of_computed_tokens_are_within_5_points_of_the_truth() {
    let mut worst: f64 = 0.0;
    for keys in [
        "workload = { kind = 'coding-agents', sessions = '1/s' }\nfault = [{ kill = 'w0..w1', at = '125s', for = '20s' }]",
        "workload = { kind = 'coding-agents', sessions = '1/s' }\nfault = [{ update = 'w0..w1', at = '120s', batch = 2, grace = '1s', startup = '20s' }]",
        "workload = { kind = 'chat', sessions = '10/s' }\nengine.cache_tokens = 40_000",
        "workload = { kind = 'documents', sessions = '2/s' }\nengine.cache_tokens = 100_000",
        "workload = { kind = 'agents', sessions = '5/s' }\nfault = [{ slow = 'w0..w1', factor = 10, at = '125s', for = '40s' }]",
    ] {
        let keys = format!("{keys}\nengine.omit_cached_tokens = false");
        watch(180, &keys, |snapshot, world| {
            if world.now_us() < 180_000_000 {
                return;
            }
            let is_recent = |it: &&Served| {
                it.completed_us
                    .is_some_and(|us| it.arrived_us + us > 120_000_000)
            };
            let sum = |nth: usize| {
                world
                    .served()
                    .iter()
                    .filter(is_recent)
                    .map(|it| f64::from(true_causes(it)[nth]))
                    .sum::<f64>()
            };
            let truth = [0, 1, 2, 3].map(|nth| sum(nth) / (0..4).map(sum).sum::<f64>());
            let shown = snapshot
                .results
                .miss_causes
                .map(|it| [it.new, it.evicted, it.elsewhere, it.lost])
                .unwrap();
            eprintln!("{keys}\n  shown {shown:.3?}\n  truth {truth:.3?}");
            worst = shown
                .iter()
                .zip(truth)
                .map(|(shown, truth)| (shown - truth).abs())
                .fold(worst, f64::max);
        });
    }
    assert!(worst > 0.0 && worst <= 0.05, "{worst}");
}

/// Returns the kinds of all incidents of a run.
fn incidents(seconds: u64, keys: &str) -> Vec<String> {
    let mut kinds = BTreeSet::new();
    watch(seconds, keys, |snapshot, _| {
        for incident in snapshot
            .incidents
            .iter()
            .filter(|it| kinds.insert(it.kind.clone()))
        {
            eprintln!("{} s: {incident:?}", snapshot.seq);
        }
    });
    kinds.into_iter().collect()
}

#[test]
fn thrashing_is_not_blamed_on_a_chat_template() {
    for omits_cached_tokens in [false, true] {
        for traffic in [
            "workload = { kind = 'coding-agents', clients = 210 }",
            "workload = { kind = 'coding-agents', clients = 250 }",
            "workload = { kind = 'chat', sessions = '10/s' }\nengine.cache_tokens = 40_000",
        ] {
            let keys = format!("{traffic}\nengine.omit_cached_tokens = {omits_cached_tokens}");
            let mut actions = BTreeSet::new();
            watch(180, &keys, |snapshot, _| {
                actions.extend(snapshot.incidents.iter().map(|it| it.action.clone()));
            });

            let advice = format!("{actions:?}");
            assert!(!advice.contains("chat template"), "{keys}: {advice}");
        }
    }
}

#[test]
fn simulated_faults_are_named_within_a_minute() {
    let agents = "workload = { kind = 'agents', sessions = '3/s' }";
    assert_eq!(
        incidents(
            120,
            &format!("{agents}\nfault = [{{ slow = 'w1', factor = 10, at = '60s', for = '59s' }}]")
        ),
        ["worker_slow"]
    );
    assert_eq!(
        incidents(60, "workload = { kind = 'coding-agents', clients = 600 }"),
        ["overload"]
    );
}

#[test]
fn healthy_traffic_with_a_rolling_update_raises_no_incident() {
    // 70 % of the capacity that `covey-sim plan --find load` finds. The requests of `b` share nothing.
    let keys = "
        workload = [
          { name = 'a', tenant = 'a', kind = 'coding-agents', sessions = '2.21/s' },
          { name = 'b', tenant = 'b', kind = 'uniform', sessions = '11.1/s' },
        ]
        fault = [{ update = 'w*', at = '3m' }]";
    assert_eq!(
        incidents(if crate::kit::is_full() { 3_600 } else { 900 }, keys),
        [""; 0]
    );
}
