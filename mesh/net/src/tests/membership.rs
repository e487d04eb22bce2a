//! Forming a mesh from identical settings, and knowing which gateways to expect.

use std::time::Duration;

use covey_crdt::id::ZoneName;
use covey_mesh::limits::GONE_AFTER;
use covey_mesh::node::NodeConfig;
use covey_mesh::status::PeerStatus;
use covey_mesh::time::millis;
use tokio::time::sleep;

use super::network::Paths;
use super::platform::Directory;
use super::process::{ProcessConfig, SECRET};
use super::run;
use super::world::{World, address, gateway};
use crate::{AddressProblem, LinkFailure, NetConfig};

const SEED: &str = "covey:7946";
const SOON: Duration = Duration::from_secs(20);

fn shared_settings(node: &mut NodeConfig, net: &mut NetConfig) {
    node.expect_peers = true;
    net.listen = ([0, 0, 0, 0], 7_946).into();
    net.seeds = vec![SEED.to_owned()];
}

fn pod(index: usize) -> ProcessConfig {
    ProcessConfig {
        adjust: shared_settings,
        ..gateway(index, &[])
    }
}

/// Makes a name resolve to the gateways with these numbers. Without any, its lookups fail.
fn publish(world: &World, name: &str, gateways: &[usize]) {
    let addresses = gateways.iter().copied().map(address).collect();
    let mut dns = world.simulation.network.dns.lock();
    dns.records.insert(name.to_owned(), addresses);
}

/// Starts a gateway that the simulated membership service neither reports nor informs.
fn start_without_gossip(world: &mut World, config: ProcessConfig) -> usize {
    world.simulation.directory = Directory::default();
    world.start(config)
}

/// Returns a pod in a zone. The first two are in eu, and all others are in us.
fn pod_in_zone(index: usize) -> ProcessConfig {
    ProcessConfig {
        adjust: |node, net| {
            shared_settings(node, net);
            let is_in_eu = matches!(node.name.as_str(), "g0" | "g1");
            node.zone = ZoneName::new(if is_in_eu { "eu" } else { "us" }).ok();
        },
        ..pod(index)
    }
}

async fn pods(count: usize) -> World {
    start_mesh(count, pod).await
}

async fn start_mesh(count: usize, config: fn(usize) -> ProcessConfig) -> World {
    let mut world = World::new(1, Paths::healthy());
    publish(&world, SEED, &Vec::from_iter(0..count));
    for index in 0..count {
        start_without_gossip(&mut world, config(index));
    }

    world.until("a mesh", SOON, World::agrees).await;
    world.pass(Duration::from_secs(6)).await;
    world
}

/// Returns the peers that a gateway expects, but cannot reach.
fn missing(world: &World, index: usize) -> Vec<String> {
    let status = world.process(index).status();
    let is_missing = |peer: &&PeerStatus| peer.is_expected() && !peer.linked;
    status
        .peers
        .iter()
        .filter(is_missing)
        .map(|peer| peer.name.clone())
        .collect()
}

/// Returns whether any gateway reports a seed address that does not answer.
fn has_overdue_seeds(world: &World) -> bool {
    world
        .running()
        .any(|process| !process.mesh.addresses().overdue_seeds.is_empty())
}

/// Advances the time, and checks that no gateway reports a seed address meanwhile.
async fn pass_without_overdue_seeds(world: &mut World, seconds: u64) {
    for _ in 0..seconds {
        world.pass(Duration::from_secs(1)).await;
        assert!(!has_overdue_seeds(world), "{}", world.describe());
    }
}

#[test]
fn the_only_seed_is_missed_if_it_returns_behind_a_firewall() {
    let by_address: fn(usize) -> ProcessConfig = |index| gateway(index, &[0]);
    for config in [by_address, pod] {
        run(async {
            let mut world = World::new(1, Paths::healthy());
            publish(&world, SEED, &[0]);
            for index in 0..2 {
                start_without_gossip(&mut world, config(index));
            }
            world.until("a mesh", SOON, World::agrees).await;

            world.leave(0).await;
            world.simulation.network.cut(address(1), address(0));
            world.restart(0);
            pass_without_overdue_seeds(&mut world, 55).await;

            // The report must outlast the memory of the gateway that left.
            for wait_ms in [10_000, millis(GONE_AFTER)] {
                sleep(Duration::from_millis(wait_ms)).await;
                let addresses = world.process(1).mesh.addresses();
                assert_eq!(addresses.overdue_seeds, [address(0)]);
            }

            world.simulation.network.restore_all();
            world.until("the return", SOON, World::agrees).await;
            world.pass(Duration::from_secs(1)).await;
            assert!(!has_overdue_seeds(&world));
        });
    }
}

#[test]
fn a_slow_rolling_restart_leaves_no_seed_overdue() {
    run(async {
        let mut world = pods(3).await;
        for index in [0, 1, 2, 0] {
            world.leave(index).await;
            pass_without_overdue_seeds(&mut world, 45).await;
            world.restart(index);
            pass_without_overdue_seeds(&mut world, 5).await;
        }
    });
}

#[test]
fn scaling_down_through_dns_leaves_no_seed_overdue() {
    // A name without any address fails to resolve.
    for remaining in [&[0][..], &[]] {
        run(async {
            let mut world = pods(3).await;
            world.leave(1).await;
            world.crash(2);
            pass_without_overdue_seeds(&mut world, 40).await;
            publish(&world, SEED, remaining);
            pass_without_overdue_seeds(&mut world, 60).await;

            // New gateways get the same addresses, and are listed before they have started.
            publish(&world, SEED, &[0, 1, 2]);
            pass_without_overdue_seeds(&mut world, 40).await;
        });
    }
}

#[test]
fn a_lone_gateway_misses_peers_only_if_the_seeds_list_any() {
    run(async {
        let mut world = pods(1).await;
        assert!(!world.process(0).status().has_met_no_peer);
        assert_eq!(world.process(0).mesh.counters().dials.get(), 0);

        publish(&world, SEED, &[0, 1]);
        world.pass(SOON).await;
        assert!(world.process(0).status().has_met_no_peer);
        assert_eq!(
            world.process(0).mesh.addresses().unanswered_seeds,
            [address(1)]
        );
    });
}

#[test]
fn gateways_on_a_wildcard_join_although_lookups_are_slow() {
    run(async {
        let mut world = World::new(1, Paths::healthy());
        world.simulation.network.dns.lock().delay = Duration::from_secs(10);
        publish(&world, SEED, &[0]);
        for index in 0..2 {
            start_without_gossip(&mut world, pod(index));
        }

        world.until("a mesh", SOON, World::agrees).await;
        for process in world.running() {
            assert_eq!(process.mesh.advertised_address(), Some(process.address()));
        }
    });
}

#[test]
fn a_remote_peer_is_never_given_a_loopback_address() {
    run(async {
        let mut world = World::new(1, Paths::healthy());
        let mut first = pod(0);
        first.adjust = |node, net| {
            shared_settings(node, net);
            net.seeds = vec!["127.0.1.1:7946".to_owned()];
            net.advertise = "127.0.1.1".parse().ok();
        };
        start_without_gossip(&mut world, first);
        start_without_gossip(&mut world, gateway(1, &[0]));

        world.until("a mesh", SOON, World::agrees).await;
        assert_eq!(
            world.process(1).mesh.addresses().peers[0].address,
            address(0)
        );
    });
}

#[test]
fn an_advertised_name_that_leads_elsewhere_is_reported() {
    for (listed, problem) in [
        (1, None),
        (0, Some(AddressProblem::Duplicated)),
        (9, Some(AddressProblem::Unreachable)),
    ] {
        run(async {
            let mut world = pods(1).await;
            publish(&world, "second:7946", &[listed]);
            let mut second = gateway(1, &[0]);
            second.adjust = |_, net| net.advertise = "second".parse().ok();
            start_without_gossip(&mut world, second);
            world.pass(SOON).await;

            let peer = &world.process(0).mesh.addresses().peers[0];
            assert_eq!((peer.address, peer.problem), (address(listed), problem));
            assert!(world.agrees());
        });
    }
}

#[test]
fn a_crashed_gateway_is_expected_until_a_successful_lookup_omits_it() {
    run(async {
        let mut world = pods(2).await;
        world.crash(1);
        publish(&world, SEED, &[]);
        world.pass(SOON).await;
        assert_eq!(missing(&world, 0), ["g1"]);

        publish(&world, SEED, &[0]);
        world.pass(SOON).await;
        assert!(world.process(0).status().peers[0].dropped_from_dns);

        // DNS may have dropped the far side of a partition, so the gateway is still dialled.
        start_without_gossip(&mut world, gateway(1, &[]));
        world.until("the return", SOON, World::agrees).await;
    });
}

#[test]
fn a_vanished_zone_is_missed_until_it_returns_although_dns_drops_it() {
    run(async {
        let mut world = start_mesh(4, pod_in_zone).await;
        world.crash(2);
        world.crash(3);
        publish(&world, SEED, &[0, 1]);
        for wait in [SOON, GONE_AFTER] {
            sleep(wait).await;
            world.pass(Duration::from_secs(1)).await;
            assert_eq!(missing(&world, 0), ["g2", "g3"]);
            assert_eq!(missing(&world, 1), ["g2", "g3"]);
        }

        // The zone returns with a new gateway.
        publish(&world, SEED, &[0, 1, 4]);
        start_without_gossip(&mut world, pod_in_zone(4));
        world.pass(SOON).await;
        for index in [0, 1, 4] {
            assert_eq!(missing(&world, index), [""; 0]);
        }
    });
}

#[test]
fn a_rolling_restart_forgets_a_vanished_zone() {
    run(async {
        let mut world = start_mesh(4, pod_in_zone).await;
        // A goodbye at the same time does not speak for the other gateway.
        world.crash(2);
        world.leave(3).await;
        publish(&world, SEED, &[0, 1]);
        world.pass(SOON).await;

        for index in [0, 1] {
            assert_eq!(missing(&world, index), ["g2"]);
            world.leave(index).await;
            world.restart(index);
            world.pass(SOON).await;
            assert_eq!(missing(&world, index), [""; 0]);
        }
    });
}

#[test]
fn crashes_in_live_zones_and_the_orderly_shutdown_of_a_zone_leave_nobody_missing() {
    run(async {
        let mut world = start_mesh(4, pod_in_zone).await;
        world.crash(1);
        world.crash(2);
        publish(&world, SEED, &[0, 3]);
        world.pass(SOON).await;
        assert_eq!(missing(&world, 0), [""; 0]);

        world.leave(3).await;
        publish(&world, SEED, &[0]);
        world.pass(SOON).await;
        assert_eq!(missing(&world, 0), [""; 0]);

        sleep(GONE_AFTER).await;
        world.pass(Duration::from_secs(1)).await;
        assert_eq!(world.process(0).status().peers, []);
    });
}

#[test]
fn replacements_do_not_miss_gateways_that_they_never_met() {
    // The second replacement gets a new address, or that of the first gateway.
    for last_address in [3, 0] {
        run(async {
            let mut world = pods(2).await;
            world.crash(0);
            publish(&world, SEED, &[1, 2]);
            start_without_gossip(&mut world, pod(2));
            world.pass(Duration::from_secs(2)).await;

            world.crash(1);
            publish(&world, SEED, &[2, last_address]);
            start_without_gossip(
                &mut world,
                ProcessConfig {
                    address: address(last_address),
                    ..pod(3)
                },
            );
            world.pass(SOON).await;

            for index in [2, 3] {
                assert_eq!(world.process(index).status().peers.len(), 3);
                assert_eq!(missing(&world, index), [""; 0]);
            }
        });
    }
}

/// Crashes a gateway, and starts one with a new name at its address after `pause`. Returns the new one's index.
async fn replace(
    world: &mut World,
    index: usize,
    config: fn(usize) -> ProcessConfig,
    pause: Duration,
) -> usize {
    let address = world.process(index).address();
    world.crash(index);
    world.pass(pause).await;

    let config = config(world.processes.len());
    world.start(ProcessConfig { address, ..config })
}

fn assert_missing_everywhere(world: &World, names: &[&str]) {
    for (index, process) in world.processes.iter().enumerate() {
        if process.is_some() {
            assert_eq!(missing(world, index), names, "at g{index}");
        }
    }
}

#[test]
fn a_crashed_gateway_is_retired_once_another_one_answers_at_its_address() {
    let all_are_seeds: fn(usize) -> ProcessConfig = |index| gateway(index, &[0, 1, 2]);
    let one_is_the_seed: fn(usize) -> ProcessConfig = |index| gateway(index, &[0]);

    for config in [all_are_seeds, one_is_the_seed, pod] {
        run(async {
            let mut world = World::new(1, Paths::healthy());
            publish(&world, SEED, &[0, 1]);
            let mut running = [0, 1, 2].map(|index| world.start(config(index)));
            world.until("a mesh", SOON, World::agrees).await;
            world.pass(Duration::from_secs(6)).await;

            for round in 0..10 {
                let pause = Duration::from_millis([100, 8_000][round % 2]);
                running[round % 3] = replace(&mut world, running[round % 3], config, pause).await;
                world.pass(SOON).await;
                assert_missing_everywhere(&world, &[]);
            }

            // The predecessors stay retired when their address falls silent again.
            world.crash(running[2]);
            world.pass(SOON).await;
            assert_missing_everywhere(&world, &[&format!("g{}", running[2])]);
        });
    }
}

#[test]
fn a_gateway_is_retired_although_nobody_who_met_it_is_left() {
    run(async {
        let mut world = World::new(1, Paths::healthy());
        world.start(gateway(0, &[]));
        world.start(gateway(1, &[0]));
        world.until("a mesh", SOON, World::agrees).await;
        world.pass(Duration::from_secs(6)).await;

        world.crash(1);
        world.start(gateway(2, &[0]));
        world.pass(SOON).await;
        assert_missing_everywhere(&world, &["g1"]);

        world.leave(0).await;
        world.start(ProcessConfig {
            address: address(1),
            ..gateway(3, &[2])
        });
        world.pass(SOON).await;
        assert_missing_everywhere(&world, &[]);
    });
}

#[test]
fn a_silent_gateway_stays_missed_if_it_shared_its_address() {
    // The address of g1 stands for a load balancer that currently leads to g1.
    let behind_balancer = |index| ProcessConfig {
        adjust: |_, net| net.advertise = address(1).to_string().parse().ok(),
        ..gateway(index, &[0, 1])
    };

    run(async {
        let mut world = World::new(1, Paths::healthy());
        world.start(gateway(0, &[0, 1]));
        world.start(behind_balancer(1));
        world.start(behind_balancer(2));
        world.pass(SOON).await;

        world.crash(2);
        world.pass(SOON).await;
        assert_missing_everywhere(&world, &["g2"]);

        world.start(gateway(3, &[0, 1]));
        world.pass(SOON).await;
        assert_missing_everywhere(&world, &["g2"]);
    });
}

#[test]
fn the_address_of_a_gateway_that_said_goodbye_is_not_dialled() {
    run(async {
        let mut world = pods(2).await;
        let dials = world.process(0).mesh.counters().dials.get();
        world.leave(1).await;
        publish(&world, SEED, &[0]);

        world.pass(3 * SOON).await;
        assert_eq!(world.process(0).mesh.counters().dials.get(), dials);
    });
}

#[test]
fn another_mesh_that_reuses_an_address_is_neither_joined_nor_reported() {
    let other_name = ProcessConfig {
        name: "staging".to_owned(),
        ..gateway(1, &[])
    };
    let other_secret = ProcessConfig {
        secret: SECRET.map(|byte| !byte),
        ..gateway(1, &[])
    };
    let other_cluster = ProcessConfig {
        adjust: |node, _| node.cluster = "staging".to_owned(),
        ..gateway(1, &[])
    };

    for stranger in [other_name, other_secret, other_cluster] {
        run(async {
            let mut world = pods(2).await;
            world.crash(1);
            publish(&world, SEED, &[0]);
            world.pass(SOON).await;

            let stranger = start_without_gossip(&mut world, stranger);
            sleep(SOON).await;
            let refused = &world.process(stranger).mesh.counters().handshakes_refused;
            assert!(
                LinkFailure::ALL
                    .iter()
                    .any(|reason| refused.get(*reason) > 0)
            );
            for process in world.running() {
                assert_eq!(process.linked(), []);
                assert_eq!(process.mesh.refusals(), []);
            }
        });
    }
}

mod slow {
    use super::*;

    #[test]
    fn halves_that_are_apart_for_an_hour_miss_each_other_and_then_converge() {
        run(async {
            let mut world = pods(4).await;
            for (near, far) in [(0, 2), (0, 3), (1, 2), (1, 3)] {
                world.simulation.network.cut(address(near), address(far));
                world.simulation.network.cut(address(far), address(near));
            }

            for _ in 0..6 {
                sleep(Duration::from_secs(599)).await;
                world.pass(Duration::from_secs(1)).await;
                assert_eq!(missing(&world, 0), ["g2", "g3"]);
                assert_eq!(missing(&world, 3), ["g0", "g1"]);
                assert!(world.place(0, 10) && world.place(3, 10));
            }

            world.simulation.network.restore_all();
            world.until("one mesh", SOON, World::agrees).await;
            assert!(world.process(1).status().blocks >= 20);
        });
    }
}
