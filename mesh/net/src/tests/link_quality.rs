//! The round-trip time and packet loss that QUIC measures.

use std::time::Duration;

use tokio::time::sleep;

use super::network::Paths;
use super::run;
use super::world::World;

#[test]
fn loss_and_delay_are_measured_on_idle_links_and_forgotten_afterwards() {
    run(async {
        let mut world = World::with_gateways(1, Paths::healthy(), 4);
        world
            .until("linked and clean", Duration::from_secs(10), World::agrees)
            .await;

        let bad = Paths {
            delay_us: 40_000,
            loss_permille: 50,
            ..Paths::healthy()
        };
        for (paths, rtt_ms, mean_loss) in [(bad, 75..110, 30..70), (Paths::healthy(), 0..10, 0..1)]
        {
            world.simulation.network.set_paths(paths);
            sleep(Duration::from_secs(70)).await;

            let mut losses = Vec::new();
            for gateway in 0..4 {
                let mesh = world.process(gateway).mesh.clone();
                for peer in &mesh.fresh_status().await.peers {
                    let quality = peer.quality.expect("a measurement");
                    assert!(rtt_ms.contains(&(quality.rtt_us / 1_000)), "{quality:?}");
                    losses.push(usize::from(quality.loss_permille.expect("enough packets")));
                }
            }
            let mean = losses.iter().sum::<usize>() / losses.len();
            assert!(mean_loss.contains(&mean), "{losses:?}");
        }
    });
}
