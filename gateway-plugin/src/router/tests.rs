//! The plugin with a real node: lookups, placements, load and labels.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use covey_crdt::hash::HashKey;
use covey_crdt::id::{BootId, GatewayName, ModelName, ReplicaId, WorkerId};
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_crdt::timestamp::WallMs;
use covey_mesh::input::{Input, Load, Local, MonoTime};
use covey_mesh::mesh_event::{ClockState, MeshEvent};
use covey_mesh::node::{Node, NodeConfig};
use covey_mesh::output::Output;

use super::*;

mod external_load;
mod pace;
mod rig;
mod routing_mode;
mod tickets;

use self::rig::Rig;

fn id(name: &str) -> WorkerId {
    WorkerId::new(name, 0).expect("a name")
}

fn keyspace(block_units: u32) -> Arc<Keyspace> {
    let model = ModelName::new("m").expect("a name");
    Arc::new(
        Keyspace::new(model, Unit::Bytes, block_units, HashKey::ZERO.id()).expect("a block size"),
    )
}

/// Returns a new prompt of 2,000 tokens.
fn long_prompt(seed: u64) -> RequestKey {
    let text: Vec<u8> = (0..1_000u64)
        .flat_map(|n| (n + seed * 1_000).to_le_bytes())
        .collect();
    key(&text)
}

/// Returns a plugin and its clock in microseconds.
fn on_a_clock() -> (Plugin, Arc<AtomicU64>) {
    let now_us = Arc::new(AtomicU64::new(1));
    let read = Arc::clone(&now_us);
    let clock = Clock::new(move || read.load(Ordering::Relaxed));
    (
        Plugin::new(&PluginConfig {
            policy: Policy::CacheAware,
            seed: 3,
            clock,
        }),
        now_us,
    )
}

fn key(text: &[u8]) -> RequestKey {
    RequestKey::of_bytes(&keyspace(16), &HashKey::ZERO, b"", text)
}

/// Returns a prompt of 100 different blocks with 4 tokens each.
fn prompt(seed: u32) -> Vec<u8> {
    (0..400u32)
        .flat_map(|n| (n + seed * 1_000).to_le_bytes())
        .collect()
}

/// Hazard 13: a gateway without a mesh has a replica, too.
#[test]
fn a_single_gateway_routes_the_next_turn_to_the_same_worker() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a", "b", "c", "d", "e"]);
    let mut text = prompt(1);
    assert_eq!(rig.outcome(&text), Outcome::None);
    let first = rig.serve(
        &text,
        b"the answer as the next turn will carry it, some forty bytes",
    );
    text.extend(b"the answer as the next turn will carry it, some forty bytes");
    text.extend(b" and the next question");
    // More requests with the same prefix would count as a shared prefix.
    for _ in 0..3 {
        let next = rig.route(&key(&text));
        assert_eq!(
            (next.outcome, &next.worker, next.reason),
            (Outcome::Hit, &first, crate::policy::Reason::Holder)
        );
        // The chain consists of 1,600 bytes of the prompt and 48 bytes of the response.
        assert_eq!(next.predicted_tokens, (1_600 + 48) / 4);
    }
}

#[test]
fn the_last_token_of_a_cached_prompt_is_computed() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    rig.serve(&prompt(1), b"");
    let again = rig.route(&key(&prompt(1)));
    assert_eq!((again.predicted_tokens, again.prompt_tokens), (399, 400));
    assert_eq!(rig.plugin.own_load(&id("a")).queued_tokens, 1);
}

/// Hazard 11: a placement needs a worker that accepted the request.
#[test]
fn a_rejected_request_is_not_placed() {
    let rig = Rig::with_workers(Policy::CacheAware, &["a", "b"]);
    let key = key(&prompt(1));
    let failed = rig.route(&key);
    rig.plugin
        .ended(failed.ticket, &key, b"never produced", End::Aborted);
    assert_eq!(rig.placed_workers(), []);
    let exclude = [failed.worker.clone()];
    let mut retried = rig
        .plugin
        .route(
            &key,
            &Hints {
                exclude: &exclude,
                ..Hints::default()
            },
        )
        .expect("b is left");
    assert_ne!(retried.worker, failed.worker);
    assert_eq!(rig.placed_workers(), []);
    rig.plugin.accepted(&mut retried.ticket, &key);
    rig.plugin.accepted(&mut retried.ticket, &key);
    assert_eq!(
        rig.placed_workers(),
        [retried.worker.clone()],
        "only the first call has an effect"
    );
    rig.plugin.answering(&mut retried.ticket);
    rig.plugin.ended(retried.ticket, &key, b"", End::Failed);
    assert_eq!(
        rig.placed_workers().len(),
        1,
        "a broken answer claims nothing more"
    );
    assert_eq!(rig.plugin.stats().placements, 1);
}

/// Hazard 4: the label describes the selected worker.
#[test]
fn outcomes_describe_the_selected_worker() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a", "b", "c"]);
    let holder = rig.serve(&prompt(1), b"");
    let exclude = [holder.clone()];
    let retried = rig.plugin.route(
        &key(&prompt(1)),
        &Hints {
            exclude: &exclude,
            ..Hints::default()
        },
    );
    assert_eq!(retried.expect("two are left").outcome, Outcome::Unscorable);
    rig.plugin.set_worker_unhealthy(&holder, true);
    assert_eq!(rig.outcome(&prompt(1)), Outcome::Unscorable);
    assert!(
        !rig.plugin
            .overlap(&key(&prompt(1)))
            .expect("looked up")
            .steps()
            .is_empty(),
        "it is still held"
    );
    rig.plugin.set_worker_unhealthy(&holder, false);
    assert_eq!(rig.outcome(&prompt(1)), Outcome::Hit);
    // The worker has 8 % of the next prompt, which is not worth waiting for it.
    let mut other = prompt(1)[..128].to_vec();
    other.extend(&prompt(2)[128..]);
    let busy: Vec<_> = (0..40)
        .map(|_| rig.route(&key(&prompt(1))))
        .filter(|r| r.worker == holder)
        .collect();
    let misses = rig.plugin.stats().of(Outcome::Miss);
    assert_eq!(rig.outcome(&other), Outcome::Miss);
    assert_eq!(rig.plugin.stats().of(Outcome::Miss), misses + 1);
    drop(busy);
    let before = rig.plugin.incarnation(&holder);
    assert!(rig.plugin.worker_forgotten(&holder));
    rig.pump();
    let after = rig.plugin.incarnation(&holder);
    assert_eq!(
        (after.counter, after.boot_id),
        (before.counter + 1, before.boot_id)
    );
    assert!(
        rig.plugin
            .overlap(&key(&prompt(1)))
            .expect("looked up")
            .steps()
            .is_empty(),
        "nothing is held any more"
    );
    rig.route(&key(&prompt(1)));
    rig.plugin.worker_removed(&holder);
    rig.pump();
    assert_eq!(
        rig.outcome(&prompt(1)),
        Outcome::None,
        "removal took its coverage"
    );
    let stats = rig.plugin.stats();
    assert_eq!((stats.of(Outcome::Unscorable), stats.no_worker), (2, 0));
}

#[test]
fn workers_of_other_gateways_are_not_selected() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    // A worker of another gateway has a record and coverage, but no address here.
    rig.probe("far", "boot");
    let incarnation = rig.plugin.incarnation(&id("far"));
    let (keyspace, chain) = (keyspace(16), Arc::clone(key(&prompt(1)).chain()));
    let place = Local::Place {
        worker: id("far"),
        keyspace,
        incarnation,
        chain,
    };
    rig.submitted.lock().expect("no test panicked").push(place);
    rig.pump();
    let routed = rig.route(&key(&prompt(1)));
    assert_eq!(
        (routed.worker, routed.outcome),
        (id("a"), Outcome::Unscorable)
    );
    rig.plugin.worker_seen(&id("far"));
    let routed = rig.route(&key(&prompt(1)));
    assert_eq!((routed.worker, routed.outcome), (id("far"), Outcome::Hit));
}

/// Hazard 14: keyspaces with different block sizes are separate.
#[test]
fn block_sizes_have_separate_keyspaces() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a", "b"]);
    rig.serve(&prompt(1), b"");
    let other = RequestKey::of_bytes(&keyspace(32), &HashKey::ZERO, b"", &prompt(1));
    assert_eq!(rig.route(&other).outcome, Outcome::None);
    let salted = RequestKey::of_bytes(&keyspace(16), &HashKey::ZERO, b"lora", &prompt(1));
    assert_eq!(rig.route(&salted).outcome, Outcome::None);
}

#[test]
fn a_stale_view_is_not_used() {
    struct Silent(Arc<Mutex<Duration>>);
    impl Sink for Silent {
        fn submit(&self, _: Local) -> bool {
            true
        }
        fn silent_for(&self) -> Duration {
            *self.0.lock().expect("no test panicked")
        }
    }
    let plugin = Arc::new(Plugin::new(&PluginConfig::default()));
    plugin.worker_seen(&id("a"));
    let silent = Arc::new(Mutex::new(Duration::ZERO));
    plugin.connect(Silent(Arc::clone(&silent)));
    let outcome = || {
        plugin
            .route(&key(&prompt(1)), &Hints::default())
            .expect("a is usable")
            .outcome
    };
    assert_eq!(outcome(), Outcome::Stale, "nothing fed it yet");
    let mut rig = Rig::over(Arc::clone(&plugin), Arc::default(), ReplicaId(1));
    rig.pump();
    assert_eq!(outcome(), Outcome::None);
    *silent.lock().expect("no test panicked") = VIEW_AGE_MAX + Duration::from_millis(1);
    assert_eq!(outcome(), Outcome::Stale, "the mesh thread stalls");
    *silent.lock().expect("no test panicked") = VIEW_AGE_MAX;
    assert_eq!(outcome(), Outcome::None);
    rig.feed.record_event(&MeshEvent::Clock {
        state: ClockState::Ahead,
        ahead_ms: 400,
    });
    assert_eq!(outcome(), Outcome::Clock);
    let _next_replica_id = plugin.feed(ReplicaId(2));
    assert_eq!(
        outcome(),
        Outcome::Stale,
        "a new replica ID knows nothing until it is clean"
    );
    rig.feed.record_event(&MeshEvent::Clean);
    rig.feed.publish();
    assert_eq!(
        outcome(),
        Outcome::Stale,
        "an old replica ID's word does not count"
    );
}

#[test]
fn a_view_is_clean_only_after_publication() {
    let rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    let mut next = Rig::over(
        Arc::clone(&rig.plugin),
        Arc::clone(&rig.submitted),
        ReplicaId(2),
    );
    rig.submitted.lock().expect("no test panicked").clear();
    next.pump();
    assert!(!rig.plugin.is_stale());
    let mut last = rig.plugin.feed(ReplicaId(3));
    last.load(
        ReplicaId(9),
        &id("a"),
        Some(Load {
            requests: 1,
            queued_tokens: 1,
        }),
    );
    let held = rig.plugin.reading();
    assert_eq!(last.publish(), None, "to the copy without readers");
    last.load(
        ReplicaId(9),
        &id("a"),
        Some(Load {
            requests: 2,
            queued_tokens: 1,
        }),
    );
    last.record_event(&MeshEvent::Clean);
    assert!(last.publish().is_some(), "a reader holds the other one");
    assert!(rig.plugin.is_stale());
    drop(held);
    assert_eq!(last.publish(), None);
    assert!(!rig.plugin.is_stale());
}

#[test]
fn requests_without_a_lookup_are_labelled() {
    let rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    assert_eq!(rig.outcome(b"fifteen bytes.."), Outcome::TooShort);
    assert_eq!(rig.plugin.overlap(&key(b"")), Err(Skipped::TooShort));
    for policy in [Policy::LeastLoad, Policy::RoundRobin, Policy::Sticky] {
        let rig = Rig::with_workers(policy, &["a"]);
        assert_eq!(rig.outcome(&prompt(1)), Outcome::Off, "{policy}");
    }
    let rig = Rig::with_workers(Policy::Sticky, &["a"]);
    let routed = rig
        .plugin
        .route(
            &key(&prompt(1)),
            &Hints {
                session: Some(9),
                ..Hints::default()
            },
        )
        .expect("a is usable");
    assert_eq!(
        (routed.outcome, routed.predicted_tokens),
        (Outcome::Sticky, 0)
    );
}

#[test]
fn a_restarted_worker_has_no_coverage() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a", "b"]);
    let holder = rig.serve(&prompt(1), b"");
    assert_eq!(rig.outcome(&prompt(1)), Outcome::Hit);
    let key = key(&prompt(1));
    let mut before = rig.route(&key);
    assert_eq!(before.worker, holder);
    rig.probe(holder.name(), "boot-2");
    assert_eq!(rig.outcome(&prompt(1)), Outcome::None);
    rig.plugin.accepted(&mut before.ticket, &key);
    rig.pump();
    assert_eq!(
        rig.outcome(&prompt(1)),
        Outcome::None,
        "routed to a replica ID that is over: places nothing"
    );
}

#[test]
fn a_full_queue_does_not_fail_requests() {
    let plugin = Plugin::new(&PluginConfig {
        policy: Policy::RoundRobin,
        seed: 1,
        ..PluginConfig::default()
    });
    plugin.worker_seen(&id("a"));
    let key = key(&prompt(1));
    let mut routed = plugin.route(&key, &Hints::default()).expect("a is usable");
    plugin.accepted(&mut routed.ticket, &key);
    plugin.answering(&mut routed.ticket);
    plugin.connect(|_| false);
    plugin.ended(routed.ticket, &key, b"", End::Completed);
    let stats = plugin.stats();
    assert_eq!(
        (stats.placements, stats.dropped),
        (0, 3),
        "the listed worker and two placements"
    );
}

#[test]
fn a_new_replica_id_keeps_the_index_and_a_clock_step_empties_it() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a", "b"]);
    rig.serve(&prompt(1), b"");
    let wall = WallMs(1_000_000 + rig.now.us / 1_000);
    let steps = [
        (Input::ReplicaIdTaken, wall, Outcome::Hit),
        (Input::Elapsed, WallMs(1_000), Outcome::None),
    ];
    for (nth, (input, wall, outcome)) in (1..).zip(steps) {
        rig.node.handle(rig.now, wall, input);
        let outputs: Vec<_> = std::iter::from_fn(|| rig.node.poll_output()).collect();
        assert!(
            matches!(outputs.last(), Some(Output::NewReplicaId { .. })),
            "{outputs:?}"
        );
        let replica_id = ReplicaId::new(nth, 7);
        rig.node.adopt_replica_id(replica_id, rig.now, wall);
        rig.feed.replica_id_changed(replica_id);
        rig.pump();
        assert_eq!(
            (rig.outcome(&prompt(1)), rig.plugin.is_stale()),
            (outcome, false)
        );
    }
}

#[test]
fn unlisted_workers_are_reported_and_not_used() {
    let rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    rig.plugin.worker_unlisted(&id("a"));
    let submitted = rig.submitted.lock().expect("no test panicked").clone();
    assert!(
        matches!(
            submitted.as_slice(),
            [Local::Listed {
                is_listed: false,
                ..
            }]
        ),
        "{submitted:?}"
    );
    assert!(
        rig.plugin
            .route(&key(&prompt(1)), &Hints::default())
            .is_err()
    );
}

#[test]
fn the_error_without_a_worker_contains_the_reason() {
    let plugin = Plugin::new(&PluginConfig::default());
    let none = plugin
        .route(&key(b""), &Hints::default())
        .expect_err("there is no worker");
    assert_eq!(
        none.to_string(),
        "no worker can take the request: none is configured"
    );
    plugin.worker_seen(&id("a"));
    plugin.worker_seen(&id("b"));
    plugin.set_worker_unhealthy(&id("a"), true);
    let exclude = [id("b")];
    let none = plugin
        .route(
            &key(b""),
            &Hints {
                exclude: &exclude,
                ..Hints::default()
            },
        )
        .expect_err("all workers are excluded");
    assert_eq!(
        none,
        NoWorker {
            known: 2,
            unusable: 1,
            excluded: 1
        }
    );
    assert_eq!(plugin.stats().no_worker, 2);
}
