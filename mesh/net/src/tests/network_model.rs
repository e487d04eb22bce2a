//! Compares the simulator's network model with real QUIC, on the same paths and under the same load.
//!
//! `make slow-tests ARGS='network_model --nocapture'` prints the comparison.

use std::path::Path;
use std::time::Duration;

use covey_simulator::compare::compare;
use covey_simulator::kernel::Random;
use covey_simulator::scenario::file::{Overrides, Scenario};
use tokio::time::sleep;

use super::network::Paths;
use super::run;
use super::world::World;

const GATEWAYS: usize = 3;
const UPDATES: u64 = 2_400;
const UPDATES_PER_S: u64 = 120;
const BLOCKS_MAX: u64 = 32;
/// With heavy loss, QUIC's p99 varies by a factor of two between runs, so one run is not enough.
const QUIC_RUNS: u64 = 4;

#[derive(Clone, Copy, Debug)]
struct Case {
    delay_ms: u64,
    loss_percent: u64,
}

/// The median and the 99th percentile of the propagation delay, in milliseconds.
#[derive(Debug)]
struct Propagation {
    p50: f64,
    p99: f64,
}

async fn over_quic(case: Case, seed: u64) -> Propagation {
    let paths = Paths {
        delay_us: case.delay_ms * 1_000,
        loss_permille: case.loss_percent * 10,
        ..Paths::healthy()
    };
    let mut world = World::with_gateways(seed, paths, GATEWAYS);
    world
        .until("a mesh", Duration::from_secs(30), World::agrees)
        .await;
    sleep(Duration::from_secs(6)).await;

    let mut random = Random::new(seed, "updates");
    for _ in 0..UPDATES {
        assert!(world.place(random.index(GATEWAYS), random.between(1, BLOCKS_MAX)));
        sleep(Duration::from_secs_f64(
            random.exponential(1.0 / UPDATES_PER_S as f64),
        ))
        .await;
    }
    world
        .until("all updates", Duration::from_secs(30), World::agrees)
        .await;

    let mut mean = Propagation { p50: 0.0, p99: 0.0 };
    for process in world.running() {
        let delays = process.mesh.counters().propagation_ms.quantiles();
        mean.p50 += delays.p50 as f64 / GATEWAYS as f64;
        mean.p99 += delays.p99 as f64 / GATEWAYS as f64;
    }
    mean
}

fn mean_over_quic(case: Case) -> Propagation {
    let mut mean = Propagation { p50: 0.0, p99: 0.0 };
    for seed in 1..=QUIC_RUNS {
        let delays = run(over_quic(case, seed));
        mean.p50 += delays.p50 / QUIC_RUNS as f64;
        mean.p99 += delays.p99 / QUIC_RUNS as f64;
    }
    mean
}

fn simulated(case: Case) -> Propagation {
    let Case {
        delay_ms,
        loss_percent,
    } = case;
    let duration_s = 15 + UPDATES / UPDATES_PER_S;
    let ops_per_min = 60 * UPDATES_PER_S;
    let text = format!(
        "protocol_test = true
        gateways = {GATEWAYS}
        workers = 1
        warmup = '15s'
        duration = '{duration_s}s'
        network = {{ delay = '{delay_ms}ms', loss = '{loss_percent}%' }}
        advanced = {{ ops_per_min = {ops_per_min}, depth_max = {BLOCKS_MAX} }}"
    );

    let scenario =
        Scenario::parse(&text, Path::new("case"), Overrides::default()).expect("a valid scenario");
    let comparison = compare(&scenario, &|_, _| {}).expect("the invariants hold");
    let mesh = comparison.methods[0].mean.mesh.as_ref().expect("a mesh");
    let to_ms = |seconds: Option<f64>| 1e3 * seconds.expect("the updates arrive");
    Propagation {
        p50: to_ms(mesh.whole.propagation_p50_s),
        p99: to_ms(mesh.whole.propagation_p99_s),
    }
}

#[expect(
    clippy::print_stdout,
    reason = "the documentation quotes this comparison"
)]
fn check_agreement() {
    let mut disagreements = Vec::new();
    for delay_ms in [10, 40, 75] {
        for loss_percent in [0, 1, 5] {
            let case = Case {
                delay_ms,
                loss_percent,
            };
            let real = mean_over_quic(case);
            let model = simulated(case);
            println!("{case:?}: QUIC {real:.0?}, simulated {model:.0?}");

            let agrees = (0.7..=1.3).contains(&(model.p50 / real.p50))
                && (0.5..=2.0).contains(&(model.p99 / real.p99));
            if !agrees {
                disagreements.push(case);
            }
        }
    }
    assert!(disagreements.is_empty(), "{disagreements:?}");
}

mod slow {
    #[test]
    fn the_model_agrees_with_quic() {
        super::check_agreement();
    }
}
