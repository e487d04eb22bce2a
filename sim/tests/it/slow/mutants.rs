//! Every mutant is found by a seed of the swarm, or by a scenario that measures the effect of its rule.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::Path;
use std::sync::Arc;

use covey_crdt::digest::Digest;
use covey_crdt::id::WorkerId;
use covey_crdt::mutant;
use covey_mesh::node::Node;
use covey_mesh::status::Phase;
use covey_simulator::compare::{Period, measure};
use covey_simulator::scenario::file::{Overrides, Scenario};
use covey_simulator::scenario::presets;
use covey_simulator::scenario::{Cut, Event, Fault, FeedPlan, PathOverride, Plan};
use covey_simulator::search::mutant::MUTANTS;
use covey_simulator::search::mutant_search::search_all;
use covey_simulator::world::{Checks, RunOptions, World, run};

#[test]
fn every_mutant_is_found_by_a_seed_that_is_sound_without_it() {
    let mut searches = search_all(MUTANTS, 0, |search| {
        if search.is_outdated {
            // Unlike `eprintln!`, this is also shown if the test passes.
            writeln!(std::io::stderr(), "outdated seed: {search}").unwrap();
        }
    });
    assert!(searches.len() > 25, "most mutants are found by seeds");
    searches.retain(|search| search.invariant.is_none());
    assert_eq!(searches, [], "not found");
}

#[test]
fn a_degraded_link_suspends_the_check_of_rate_limits_only_while_it_lasts() {
    let mut plan = Plan::from_seed(89);
    let change = PathOverride {
        delay_us: Some(400_000),
        ..PathOverride::new(Cut::Isolate { node: 1 })
    };
    let fault = Fault::Degrade {
        change,
        for_ms: 1_000,
    };
    let partition = Fault::Cut {
        cut: Cut::Isolate { node: 2 },
        for_ms: 5_000,
    };
    plan.faults_ms = 200_000;
    let events = [(500, fault), (6_000, partition)];
    plan.events = events.map(|(at_ms, fault)| Event { at_ms, fault }).into();

    assert_eq!(run(&plan).violations, []);
    let outcome = mutant::with("usage-not-reconciled", || run(&plan));
    assert_eq!(outcome.violations[0].invariant, "I16");
}

#[test]
fn early_ops_fill_the_memory_only_without_the_limit() {
    // A gateway cannot apply its peer's pushes until it has copied the replica, which takes long.
    let mut plan = Plan {
        nodes: 2,
        starts_ms: vec![0, 8_000],
        ops_per_min: 120_000,
        sessions: 2_000,
        faults_ms: 20_000,
        ..Plan::default()
    };
    plan.sizes.reply_bytes = 1_000;
    plan.sizes.repair_bytes_per_s = 4_000;
    plan.sizes.held_bytes = 4_096;

    let held_bytes = || {
        let options = RunOptions {
            until_us: Some(10_000_000),
            ..RunOptions::default()
        };
        let mut world = World::new(plan.clone(), options);
        world.run_to_end();
        let (_, node, _) = world.running().nth(1).expect("gw-1 is running");
        node.held_bytes()
    };
    let limited = held_bytes();
    let unlimited = mutant::with("held-ops-unbounded", held_bytes);
    assert!(
        limited <= 4_096 && unlimited > 4_096,
        "{limited}, {unlimited}"
    );
}

/// Runs a plan with 8 gateways under load until a moment, and measures the mesh.
fn under_load<T>(
    mutant: Option<&'static str>,
    change: impl Fn(&mut Plan),
    until_s: u64,
    measure: impl Fn(&World) -> T,
) -> T {
    let run = || {
        let mut plan = presets::find("partition")
            .expect("a scenario")
            .scenario()
            .plan;
        change(&mut plan);
        let watch = RunOptions {
            until_us: Some(until_s * 1_000_000),
            checks: Checks::Digests,
            ..RunOptions::default()
        };
        let mut world = World::new(plan, watch);
        world.run_to_end();
        measure(&world)
    };
    mutant.map_or_else(run, |name| mutant::with(name, run))
}

/// Counts the holders that differ between two clean gateways, although both have applied the same ops about the worker.
fn lost(world: &World) -> usize {
    let without = |one: &Node, other: &Node| -> BTreeSet<WorkerId> {
        let unapplied = one.vector().replica_ids().flat_map(|(replica_id, seq)| {
            world
                .oracle()
                .log(replica_id)
                .iter()
                .take(seq as usize)
                .skip(other.vector().seq(replica_id) as usize)
        });
        unapplied.map(|op| op.worker().clone()).collect()
    };
    let differing = |one: &Node, other: &Node| {
        let behind = &without(one, other) | &without(other, one);
        let holders = |node: &Node| -> BTreeMap<_, Digest> {
            let all = node
                .replica()
                .holders()
                .filter(|(worker, _, _)| !behind.contains(*worker));
            let all = all.map(|(worker, keyspace, placed)| {
                ((worker.clone(), Arc::clone(keyspace)), placed.digest())
            });
            all.filter(|(_, digest)| *digest != Digest::default())
                .collect()
        };
        let (one, other) = (holders(one), holders(other));
        let keys: BTreeSet<_> = one.keys().chain(other.keys()).collect();
        keys.into_iter()
            .filter(|key| one.get(*key) != other.get(*key))
            .count()
    };
    let nodes: Vec<_> = world.running().map(|(_, node, _)| node).collect();
    let clean = nodes
        .windows(2)
        .filter(|pair| pair.iter().all(|node| node.phase() == Phase::Clean));
    clean.map(|pair| differing(pair[0], pair[1])).sum()
}

/// P9: a cloned gateway publishes while it is isolated, with op numbers that the original one uses, too. Vectors are
/// never equal under load, so only periodic sessions find the differences.
#[test]
fn lost_ops_remain_lost_in_a_busy_mesh_without_periodic_repair() {
    let clone = |plan: &mut Plan| {
        plan.sizes.periodic_repair_ms = 1_000;
        let isolation = Fault::Cut {
            cut: Cut::Isolate { node: 1 },
            for_ms: 3_000,
        };
        let events = [
            (9_990, isolation),
            (10_000, Fault::Clone { node: 1, of: 0 }),
        ];
        plan.events = events
            .into_iter()
            .map(|(at_ms, fault)| Event { at_ms, fault })
            .collect();
    };

    // Without sessions, the clone fetches block hashes for a few seconds, and `lost` skips what it has yet to apply.
    assert_eq!(under_load(None, clone, 22, lost), 0);
    assert!(under_load(Some("no-periodic-repair"), clone, 22, lost) > 5);
}

/// P12: of two processes with one replica ID, one takes a new replica ID.
#[test]
fn cloned_gateways_keep_one_replica_id_if_they_ignore_each_other() {
    let clone = |plan: &mut Plan| {
        (plan.nodes, plan.ops_per_min) = (3, 600);
        plan.events = vec![Event {
            at_ms: 10_000,
            fault: Fault::Clone { node: 1, of: 0 },
        }];
    };
    let replica_ids = |world: &World| {
        world
            .running()
            .map(|(_, node, _)| node.replica_id())
            .collect::<BTreeSet<_>>()
            .len()
    };
    assert_eq!(under_load(None, clone, 12, replica_ids), 3);
    assert_eq!(
        under_load(Some("cloned-replica-id-continues"), clone, 12, replica_ids),
        2
    );
}

/// Time between two batches of an engine in [`longest_feed_outage_ms`].
const BATCH_MS: u64 = 100;

/// Returns the longest time after a fault in which a feed at gateway 0 is missing or incomplete, or does not advance.
fn longest_feed_outage_ms(fault: Fault) -> u64 {
    // By then, the engines have dropped their first batches, so a new subscriber cannot get a complete state from them.
    let at_ms = 20_000;
    let plan = Plan {
        nodes: 3,
        workers: 6,
        faults_ms: 60_000,
        feeds: Some(FeedPlan {
            batch_ms: BATCH_MS,
            copies: 40,
            ..FeedPlan::RELIABLE
        }),
        events: vec![Event { at_ms, fault }],
        ..Plan::default()
    };
    // A raised incarnation discards the known blocks, so its feed is meant to be incomplete.
    let may_be_incomplete = matches!(fault, Fault::Raise { .. });

    let mut world = World::new(plan, RunOptions::default());
    let (mut advanced, mut longest_us) = (BTreeMap::new(), 0);
    while world.step() && !world.is_recovering() {
        let now_us = world.now_us();
        if now_us < (at_ms - BATCH_MS) * 1_000 {
            continue;
        }
        let (_, node, _) = world.running().next().unwrap();
        for (worker, feed) in node.replica().feeds() {
            let (position, at_us) = advanced.entry(worker.clone()).or_insert((0, now_us));
            if (feed.is_complete || may_be_incomplete) && feed.key.position > *position {
                (*position, *at_us) = (feed.key.position, now_us);
            }
        }
        let ages_us = advanced.values().map(|(_, at_us)| now_us - at_us);
        longest_us = ages_us.fold(longest_us, u64::max);
    }
    assert_eq!(world.outcome().violations, []);
    longest_us / 1_000
}

/// Without P11 or R11, a feed still recovers after 2 s, when it counts as stuck. These rules avoid the outage until
/// then.
fn assert_outage_only_with(name: &'static str, fault: Fault) {
    let sound_ms = longest_feed_outage_ms(fault);
    let mutated_ms = mutant::with(name, || longest_feed_outage_ms(fault));
    assert!(
        sound_ms < 1_000 && mutated_ms >= 2_000,
        "{sound_ms} ms with the rule, {mutated_ms} ms without it"
    );
}

/// P11: an isolated gateway reads all feeds itself, in generations that lack the earlier blocks.
#[test]
fn a_gateway_that_returns_interrupts_feeds_unless_their_publishers_overtake_it() {
    let isolation = Fault::Cut {
        cut: Cut::Isolate { node: 2 },
        for_ms: 20_000,
    };
    assert_outage_only_with("overtaken-feed-continues", isolation);
}

/// R11: a raised incarnation removes the feed, although the engine's events continue.
#[test]
fn a_raised_incarnation_interrupts_a_feed_unless_its_subscriber_starts_a_generation() {
    assert_outage_only_with("raised-continues", Fault::Raise { node: 0, worker: 0 });
}

/// Plays sessions with equal prefixes at a rate that keeps the workers busy, so that missing load information has an
/// effect.
fn hot(mutant: Option<&'static str>) -> Period {
    let text = r#"
        gateways = 8
        workers = 12
        workload = { kind = "hot-prefix", sessions = "95/s" }
        warmup = "0s"
        duration = "12s"
        engine = { prefill_tokens_per_s = 10_000, attention_tokens = 0, decode_step = "0s", decode_read_tokens_per_s = 0 }
    "#;
    let scenario =
        Scenario::parse(text, Path::new("hot.toml"), Overrides::default()).expect("a valid file");
    // A mutant is active only on this thread.
    let run = || {
        measure(&scenario, scenario.plan.clone(), |_| {})
            .expect("no panic")
            .whole
    };
    mutant.map_or_else(run, |name| mutant::with(name, run))
}

/// With the load registers of the others, gateways distribute requests for a popular prefix.
#[test]
fn gateways_overload_workers_only_without_load_registers() {
    let (sound, is_active) = (hot(None), hot(Some("loads-dropped")));
    assert!(sound.balance_computed_tokens < Some(1.4), "{sound:?}");
    assert!(
        is_active.ttft_mean_s > sound.ttft_mean_s.map(|mean| 1.1 * mean),
        "{is_active:?} and {sound:?}"
    );
}
