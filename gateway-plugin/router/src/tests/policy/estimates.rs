//! A wrong estimate of a request's sequences or tokens blocks neither an engine's slots nor its KV budget (I15, I17).

use serde_json::json;

use super::engine::Activity;
use super::{Call, Cluster, Engine, SECOND};

/// Sends requests one at a time, until each engine has one.
fn occupy_each_engine(cluster: &mut Cluster, call: impl Fn(usize) -> Call) {
    let label = call(0).label;
    while cluster
        .engines
        .iter()
        .any(|engine| engine.received(label) == 0)
    {
        let earlier = cluster.received(label);
        cluster.send(1, &call(earlier));
        cluster.run_until("the stream starts", |cluster| {
            cluster.received(label) > earlier
        });
    }
}

/// Gives each engine a long stream with `best_of`, and checks that another tenant can still use every gateway.
fn check_best_of(mut cluster: Cluster, gateways: usize) {
    occupy_each_engine(&mut cluster, |_| {
        Call::long_stream("wide").with("best_of", 1_024).tenant(1)
    });

    // These streams never end, so they need real capacity rather than one slot that they take in turn.
    for gateway in 0..gateways {
        cluster.send(8, &Call::long_stream("ordinary").tenant(2).gateway(gateway));
    }

    let waited = cluster.run_until("the other tenant's streams start", |cluster| {
        cluster.received("ordinary") == 8 * gateways
    });
    assert!(waited <= 2 * SECOND, "{waited:?}");
    assert_eq!(cluster.answers("wide").count(), 0);
}

#[test]
fn an_ignored_best_of_does_not_use_up_stated_slots() {
    let engines = Engine::fleet(2, |engine| engine.slots = 16);
    check_best_of(Cluster::with_stated_slots(2, engines), 2);
}

#[test]
fn an_ignored_best_of_does_not_use_up_learned_slots() {
    let mut cluster = Cluster::new(1, Engine::fleet(1, |engine| engine.slots = 16));

    // A standing queue in the engine reveals its slots.
    cluster.set_activity(Activity::Holding);
    cluster.send(40, &Call::new("burst").tenant(1));
    cluster.run(15 * SECOND);
    assert!(cluster.engines[0].in_flight() > 16);
    cluster.set_activity(Activity::Working);
    cluster.expect(40, "burst", 200);

    check_best_of(cluster, 1);
}

/// Returns a gateway's working set ratio for the model `m`. It exists only while the gateway enforces the KV budget.
fn working_set_ratio(cluster: &Cluster, gateway: usize) -> Option<f64> {
    let router = cluster.router(gateway);
    let fleet = router.fleet_snapshot();
    router.working_set_ratio(fleet.models().find(Some("m"))?.pool())
}

/// Starts endless conversations, which make a cache worth protecting, and waits until all gateways protect it.
pub(super) fn start_conversations(cluster: &mut Cluster, count: usize, gateways: usize) {
    let turn = Call::new("turn").with("stream", true).prompt_tokens(2_000);
    cluster.send(count, &turn.tenant(1).conversation());

    for gateway in 0..gateways {
        cluster.run_until("the KV budget is enforced", |cluster| {
            working_set_ratio(cluster, gateway) > Some(0.0)
        });
    }
}

#[test]
fn ignored_documents_do_not_use_up_the_kv_budget_at_any_gateway() {
    // The context is as large as the cache, so only the metrics can show that a prompt does not fill that cache.
    let engines = Engine::fleet(2, |engine| {
        engine.slots = 16;
        engine.context_tokens = Engine::CACHE_TOKENS;
    });
    let mut cluster = Cluster::with_stated_slots(2, engines);
    start_conversations(&mut cluster, 6, 2);

    occupy_each_engine(&mut cluster, |number| {
        let documents = json!([{"text": format!("{number:03} ").repeat(250_000)}]);
        Call::long_stream("padded")
            .with("documents", documents)
            .tenant(2)
    });

    for (gateway, label) in ["first", "second"].into_iter().enumerate() {
        cluster.send(
            4,
            &Call::new(label)
                .tenant(3)
                .gateway(gateway)
                .prompt_tokens(500),
        );
        let waited = cluster.expect(4, label, 200);
        assert!(waited <= 2 * SECOND, "{waited:?}");

        // The estimate must be corrected. Giving up the KV budget would also let the requests through.
        cluster.run_until("the working set is small", |cluster| {
            working_set_ratio(cluster, gateway).is_some_and(|ratio| ratio < 0.5)
        });
    }
    assert_eq!(cluster.answers("padded").count(), 0);
    assert!(cluster.answers("turn").all(|answer| answer.status == 200));
}
