//! Healing a partition over real QUIC while the traffic continues, on links where congestion control matters.
//!
//! `make slow-tests ARGS='catching_up::slow --nocapture'` prints how long each case takes.

use std::time::Duration;

use tokio::time::sleep;

use super::network::Paths;
use super::run;
use super::world::{World, address};

/// Each gateway places one chain per interval, which makes 100 requests/s in total.
const PLACEMENT_INTERVAL: Duration = Duration::from_millis(20);
const HEALING_TIME_MAX: Duration = Duration::from_secs(40);

/// Two gateways under a steady load.
struct Traffic {
    world: World,
    blocks_per_request: u64,
    placed_blocks: u64,
}

impl Traffic {
    async fn step(&mut self) {
        for gateway in 0..2 {
            assert!(self.world.place(gateway, self.blocks_per_request));
            self.placed_blocks += self.blocks_per_request;
        }
        sleep(PLACEMENT_INTERVAL).await;
    }

    /// Returns whether both gateways lack less than a second's worth of their peer's placements.
    fn has_caught_up(&self) -> bool {
        let steps_per_s = Duration::from_secs(1).div_duration_f64(PLACEMENT_INTERVAL) as u64;
        let tolerated_blocks = steps_per_s * self.blocks_per_request;
        self.world
            .running()
            .all(|process| process.status().blocks + tolerated_blocks >= self.placed_blocks)
    }
}

/// Cuts the link for `cut`, and checks that the gateways catch up without closing it. Returns whether one of them
/// suspected the other in the meantime.
#[expect(clippy::print_stdout, reason = "the times are worth comparing")]
async fn heal(paths: Paths, blocks_per_request: u64, cut: Duration) -> bool {
    let mut world = World::with_gateways(1, paths, 2);
    world
        .until("a mesh", Duration::from_secs(30), World::agrees)
        .await;
    let network = world.simulation.network.clone();
    let mut traffic = Traffic {
        world,
        blocks_per_request,
        placed_blocks: 0,
    };

    network.cut(address(0), address(1));
    network.cut(address(1), address(0));
    let cut_ends = traffic.world.elapsed() + cut;
    while traffic.world.elapsed() < cut_ends {
        traffic.step().await;
    }
    network.restore_all();

    let mut has_met = [false; 2];
    let mut has_linked = false;
    let mut was_suspected = false;
    while !traffic.has_caught_up() {
        traffic.step().await;

        let world = &traffic.world;
        assert!(
            world.elapsed() < cut_ends + HEALING_TIME_MAX,
            "still behind: {}",
            world.describe()
        );
        for (process, has_met) in world.running().zip(&mut has_met) {
            let is_peer_live = process.mesh.counters().members_live.get() > 0;
            was_suspected |= *has_met && !is_peer_live;
            *has_met |= is_peer_live;
        }

        let is_linked = !world.process(0).linked().is_empty();
        assert!(is_linked || !has_linked, "closed: {}", world.describe());
        has_linked = is_linked;
    }

    println!("healed after {:?}", traffic.world.elapsed() - cut_ends);
    was_suspected
}

mod slow {
    use super::*;

    /// The gateways need 1.7 of the link's 4 Mbit/s, and each misses 4 MB.
    #[test]
    fn a_thin_link_catches_up_with_its_spare_bandwidth() {
        let paths = Paths {
            bytes_per_s: Some(500_000),
            ..Paths::healthy()
        };
        let was_suspected = run(heal(paths, 490, Duration::from_secs(20)));
        assert!(!was_suspected);
    }

    /// Packet loss keeps the congestion window small, and each gateway misses 3.3 MB.
    #[test]
    fn a_lossy_wide_area_link_catches_up() {
        let paths = Paths {
            delay_us: 40_000,
            loss_permille: 5,
            ..Paths::healthy()
        };
        let was_suspected = run(heal(paths, 120, Duration::from_secs(60)));
        assert!(!was_suspected);
    }

    /// The cut outlasts the logs, so the gateways need a repair session, whose replies take seconds. QUIC's initial
    /// congestion window overruns a link this thin, so a peer can be suspected until the losses are recovered.
    #[test]
    fn a_repair_finishes_on_a_thin_link() {
        let paths = Paths {
            delay_us: 40_000,
            bytes_per_s: Some(60_000),
            ..Paths::healthy()
        };
        run(heal(paths, 4, Duration::from_secs(130)));
    }
}
