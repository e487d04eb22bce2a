//! An idle mesh: its datagrams, and the time until it suspects a dead peer.

use std::time::Duration;

use covey_mesh::limits::HEARTBEAT_PERIOD;
use covey_mesh::status::LAST_SEEN_MS_MAX;
use tokio::time::{sleep, timeout};

use super::network::Paths;
use super::run;
use super::world::World;

#[test]
fn an_idle_link_carries_one_datagram_and_its_acknowledgement_for_each_heartbeat() {
    run(async {
        let mut world = World::with_gateways(1, Paths::healthy(), 4);
        world
            .until("linked and clean", Duration::from_secs(10), World::agrees)
            .await;
        sleep(Duration::from_secs(10)).await;
        let (before, mesh) = (
            world.simulation.network.counts().sent,
            world.process(0).mesh.clone(),
        );
        let woken = timeout(30 * HEARTBEAT_PERIOD, mesh.active()).await;
        let sent = world.simulation.network.counts().sent - before;
        assert!(
            woken.is_err() && sent <= 31 * 2 * 4 * 3,
            "{woken:?}, {sent} datagrams"
        );

        world.crash(3);
        timeout(Duration::from_millis(LAST_SEEN_MS_MAX + 10), mesh.active())
            .await
            .expect("the peer is suspected");
        assert_eq!(mesh.fresh_status().await.peers[2].member, Some(false));
    });
}
