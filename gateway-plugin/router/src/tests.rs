//! The router with a real node: lookups, placements, load and labels.

mod view;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use covey_crdt::hash::HashKey;
use covey_crdt::id::{BootId, GatewayName, ModelName, ReplicaId, WorkerId};
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_crdt::timestamp::WallMs;
use covey_mesh::host::Host;
use covey_mesh::input::{Input, Load, Local, MonoTime};
use covey_mesh::mesh_event::MeshEvent;
use covey_mesh::node::{Node, NodeConfig};
use covey_mesh::output::Output;
use covey_prompt::{Api, Request, RequestKey, Tenant};
use strum::{EnumCount as _, VariantArray as _};

use super::*;
use crate::scheduler::Limits;
use crate::scoring::Attempt;
use crate::workers::{Check, Ineligible, ModelCard, Worker};

mod admission;
mod block_sizes;
mod corrections;
mod curve;
mod external_load;
mod failed_reads;
mod failures;
mod gateways;
mod key_limits;
mod leases;
mod pace;
mod pending;
mod placements;
mod policy;
mod pools;
mod probed;
pub(crate) mod register_formats;
mod restarts;
mod rig;
mod routing_mode;
mod scheduler;
mod self_check;
mod shared_probes;

use self::rig::Rig;

fn id(name: &str) -> WorkerId {
    WorkerId::new(name, 0).expect("a name")
}

fn model(name: &str) -> ModelName {
    ModelName::new(name).expect("a name")
}

/// Returns the settings of a worker of the model `m`.
fn spec(name: &str) -> WorkerSpec {
    WorkerSpec {
        url: format!("http://{name}"),
        models: vec![model("m")],
        ..WorkerSpec::new(id(name))
    }
}

fn config(names: &[&str]) -> Config {
    Config {
        mesh: crate::MeshSettings {
            block_bytes: 16,
            ..Default::default()
        },
        ..Config::new(names.iter().copied().map(spec).collect())
    }
}

fn with_admission_control(mut config: Config) -> Config {
    config.admission_control.insert(model("*"), true);
    config
}

fn worker(router: &Router, name: &str) -> Arc<Worker> {
    router.worker(&id(name)).expect("a known worker")
}

fn hashed(key: &RequestKey) -> Arc<Request> {
    Arc::new(Request::hashed(key.clone()))
}

fn route(router: &Arc<Router>, key: &RequestKey) -> Lease {
    router.route(&hashed(key)).expect("a worker is eligible")
}

fn keyspace(block_units: u32) -> Arc<Keyspace> {
    Arc::new(
        Keyspace::new(model("m"), Unit::Bytes, block_units, HashKey::ZERO.id())
            .expect("a block size"),
    )
}

/// Returns a new prompt of 2,000 tokens.
fn long_prompt(seed: u64) -> RequestKey {
    let text: Vec<u8> = (0..1_000u64)
        .flat_map(|n| (n + seed * 1_000).to_le_bytes())
        .collect();
    key(&text)
}

/// Returns a router and its clock in microseconds.
fn on_a_clock(config: Config) -> (Arc<Router>, Arc<AtomicU64>) {
    let now_us = Arc::new(AtomicU64::new(1));
    let read = Arc::clone(&now_us);
    let clock = Clock::new(move || Instant::from_micros(read.load(Ordering::Relaxed)));
    (
        Router::new(config, 3, clock).expect("valid settings"),
        now_us,
    )
}

/// Gives a router an empty replica that is in sync, so that it routes by load and not by the fallback worker.
fn synced_host(router: &Router) -> MeshHost {
    let mut host = router.mesh_host(ReplicaId(1), None);
    host.record_event(&MeshEvent::Clean);
    host.publish();
    host
}

fn key(text: &[u8]) -> RequestKey {
    RequestKey::from_bytes(&keyspace(16), &HashKey::ZERO, b"", text)
}

/// Returns a prompt of 100 different blocks with 4 tokens each.
fn prompt(seed: u32) -> Vec<u8> {
    (0..400u32)
        .flat_map(|n| (n + seed * 1_000).to_le_bytes())
        .collect()
}

/// A gateway without a mesh has a replica, too.
#[test]
fn a_single_gateway_routes_the_next_turn_to_the_same_worker() {
    const ANSWER: &str = "the answer as the next turn will carry it, some forty bytes";
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a", "b", "c", "d", "e"]);
    let router = Arc::clone(&rig.router);
    let complete = |text: &str| {
        let body = serde_json::json!({"prompt": text}).to_string();
        router
            .route(&Arc::new(
                router.read(Some(Api::Completions), body.as_bytes()),
            ))
            .expect("all are eligible")
    };
    let text = (1_000..1_400).map(|n| n.to_string()).collect::<String>();
    let mut lease = complete(&text);
    assert_eq!(lease.decision().outcome, Outcome::None);
    let first = lease.worker().id().clone();
    lease.responded(200);
    let response =
        serde_json::json!({"choices": [{"index": 0, "text": ANSWER, "finish_reason": "stop"}]});
    lease.read(response.to_string().as_bytes(), true);
    lease.finish(End::Completed);
    rig.pump();
    // More requests with the same prefix would count as a shared prefix.
    for _ in 0..3 {
        let lease = complete(&format!("{text}{ANSWER} and the next question"));
        let next = lease.decision();
        assert_eq!(
            (next.outcome, &next.chosen.worker, next.reason),
            (Outcome::Hit, &first, Reason::CacheHit)
        );
        // The chain consists of 1,600 bytes of the prompt and 48 bytes of the response.
        assert_eq!(next.chosen.predicted_tokens, (1_600 + 48) / 4);
        lease.finish(End::Failed(Failure::Broken));
    }
}

#[test]
fn the_last_token_of_a_cached_prompt_is_computed() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    rig.serve(&prompt(1));
    let again = rig.route(&key(&prompt(1)));
    assert_eq!(
        (
            again.decision().chosen.predicted_tokens,
            again.decision().prompt_tokens
        ),
        (399, 400)
    );
    assert_eq!(again.worker().local_load().queued_tokens, 1);
}

/// A placement needs a worker that accepted the request.
#[test]
fn a_rejected_request_is_not_placed() {
    let rig = Rig::with_workers(Policy::CacheAware, &["a", "b"]);
    let key = key(&prompt(1));
    let aborted = rig.route(&key);
    let tried = [aborted.worker().no()];
    aborted.finish(End::Aborted);
    let mut rejected = rig.route(&key);
    rejected.responded(503);
    rejected.finish(End::Completed);
    assert_eq!(rig.placed_workers(), []);
    let mut retried = rig
        .attempt(
            &key,
            &Attempt {
                tried: &tried,
                ..Attempt::default()
            },
        )
        .expect("one is left");
    assert_ne!(retried.worker().no(), tried[0]);
    assert_eq!(rig.placed_workers(), []);
    retried.first_token();
    retried.first_token();
    assert_eq!(
        rig.placed_workers(),
        [retried.worker().id().clone()],
        "only the first call has an effect"
    );
    retried.finish(End::Failed(Failure::Broken));
    assert_eq!(
        rig.placed_workers().len(),
        1,
        "a broken answer claims nothing more"
    );
    assert_eq!(rig.router.link().placements(), 1);
}

/// The label describes the selected worker.
#[test]
fn outcomes_describe_the_selected_worker() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a", "b", "c"]);
    let (holder, router, held) = (
        rig.serve(&prompt(1)),
        Arc::clone(&rig.router),
        key(&prompt(1)),
    );
    let is_held = || {
        !router
            .link()
            .holders(held.keyspace(), held.chain())
            .expect("looked up")
            .is_empty()
    };
    let retried = rig.attempt(
        &held,
        &Attempt {
            tried: &[holder.no()],
            ..Attempt::default()
        },
    );
    let retried = retried.expect("two are left");
    assert_eq!(retried.decision().outcome, Outcome::Unscorable);
    retried.finish(End::Failed(Failure::Broken));
    router.probes().record_unreachable(&holder);
    assert_eq!(rig.outcome(&prompt(1)), Outcome::Unscorable);
    assert!(is_held(), "it is still held");
    router.probes().record_check(&holder, Check::Passed);
    assert_eq!(rig.outcome(&prompt(1)), Outcome::Hit);
    // The worker has 8 % of the next prompt, which is not worth waiting for it.
    let mut other = prompt(1)[..128].to_vec();
    other.extend(&prompt(2)[128..]);
    let busy: Vec<_> = (0..40)
        .map(|_| rig.route(&held))
        .filter(|lease| lease.worker().no() == holder.no())
        .collect();
    assert_eq!(rig.outcome(&other), Outcome::Miss);
    drop(busy);
    rig.wait_ms(30_000);
    let before = router.link().incarnation(holder.id());
    assert!(router.link().submit(Local::RaiseIncarnation {
        worker: holder.id().clone()
    }));
    rig.pump();
    let after = router.link().incarnation(holder.id());
    assert_eq!(
        (after.counter, after.boot_id),
        (before.counter + 1, before.boot_id)
    );
    assert!(!is_held(), "nothing is held any more");
    let holder = rig.serve(&prompt(1));
    assert!(
        is_held()
            && router.link().submit(Local::Removed {
                worker: holder.id().clone()
            })
    );
    rig.pump();
    assert_eq!(
        rig.outcome(&prompt(1)),
        Outcome::None,
        "removal took its coverage"
    );
}

#[test]
fn workers_of_other_gateways_are_not_selected() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    // A worker of another gateway has a record and coverage, but no address here.
    rig.add_workers(&["far"]);
    rig.router
        .configure(config(&["a"]))
        .expect("valid settings");
    let incarnation = rig.router.link().incarnation(&id("far"));
    let (keyspace, chain) = (keyspace(16), Arc::clone(key(&prompt(1)).chain()));
    let place = Local::Placement {
        worker: id("far"),
        keyspace,
        incarnation,
        chain,
        prompt_blocks: 0,
    };
    rig.submitted.lock().expect("no test panicked").push(place);
    rig.pump();
    let chosen = |rig: &Rig| {
        let lease = rig.route(&key(&prompt(1)));
        (lease.worker().id().clone(), lease.decision().outcome)
    };
    assert_eq!(chosen(&rig), (id("a"), Outcome::Unscorable));
    rig.router
        .configure(config(&["a", "far"]))
        .expect("valid settings");
    assert_eq!(chosen(&rig), (id("far"), Outcome::Hit));
}

/// Keyspaces with different block sizes are separate.
#[test]
fn block_sizes_have_separate_keyspaces() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a", "b"]);
    rig.serve(&prompt(1));
    let other = RequestKey::from_bytes(&keyspace(32), &HashKey::ZERO, b"", &prompt(1));
    assert_eq!(rig.route(&other).decision().outcome, Outcome::None);
    let salted = RequestKey::from_bytes(&keyspace(16), &HashKey::ZERO, b"lora", &prompt(1));
    assert_eq!(rig.route(&salted).decision().outcome, Outcome::None);
}

#[test]
fn requests_without_a_lookup_are_labelled() {
    let rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    assert_eq!(rig.outcome(b"fifteen bytes.."), Outcome::TooShort);
    assert_eq!(rig.outcome(b""), Outcome::TooShort);
    for policy in [Policy::LeastLoad, Policy::RoundRobin, Policy::Sticky] {
        let rig = Rig::with_workers(policy, &["a"]);
        assert_eq!(rig.outcome(&prompt(1)), Outcome::Off, "{policy}");
    }
    let rig = Rig::with_workers(Policy::Sticky, &["a"]);
    let mut request = Request::hashed(key(&prompt(1)));
    request.session = Some(9);
    let lease = rig.router.route(&Arc::new(request)).expect("a is eligible");
    assert_eq!(
        (
            lease.decision().outcome,
            lease.decision().chosen.predicted_tokens
        ),
        (Outcome::Sticky, 0)
    );
}

#[test]
fn a_restarted_worker_has_no_coverage() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a", "b"]);
    let holder = rig.serve(&prompt(1));
    assert_eq!(rig.outcome(&prompt(1)), Outcome::Hit);
    let key = key(&prompt(1));
    let mut before = rig.route(&key);
    assert_eq!(before.worker().id(), holder.id());
    rig.probe(holder.id().name(), "boot-2");
    assert_eq!(rig.outcome(&prompt(1)), Outcome::None);
    before.first_token();
    rig.pump();
    assert_eq!(
        rig.outcome(&prompt(1)),
        Outcome::None,
        "routed to a replica ID that is over: places nothing"
    );
}

#[test]
fn a_full_queue_does_not_fail_requests() {
    let (router, _) = on_a_clock(Config {
        policy: Policy::RoundRobin,
        ..config(&["a"])
    });
    let mut lease = route(&router, &key(&prompt(1)));
    lease.first_token();
    router.link().connect(|_| false);
    lease.finish(End::Completed);
    assert_eq!(
        (router.link().placements(), router.link().dropped()),
        (0, 3),
        "the listed worker and two placements"
    );
}

#[test]
fn a_new_replica_id_keeps_the_index() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a", "b"]);
    rig.serve(&prompt(1));

    let wall = WallMs(1_000);
    rig.node.handle(rig.now, wall, Input::ReplicaIdTaken);
    let outputs: Vec<_> = std::iter::from_fn(|| rig.node.poll_output()).collect();
    assert!(
        matches!(outputs.last(), Some(Output::NewReplicaId { .. })),
        "{outputs:?}"
    );

    let replica_id = ReplicaId::new(1, 7);
    rig.node.adopt_replica_id(replica_id, rig.now, wall);
    rig.host.replica_id_changed(replica_id);
    rig.pump();
    assert_eq!(rig.outcome(&prompt(1)), Outcome::Hit);
}

#[test]
fn unlisted_workers_are_reported_and_not_used() {
    let rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    rig.router.configure(config(&[])).expect("valid settings");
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
    assert!(rig.router.route(&hashed(&key(&prompt(1)))).is_err());
}

/// Hazard: the mesh takes the probe to mean that the worker is listed again, and never removes it.
#[test]
fn a_probe_that_ends_after_its_worker_was_unlisted_is_not_published() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    let before = rig.router.link().incarnation(&id("a"));
    rig.router.configure(config(&[])).expect("valid settings");

    rig.probe("a", "restarted");
    assert_eq!(rig.router.link().incarnation(&id("a")), before);
}

#[test]
fn the_error_without_a_worker_contains_the_reason() {
    let mut rig = Rig::with_workers(Policy::CacheAware, &[]);
    let none = rig
        .router
        .route(&hashed(&key(b"")))
        .err()
        .expect("there is no worker");
    assert_eq!(
        none.to_string(),
        "No worker can take the request (none is known to serve its model). Retry later."
    );
    rig.add_workers(&["a", "b"]);
    rig.router
        .probes()
        .record_unreachable(&worker(&rig.router, "a"));
    let none = rig.attempt(
        &key(b""),
        &Attempt {
            tried: &[worker(&rig.router, "b").no()],
            ..Attempt::default()
        },
    );
    assert_eq!(
        none.err(),
        Some(Rejection::NoWorker(
            [(Ineligible::Down, 1), (Ineligible::Excluded, 1)].into()
        ))
    );
}
