//! No tenant, pool or gateway can keep the others from a worker (I14). A worker that some requests cannot use neither
//! releases them from the queue nor is kept from other requests (I18, I19).

use std::time::Duration;

use covey_prompt::Tenant;

use super::cluster::Path;
use super::engine::Activity;
use super::estimates::start_conversations;
use super::{Call, Cluster, Engine, LIMIT, Response, SECOND};
use crate::Failure;
use crate::tests::model;

/// The number of closed-loop clients that saturate a worker.
const CLIENTS: usize = 48;

/// Returns a cluster whose only worker is in the pools of the models `m` and `other`.
fn with_a_shared_worker() -> Cluster {
    let engines = Engine::fleet(1, |engine| engine.models = vec!["m", "other"]);
    let cluster = Cluster::with_config(1, engines, |config| {
        config.workers[0].slots = Some(8);
        config.workers[0].models = vec![model("m"), model("other")];
    });

    assert_eq!(cluster.router(0).fleet_snapshot().models().pools().len(), 2);
    cluster
}

#[test]
fn a_worker_in_two_pools_has_one_limit_and_starves_neither() {
    for [busy_model, other_model] in [["m", "other"], ["other", "m"]] {
        let mut cluster = with_a_shared_worker();
        cluster.set_activity(Activity::Holding);
        let flood = Call::new("flood").model(busy_model).with("max_tokens", 10);
        cluster.send(CLIENTS, &flood.closed_loop());
        cluster.run(SECOND);
        cluster.send(1, &Call::new("victim").model(other_model));
        cluster.run(SECOND);
        assert_eq!(cluster.engines[0].in_flight(), LIMIT);

        cluster.set_activity(Activity::Working);
        cluster.run_until("the victim starts", |cluster| {
            cluster.received("victim") == 1
        });
        assert!(cluster.received("flood") <= 2 * CLIENTS);

        cluster.expect(1, "victim", 200);
        cluster.assert_within_limits();
    }
}

#[test]
fn a_new_conversation_gets_a_slot_at_a_worker_that_another_pool_keeps_full() {
    let mut cluster = with_a_shared_worker();
    start_conversations(&mut cluster, 4, 1);

    // These requests wait only for a slot, whereas a new conversation also needs headroom.
    let flood = Call::new("flood").model("other").with("max_tokens", 20);
    cluster.send(CLIENTS, &flood.tenant(1).closed_loop());
    cluster.run_until("the worker is full", |cluster| {
        cluster.received("flood") > CLIENTS
    });

    let flood_max = cluster.received("flood") + 3 * CLIENTS;
    cluster.send(8, &Call::new("new").tenant(1).prompt_tokens(200));
    cluster.run_until("the conversations start", |cluster| {
        cluster.received("new") == 8
    });

    assert!(cluster.received("flood") <= flood_max);
    assert!(cluster.answers("turn").all(|answer| answer.status == 200));
    cluster.assert_within_limits();
}

/// Lets one of three full workers answer every request with `status`, while hundreds of requests are queued.
fn check_failing_worker(status: u16) {
    const REQUESTS: usize = 600;
    let mut cluster = Cluster::with_stated_slots(1, Engine::serving(&["m"; 3]));
    cluster.set_activity(Activity::Holding);
    // With several tenants, a worker is ejected only for the tenant whose requests it has failed.
    cluster.send(REQUESTS, &Call::new("batch").tenant(1));
    cluster.run(SECOND);

    // The failing worker now looks idle. Give it time to drain the queue.
    cluster.engines[0].response = Response::Status(status);
    cluster.engines[0].activity = Activity::Working;
    cluster.run(3 * SECOND);
    cluster.assert_within_limits();

    cluster.set_activity(Activity::Working);
    cluster.expect(REQUESTS, "batch", 200);
    cluster.assert_within_limits();
}

#[test]
fn a_worker_that_answers_500_does_not_empty_the_queue_into_the_others() {
    check_failing_worker(500);
}

#[test]
fn a_worker_that_answers_429_does_not_empty_the_queue_into_the_others() {
    check_failing_worker(429);
}

#[test]
fn an_idle_worker_with_a_short_context_does_not_disable_priorities() {
    let mut engines = Engine::serving(&["m"; 2]);
    engines[0].activity = Activity::Holding;
    engines[1].context_tokens = 256;
    let mut cluster = Cluster::with_stated_slots(1, engines);

    cluster.send(1, &Call::new("first").prompt_tokens(400));
    cluster.send(
        30,
        &Call::new("batch").prompt_tokens(400).with("priority", 10),
    );
    cluster.run(SECOND);
    assert_eq!(cluster.queued(0), 31 - LIMIT);

    // Even the last request in the queue can use the worker that the others cannot.
    cluster.engine_for(&Call::new("short").with("priority", 20));

    cluster.send(1, &Call::new("urgent").prompt_tokens(400));
    cluster.run(SECOND);
    cluster.disconnect("first");
    cluster.step();
    assert_eq!(cluster.engines[0].arrivals[LIMIT..], ["urgent"]);

    cluster.set_activity(Activity::Working);
    cluster.expect(30, "batch", 200);
    assert_eq!(cluster.engines[1].arrivals, ["short"]);
    cluster.assert_within_limits();
}

#[test]
fn a_backlog_at_a_gateway_that_cannot_reach_a_worker_leaves_that_worker_to_its_peer() {
    let mut cluster = Cluster::with_stated_slots(2, Engine::serving(&["m"; 2]));
    let path = Path {
        gateway: 0,
        engine: 1,
    };
    cluster.cut(path, Failure::Broken);

    // The backlog keeps moving, so the peer never skips its entries for being stuck.
    cluster.send(
        100,
        &Call::new("backlog").with("max_tokens", 60).closed_loop(),
    );
    cluster.run_until("the backlog moves without the worker", |cluster| {
        cluster.worker(1).health().is_down() && cluster.received("backlog") > 2 * LIMIT
    });

    let call = Call::new("peer").gateway(1).with("max_tokens", 10);
    for _ in 0..20 {
        let earlier = cluster.received("backlog");
        assert_eq!(cluster.engine_for(&call), 1);

        // A request that waited for its turn would see nearly the whole backlog start first.
        let passed = cluster.received("backlog") - earlier;
        assert!(passed < 40, "the request waited for {passed} others");
    }
    assert!(cluster.queued(0) > 0);
}

/// The longest time for which newcomers may stall a tenant: their credit, and two requests.
const STALL_MAX: Duration = Duration::from_millis(3_100);
/// The prompt length of a usual request. With [`team`]'s output, such a request counts as 60 tokens.
const SHORT: usize = 10;

/// The two kinds of tenants that compete in the fair queue.
#[derive(Clone, Copy, Debug)]
enum Rivals {
    Keys,
    Named,
}

/// Returns each kind of tenants, with all of them at gateway 0, and with the newcomers at gateway 1.
fn arrangements() -> [(Rivals, usize); 4] {
    [
        (Rivals::Keys, 0),
        (Rivals::Keys, 1),
        (Rivals::Named, 0),
        (Rivals::Named, 1),
    ]
}

/// Returns two gateways in front of four slots.
fn with_four_slots() -> Cluster {
    Cluster::with_stated_slots(2, Engine::fleet(1, |engine| engine.slots = 4))
}

/// Describes a tenant's closed-loop client, whose requests take half a second.
fn team(label: &'static str, rivals: Rivals) -> Call {
    let mut call = Call::new(label).with("max_tokens", 50);
    call.tenant = match rivals {
        Rivals::Keys => Tenant::new(label.as_bytes()[0].into()),
        Rivals::Named => Tenant::ANONYMOUS.named(label),
    };
    call.prompt_tokens(SHORT).closed_loop()
}

/// Lets a tenant fill the slots for a minute without ever waiting, and then become backlogged as a newcomer floods.
fn flood_after_a_minute(incumbent: &Call, newcomer: &Call) -> Cluster {
    let mut cluster = with_four_slots();
    cluster.send(4, incumbent);
    cluster.run(60 * SECOND);

    cluster.send(20, newcomer);
    cluster.step();
    cluster.send(16, incumbent);
    cluster
}

/// What a tenant has got during some time.
#[derive(Clone, Copy, Debug, Default)]
struct Service {
    starts: usize,
    /// The longest time in which none of the tenant's requests started.
    stall: Duration,
}

/// Runs the cluster, and returns the service of the tenants with these labels.
fn observe<const N: usize>(cluster: &mut Cluster, seconds: u32, labels: [&str; N]) -> [Service; N] {
    let end = cluster.now() + seconds * SECOND;
    let before = labels.map(|label| cluster.received(label));
    let mut started_at = [cluster.now(); N];
    let mut services = [Service::default(); N];

    while cluster.now() < end {
        cluster.step();
        for (index, service) in services.iter_mut().enumerate() {
            service.stall = service.stall.max(cluster.now() - started_at[index]);

            let starts = cluster.received(labels[index]) - before[index];
            if starts > service.starts {
                service.starts = starts;
                started_at[index] = cluster.now();
            }
        }
    }
    services
}

/// Asserts that one tenant has started about `ratio` times as many requests as another.
#[track_caller]
fn assert_ratio(one: Service, other: Service, ratio: f64) {
    let error = one.starts as f64 / other.starts as f64 / ratio;
    assert!((0.75..1.33).contains(&error), "{one:?}, {other:?}, {ratio}");
}

#[test]
fn a_newcomer_does_not_stall_a_tenant_that_had_the_pool_to_itself() {
    for (rivals, gateway) in arrangements() {
        let newcomer = team("b", rivals).gateway(gateway);
        let mut cluster = flood_after_a_minute(&team("a", rivals), &newcomer);

        let [a] = observe(&mut cluster, 4, ["a"]);
        assert!(a.stall <= STALL_MAX, "{rivals:?} at {gateway}: {a:?}");

        let [a, b] = observe(&mut cluster, 20, ["a", "b"]);
        assert_ratio(a, b, 1.0);
    }
}

#[test]
fn a_newcomer_does_not_stall_a_tenant_with_longer_prompts() {
    for (rivals, gateway) in arrangements() {
        let incumbent = team("a", rivals).prompt_tokens(50 * SHORT);
        let newcomer = team("b", rivals).gateway(gateway);
        let mut cluster = flood_after_a_minute(&incumbent, &newcomer);

        let [a] = observe(&mut cluster, 4, ["a"]);
        assert!(a.stall <= STALL_MAX, "{rivals:?} at {gateway}: {a:?}");

        let [a, b] = observe(&mut cluster, 40, ["a", "b"]);
        assert!(a.stall <= STALL_MAX, "{rivals:?} at {gateway}: {a:?}");
        assert_ratio(a, b, 60.0 / 550.0);
    }
}

#[test]
fn a_tenant_with_huge_prompts_waits_only_for_the_tokens_of_one_request() {
    for (rivals, gateway) in arrangements() {
        let huge = team("huge", rivals).prompt_tokens(2_000);
        let small = team("small", rivals).gateway(gateway);

        // A huge request counts as 34 small ones, which take a little over 4 s.
        for [incumbent, newcomer] in [[&huge, &small], [&small, &huge]] {
            let mut cluster = flood_after_a_minute(incumbent, newcomer);
            let [first] = observe(&mut cluster, 4, [incumbent.label]);
            assert!(
                first.stall <= STALL_MAX,
                "{rivals:?} at {gateway}: {first:?}"
            );

            cluster.run(30 * SECOND);
            let [huge, small] = observe(&mut cluster, 30, ["huge", "small"]);
            assert!(
                huge.stall <= 6 * SECOND,
                "{rivals:?} at {gateway}: {huge:?}"
            );
            assert_ratio(huge, small, 60.0 / 2_050.0);
        }
    }
}

#[test]
fn tenants_that_come_and_go_stall_nobody() {
    for (rivals, gateway) in arrangements() {
        let newcomer = team("b", rivals).gateway(gateway);
        let mut cluster = flood_after_a_minute(&team("a", rivals), &newcomer);

        // A less urgent tenant has no usage, but must not be the measure for the others.
        let mut batch = team("z", Rivals::Keys);
        batch.tenant.priority_min = 10;
        cluster.send(5, &batch.with("priority", 10));
        cluster.run(5 * SECOND);

        for label in ["c", "d", "c"] {
            cluster.send(20, &team(label, rivals).gateway(1 - gateway));
            let [a, b] = observe(&mut cluster, 4, ["a", "b"]);
            let stall = a.stall.max(b.stall);
            assert!(
                stall <= STALL_MAX + SECOND,
                "{rivals:?} at {gateway}: {stall:?}"
            );

            let [a, b, visitor] = observe(&mut cluster, 15, ["a", "b", label]);
            assert_ratio(a, b, 1.0);
            assert_ratio(a, visitor, 1.0);
            cluster.disconnect(label);
        }
    }
}

#[test]
fn a_newcomer_that_never_has_a_backlog_does_not_stall_a_tenant() {
    let mut cluster = with_four_slots();
    cluster.send(20, &team("a", Rivals::Keys));
    cluster.run(60 * SECOND);

    for clients in [7, 1, 1, 1] {
        cluster.send(clients, &team("b", Rivals::Keys));
        let [a] = observe(&mut cluster, 5, ["a"]);
        // The incumbent leads between the newcomer's requests, which counts as a turn while its own are still running.
        assert!(a.stall <= STALL_MAX + SECOND / 2, "{a:?}");
    }
}

#[test]
fn shares_follow_the_weights_even_if_every_turn_takes_longer_than_the_credit() {
    for (output_tokens, seconds) in [(50, 20), (400, 120)] {
        for gateway in [0, 1] {
            let call = |label| team(label, Rivals::Keys).with("max_tokens", output_tokens);
            let mut newcomer = call("b").gateway(gateway);
            newcomer.tenant.weight = 3.0;
            let mut cluster = flood_after_a_minute(&call("a"), &newcomer);
            cluster.run(20 * SECOND);

            let [a, b] = observe(&mut cluster, seconds, ["a", "b"]);
            assert_ratio(b, a, 3.0);
        }
    }
}

#[test]
fn a_light_tenant_goes_first_while_two_others_flood() {
    for (rivals, gateway) in arrangements() {
        let incumbent = team("a", rivals).prompt_tokens(2_000);
        let mut cluster = flood_after_a_minute(&incumbent, &team("b", rivals));

        let mut light = Call::new("light").with("max_tokens", 50).gateway(gateway);
        light.tenant = team("light", rivals).tenant;
        for number in 1..=10 {
            cluster.run(2 * SECOND);
            cluster.send(1, &light);

            let waited = cluster.run_until("the light request starts", |cluster| {
                cluster.received("light") == number
            });
            assert!(waited <= SECOND, "{rivals:?} at {gateway}: {waited:?}");
        }
    }
}
