//! Single hazards of connections: cuts of various lengths, half-open links, simultaneous dials, restarts, simultaneous
//! starts, other secrets, stalls, shutdowns under load, changed addresses.

use std::ops::Range;
use std::time::Duration;

use covey_crdt::id::ReplicaId;
use covey_mesh::class::Class;
use covey_mesh::inspection::Query;

use super::network::Paths;
use super::process::ProcessConfig;
use super::run;
use super::world::{World, address, gateway};
use crate::statistics::link_failure::LinkFailure;

const SOON: Duration = Duration::from_secs(10);
/// Limit for convergence after a partition.
const HEAL: Duration = Duration::from_secs(2);

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Starts gateways and waits until their links are settled.
async fn settled(seed: u64, gateways: usize) -> World {
    let mut world = World::with_gateways(seed, Paths::healthy(), gateways);
    world.until("linked and clean", SOON, World::agrees).await;
    world.pass(ms(6_000)).await;
    world
}

fn cut(world: &World, a: usize, b: usize) {
    world.simulation.network.cut(address(a), address(b));
    world.simulation.network.cut(address(b), address(a));
}

fn replica_id(world: &World, index: usize) -> ReplicaId {
    world.process(index).mesh.replica_id()
}

/// Cuts one or both directions at every stage of the handshake, for about as long as its timeouts.
#[test]
fn an_interrupted_handshake_is_not_blamed_on_the_peer() {
    let paths = Paths {
        delay_us: 40_000,
        ..Paths::healthy()
    };

    for directions in [&[(0, 1)][..], &[(1, 0)], &[(0, 1), (1, 0)]] {
        for start_ms in (40..=320).step_by(40) {
            for cut_ms in [2_900, 3_100, 4_000] {
                run(async {
                    let mut world = World::new(start_ms + cut_ms, paths);
                    world.start(gateway(0, &[]));
                    world.start(gateway(1, &[0]));
                    world.pass(ms(start_ms)).await;

                    for (from, to) in directions {
                        world.simulation.network.cut(address(*from), address(*to));
                    }
                    world.pass(ms(cut_ms)).await;
                    world.simulation.network.restore_all();
                    world.until("a link", 2 * SOON, World::agrees).await;

                    for process in world.running() {
                        let counters = process.mesh.counters();
                        let is_blamed = counters.dials_failed.get(LinkFailure::Protocol) > 0
                            || counters.handshakes_refused.get(LinkFailure::Protocol) > 0;
                        assert!(
                            !is_blamed,
                            "{directions:?} cut after {start_ms} ms for {cut_ms} ms: {counters:?}"
                        );
                    }
                });
            }
        }
    }
}

#[test]
fn cuts_around_the_idle_timeout_heal_within_two_seconds() {
    cuts_heal(&[700, 2_950, 4_500]);
}

fn cuts_heal(cuts_ms: &[u64]) {
    for &cut_ms in cuts_ms {
        run(async {
            let mut world = settled(cut_ms, 3).await;
            cut(&world, 0, 1);
            cut(&world, 0, 2);
            // The load fills the congestion window. Then only QUIC's probes detect the end of the cut.
            for _ in 0..cut_ms / 50 {
                assert!((0..3).all(|index| world.place(index, 60)));
                world.pass(ms(50)).await;
            }
            world.simulation.network.restore_all();
            let took = world
                .until(
                    &format!("whole after a cut of {cut_ms} ms"),
                    HEAL,
                    World::has_converged,
                )
                .await;
            eprintln!("a cut of {cut_ms} ms healed in {took:?}");
        });
    }
}

#[test]
fn a_half_open_link_is_replaced_when_the_peer_dials_again() {
    // The gateway with the dead link has dialled it and has the smaller replica ID. The rule for simultaneous dials
    // would keep the link.
    let mut tried = 0;
    for seed in 0..12 {
        run(async {
            let mut world = World::new(seed, Paths::healthy());
            world.start(gateway(0, &[1]));
            world.start(gateway(1, &[]));
            world.until("linked and clean", SOON, World::agrees).await;
            world.pass(ms(6_000)).await;
            if replica_id(&world, 0) > replica_id(&world, 1) {
                return;
            }
            tried += 1;
            let dials_before = world.process(1).mesh.counters().dials.get();
            // Gateway 1 receives nothing from now on, so its connection times out first.
            world.simulation.network.cut(address(0), address(1));
            // The load fills the congestion window of gateway 0, so gateway 0 sends nothing that gateway 1 could answer
            // with a reset.
            for _ in 0..24 {
                assert!((0..4).all(|_| world.place(0, 900)));
                world.pass(ms(50)).await;
            }
            world.simulation.network.cut(address(1), address(0));
            world
                .until("the link is lost on one side", SOON, |world| {
                    world.process(1).linked().is_empty()
                })
                .await;
            assert_eq!(
                world.process(0).linked().len(),
                1,
                "the other side still has the link"
            );
            world.simulation.network.restore_all();
            world
                .until("linked again", ms(700), |world| {
                    world.process(1).linked().len() == 1
                })
                .await;
            assert!(world.place(1, 5));
            world.until("whole", HEAL, World::has_converged).await;
            world.pass(ms(3_000)).await;
            assert_eq!(
                world.process(1).mesh.counters().dials.get(),
                dials_before + 1,
                "its first dial succeeds"
            );
        });
    }
    assert!(tried >= 3, "{tried}");
}

#[test]
fn simultaneous_dials_result_in_one_stable_link() {
    dial_simultaneously(0..4);
}

fn dial_simultaneously(seeds: Range<u64>) {
    for seed in seeds {
        run(async {
            let mut world = World::with_gateways(
                seed,
                Paths {
                    delay_us: 20_000,
                    jitter_us: 5_000,
                    ..Paths::healthy()
                },
                2,
            );
            world.until("linked and clean", SOON, World::agrees).await;
            world.pass(ms(1_000)).await;
            world.pass(ms(20_000)).await;
            for process in world.running() {
                let linked = process.linked();
                assert!(
                    linked.len() == 1 && linked[0].1 > 19_500,
                    "seed {seed}: {}",
                    world.describe()
                );
                assert!(
                    process.mesh.counters().dials.get() <= 2,
                    "seed {seed}: {}",
                    world.describe()
                );
            }
        });
    }
}

#[test]
fn a_restarted_gateway_is_linked_while_the_connection_of_its_previous_replica_id_still_exists() {
    for gap_ms in [0, 20, 300, 2_000, 5_000] {
        run(async {
            let mut world = settled(gap_ms, 3).await;
            world.crash(1);
            world.pass(ms(gap_ms)).await;
            world.restart(1);
            let took = world
                .until("whole again", ms(3_000), World::has_converged)
                .await;
            eprintln!("a gateway restarted after {gap_ms} ms converged in {took:?}");
        });
    }
}

#[test]
fn gateways_with_one_seed_are_linked_soon_also_after_one_has_left_and_returned() {
    run(async {
        let mut world = World::new(11, Paths::healthy());
        world.start(gateway(0, &[]));
        world.start(gateway(1, &[0]));
        world.start(gateway(2, &[0]));
        world
            .until("linked and clean", ms(5_000), World::agrees)
            .await;
        world.leave(2).await;
        world.until("unlinked", ms(1_000), World::agrees).await;
        assert!(world.place(1, 100));
        world.restart(2);
        world
            .until("whole again", ms(3_000), World::has_converged)
            .await;
    });
}

#[test]
fn ops_take_the_delay_of_their_link_and_the_histograms_show_it() {
    run(async {
        let mut world = World::with_gateways(
            12,
            Paths {
                delay_us: 60_000,
                ..Paths::healthy()
            },
            2,
        );
        world.until("linked and clean", SOON, World::agrees).await;
        for _ in 0..100 {
            assert!(world.place(0, 40));
            world.pass(ms(20)).await;
        }
        let counters = world.process(1).mesh.counters();
        assert!(
            (60..70).contains(&counters.propagation_ms.quantiles().p50),
            "{counters:?}"
        );
        let rtt = world.process(1).mesh.links()[0].rtt;
        assert!((ms(120)..ms(130)).contains(&rtt), "{rtt:?}");
    });
}

#[test]
fn queries_do_not_wait_for_a_timer() {
    run(async {
        let world = settled(13, 1).await;
        for _ in 0..20 {
            let asked = world.elapsed();
            let page = world.process(0).mesh.inspect(Query::State { after: None });
            page.await.expect("a page");
            assert!(world.elapsed() - asked < ms(5));
        }
    });
}

#[test]
fn seventeen_gateways_that_start_together_are_linked() {
    run(async {
        let mut world = World::with_gateways(
            1,
            Paths {
                delay_us: 1_000,
                jitter_us: 1_000,
                ..Paths::healthy()
            },
            17,
        );
        let took = world
            .until("all linked and clean", SOON, World::agrees)
            .await;
        let dials: u64 = world
            .running()
            .map(|process| process.mesh.counters().dials.get())
            .sum();
        eprintln!(
            "17 gateways, {took:?}, {dials} dials, {:?}",
            world.simulation.network.counts()
        );
        assert!(dials <= 17 * 16 * 3 / 2, "{dials} dials for 136 links");
        assert!((0..17).all(|index| world.place(index, 10)));
        world.until("whole", HEAL, World::has_converged).await;
    });
}

#[test]
fn a_gateway_with_another_secret_is_refused_and_does_not_affect_the_others() {
    run(async {
        let mut world = settled(3, 2).await;
        let stranger = ProcessConfig {
            secret: [7; 32],
            ..gateway(2, &[0, 1])
        };
        let index = world.start(stranger);
        world.pass(ms(20_000)).await;
        let counters = world.process(index).mesh.counters();
        assert!(world.process(index).mesh.links().is_empty());
        assert!(
            counters.dials_failed.get(LinkFailure::Secret) >= 2,
            "{counters:?}"
        );
        assert!(
            counters.dials.get() <= 20,
            "it backs off: {} dials",
            counters.dials.get()
        );
        world.crash(index);
        for process in world.running() {
            let (name, up_ms) = process.linked()[0].clone();
            assert!(up_ms > 25_000, "the link with {name} was not affected");
        }
        assert!(world.agrees());
    });
}

#[test]
fn a_stall_below_the_watchdogs_limit_changes_no_replica_id() {
    for whole in [false, true] {
        run(async {
            let mut world = settled(4, 3).await;
            let before = replica_id(&world, 0);
            let gates = world.process(0).stall(whole);
            world.pass(ms(1_700)).await;
            assert!((0..3).all(|index| world.place(index, 30)));
            gates.turns.open();
            gates.quic.open();
            world.until("whole", HEAL, World::has_converged).await;
            assert_eq!(replica_id(&world, 0), before);
            assert!(
                world
                    .running()
                    .all(|process| process.linked().iter().all(|(_, up_ms)| *up_ms > 7_000))
            );
        });
    }
}

#[test]
fn a_replaced_driver_that_resumes_does_not_affect_its_successor() {
    run(async {
        let mut world = settled(5, 3).await;
        let before = replica_id(&world, 0);
        let gates = world.process(0).stall(true);
        world
            .until("replaced", SOON, |world| replica_id(world, 0) != before)
            .await;
        world
            .until(
                "the new replica ID is whole",
                ms(4_000),
                World::has_converged,
            )
            .await;
        world.pass(ms(6_000)).await;
        let after = replica_id(&world, 0);
        gates.turns.open();
        gates.quic.open();
        world.pass(ms(5_000)).await;
        assert_eq!(replica_id(&world, 0), after);
        assert!(world.has_converged());
        assert!(
            world
                .running()
                .all(|process| process.linked().iter().all(|(_, up_ms)| *up_ms > 9_000)),
            "{}",
            world.describe()
        );
    });
}

#[test]
fn commands_for_a_stalled_driver_are_left_to_its_successor() {
    run(async {
        let mut world = settled(10, 2).await;
        let before = replica_id(&world, 0);
        let gates = world.process(0).stall(true);
        while !world.process(0).shared.current.load().is_replaced() {
            tokio::time::sleep(ms(5)).await;
        }
        // The old driver resumes before its successor has started, when the queue contains commands.
        for _ in 0..20 {
            world.add_worker(0);
        }
        gates.turns.open();
        gates.quic.open();
        world
            .until("another replica ID", SOON, |world| {
                replica_id(world, 0) != before
            })
            .await;
        world
            .until(
                "all workers are on all gateways",
                ms(5_000),
                World::has_converged,
            )
            .await;
    });
}

#[test]
fn a_donor_with_a_full_repair_stream_shuts_down_in_time() {
    run(async {
        let mut world = World::with_gateways(
            6,
            Paths {
                delay_us: 30_000,
                ..Paths::healthy()
            },
            2,
        );
        world.until("linked and clean", SOON, World::agrees).await;
        for _ in 0..100 {
            assert!((0..20).all(|_| world.place(0, 400)));
            world.pass(ms(20)).await;
        }
        world.until("whole", SOON, World::has_converged).await;
        let joiner = world.start(gateway(2, &[0, 1]));
        world
            .until("a session runs", SOON, |world| {
                world.process(joiner).status().repairing
            })
            .await;
        world.pass(ms(150)).await;
        // `leave` checks the limit. The joining gateway continues with another donor.
        world.leave(0).await;
        world.until("whole", ms(60_000), World::has_converged).await;
    });
}

#[test]
fn an_idle_link_is_kept_alive() {
    stay_idle(2);
}

fn stay_idle(minutes: u64) {
    run(async {
        let mut world = settled(7, 2).await;
        for _ in 0..minutes {
            tokio::time::sleep(ms(60_000)).await;
            world.check();
        }
        world.pass(ms(500)).await;
        assert!(
            world
                .running()
                .all(|process| process.linked()[0].1 > minutes * 60_000),
            "{}",
            world.describe()
        );
    });
}

#[test]
fn a_gateway_whose_nat_address_changes_is_linked_again_within_five_seconds() {
    run(async {
        let mut world = settled(8, 3).await;
        let visible_at = std::net::SocketAddr::from(([192, 0, 2, 1], 9_999));
        world
            .simulation
            .network
            .change_address(address(0), visible_at);
        assert!((0..3).all(|index| world.place(index, 5)));
        let took = world
            .until(
                "whole from the new address",
                ms(5_000),
                World::has_converged,
            )
            .await;
        eprintln!("whole again in {took:?}");
        let seen = world.process(1).mesh.links();
        assert!(
            seen.iter()
                .any(|link| link.name == "g0" && link.address == visible_at),
            "{seen:?}"
        );
    });
}

#[test]
fn a_stalled_loop_blocks_its_peers_and_no_op_is_lost() {
    run(async {
        let mut world = settled(9, 2).await;
        let gates = world.process(1).stall(false);
        let mut paused = false;
        for _ in 0..34 {
            assert!((0..30).all(|_| world.place(0, 900)));
            world.pass(ms(50)).await;
            let counters = world.process(0).mesh.counters();
            paused |= world.process(0).mesh.links()[0].queued_bytes > 700_000
                || counters.frames_dropped.get(Class::Push) > 0;
        }
        assert!(
            paused,
            "the load was too small to fill a queue: {}",
            world.describe()
        );
        gates.turns.open();
        world.until("whole", SOON, World::has_converged).await;
        let counters = world.process(0).mesh.counters();
        eprintln!(
            "dropped {:?}, sent bytes {:?}",
            counters.frames_dropped, counters.bytes_out
        );
        assert!(world.place(0, 5));
        let took = world
            .until("pushes flow again", ms(500), World::has_converged)
            .await;
        eprintln!("a push after the pause took {took:?}");
    });
}

mod slow {
    use super::*;

    #[test]
    fn a_cut_of_any_length_heals_within_two_seconds() {
        cuts_heal(&[
            200, 1_300, 1_500, 1_700, 2_500, 3_500, 6_000, 9_000, 20_000, 70_000,
        ]);
    }

    #[test]
    fn simultaneous_dials_with_more_seeds() {
        dial_simultaneously(4..20);
    }

    #[test]
    fn an_idle_link_is_kept_alive_for_an_hour() {
        stay_idle(60);
    }
}
