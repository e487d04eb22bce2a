//! Cloned and restored machines: processes that start with a replica ID that was already used (R3, P12).

use std::ops::Range;
use std::time::Duration;

use super::network::Paths;
use super::process::ProcessConfig;
use super::run;
use super::world::{World, address, gateway};
use crate::statistics::link_failure::LinkFailure;

const SOON: Duration = Duration::from_secs(10);

#[test]
fn the_clone_of_a_linked_gateway_takes_a_new_replica_id_and_the_original_keeps_its_own() {
    run(async {
        let mut world = World::with_gateways(1, Paths::healthy(), 3);
        world.until("linked and clean", SOON, World::agrees).await;
        world.pass(Duration::from_secs(6)).await;
        assert!(world.place(2, 40));
        let original = world.process(2).mesh.replica_id();
        let clone = ProcessConfig {
            address: address(3),
            restarts: 1,
            replica_id: Some(original),
            ..gateway(2, &[0, 1])
        };
        let clone = world.start(clone);
        assert_eq!(world.process(clone).mesh.replica_id(), original);
        world
            .until("the clone has another replica ID", SOON, |world| {
                world.process(clone).mesh.replica_id() != original
            })
            .await;
        world
            .until(
                "all four are linked and complete",
                SOON,
                World::has_converged,
            )
            .await;
        assert_eq!(world.process(2).mesh.replica_id(), original);
        assert_eq!(world.process(2).mesh.counters().new_replica_ids.get(), 0);
        let counters = world.process(clone).mesh.counters();
        assert_eq!(
            (
                counters.new_replica_ids.get(),
                counters.restarts_stalled.get()
            ),
            (1, 0),
            "replica and host are kept"
        );
        assert!(
            world
                .process(2)
                .linked()
                .iter()
                .filter(|(_, up_ms)| *up_ms > 6_000)
                .count()
                == 2,
            "{}",
            world.describe()
        );
    });
}

#[test]
fn a_gateway_that_was_restored_from_a_snapshot_takes_a_new_replica_id() {
    run(async {
        let mut world = World::with_gateways(2, Paths::healthy(), 3);
        world.until("linked and clean", SOON, World::agrees).await;
        assert!((0..3).all(|index| world.place(index, 40)));
        world.until("complete", SOON, World::has_converged).await;
        let replica_id = world.process(2).mesh.replica_id();
        world.crash(2);
        let restored = world.start(ProcessConfig {
            restarts: 1,
            replica_id: Some(replica_id),
            ..gateway(2, &[0, 1])
        });
        world
            .until("it has another replica ID", SOON, |world| {
                world.process(restored).mesh.replica_id() != replica_id
            })
            .await;
        world
            .until("all are linked and complete", SOON, World::has_converged)
            .await;
        assert_eq!(
            world
                .process(restored)
                .mesh
                .counters()
                .new_replica_ids
                .get(),
            1
        );
    });
}

#[test]
fn a_gateway_that_has_lost_its_link_is_not_taken_for_a_clone() {
    lose_link(0..4);
}

fn lose_link(seeds: Range<u64>) {
    for seed in seeds {
        run(async {
            let mut world = World::with_gateways(
                seed,
                Paths {
                    loss_permille: 50,
                    ..Paths::healthy()
                },
                2,
            );
            world.until("linked and clean", SOON, World::agrees).await;
            world.pass(Duration::from_secs(5)).await;
            // Datagrams pass in one direction only, so one side loses the link while it still sends on it.
            world.simulation.network.cut(address(0), address(1));
            world
                .until("one side has lost the link", SOON, |world| {
                    world.process(1).linked().is_empty()
                })
                .await;
            world.simulation.network.restore_all();
            world.until("linked again", SOON, World::agrees).await;
            for process in world.running() {
                let counters = process.mesh.counters();
                assert_eq!(
                    counters.new_replica_ids.get(),
                    0,
                    "seed {seed}: {}",
                    world.describe()
                );
                assert_eq!(counters.dials_failed.get(LinkFailure::ReplicaIdTaken), 0);
            }
        });
    }
}

mod slow {
    use super::*;

    #[test]
    fn lost_links_with_more_seeds() {
        lose_link(4..20);
    }
}
