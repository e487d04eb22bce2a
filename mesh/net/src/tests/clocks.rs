//! Wrong wall clocks keep no gateway out of the mesh, neither in the TLS handshake nor afterwards (P7).

use std::time::Duration;

use super::network::Paths;
use super::process::ProcessConfig;
use super::run;
use super::world::{World, gateway};

const SOON: Duration = Duration::from_secs(10);
const YEAR_MS: i64 = 365 * 24 * 3_600_000;

#[test]
fn a_gateway_whose_clock_is_a_year_off_joins_and_publishes() {
    // Without seeds, the gateway is ready at once, and has to be found by a later one.
    for (wall_offset_ms, seeds) in [
        (YEAR_MS, &[0][..]),
        (-YEAR_MS, &[0]),
        (-100 * YEAR_MS, &[0]),
        (YEAR_MS, &[]),
        (-YEAR_MS, &[]),
    ] {
        run(async {
            let mut world = World::with_gateways(1, Paths::healthy(), 2);
            world.until("linked and clean", SOON, World::agrees).await;
            assert!(world.place(0, 40));

            let wrong = world.start(ProcessConfig {
                wall_offset_ms,
                ..gateway(2, seeds)
            });
            world.start(gateway(3, &[0, 2]));
            world
                .until("all are linked", SOON, World::has_converged)
                .await;

            assert!(world.place(wrong, 40));
            world.until("all have it", SOON, World::has_converged).await;
            for index in [0, 1] {
                assert_eq!(
                    world.process(index).mesh.counters().new_replica_ids.get(),
                    0
                );
            }
        });
    }
}
