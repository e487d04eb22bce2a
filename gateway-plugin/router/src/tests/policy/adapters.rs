//! Requests that an engine defers because of their LoRA adapter must not block the requests that it can start.

use super::engine::Dialect;
use super::{Call, Cluster, Engine, SECOND};

fn engine_with_adapters(dialect: Dialect, slots: usize) -> Vec<Engine> {
    Engine::fleet(1, |engine| {
        engine.dialect = dialect;
        engine.slots = slots;
        engine.adapters = vec!["x", "y"];
    })
}

/// Opens four streams for the adapter `x`, and then `count` streams for `y`, which the engine defers. The gateways get
/// enough reports to learn a slot count from them.
fn defer(cluster: &mut Cluster, count: usize) {
    cluster.send(4, &Call::long_stream("running").model("x").tenant(1));
    cluster.run(10 * SECOND);
    cluster.send(count, &Call::long_stream("deferred").model("y").tenant(1));
    cluster.run(30 * SECOND);
}

#[track_caller]
fn assert_base_model_is_served(cluster: &mut Cluster, call: &Call) {
    assert!(cluster.received("deferred") >= 4);

    let started = cluster.now();
    cluster.engine_for(call);
    assert!(cluster.now() - started < SECOND);
}

/// Checks that the gateways do not take the four running requests for the engine's capacity.
fn check_learned_slots(dialect: Dialect, gateways: usize) {
    let mut cluster = Cluster::new(gateways, engine_with_adapters(dialect, 64));
    defer(&mut cluster, 4);

    for gateway in 0..gateways {
        assert_base_model_is_served(&mut cluster, &Call::new("base").tenant(1).gateway(gateway));
    }
}

#[test]
fn deferred_requests_block_no_gateway_of_a_mesh() {
    // Only two gateways probe a worker. The third one depends on their reports.
    check_learned_slots(Dialect::Vllm, 3);
}

#[test]
fn a_vllm_without_waiting_reasons_is_not_full_at_its_adapter_limit() {
    check_learned_slots(Dialect::OlderVllm, 1);
}

#[test]
fn an_engine_without_adapter_metrics_is_not_full_while_an_adapter_waits() {
    check_learned_slots(Dialect::VllmWithoutAdapterMetrics, 1);
}

#[test]
fn sglang_is_not_full_at_its_adapter_limit() {
    check_learned_slots(Dialect::Sglang, 1);
}

#[test]
fn deferred_requests_do_not_use_up_configured_slots() {
    let mut cluster = Cluster::with_stated_slots(1, engine_with_adapters(Dialect::Vllm, 16));
    defer(&mut cluster, 40);

    assert_base_model_is_served(&mut cluster, &Call::new("base").tenant(1));
}

#[test]
fn deferred_requests_block_neither_their_own_tenant_nor_another() {
    let mut cluster = Cluster::new(1, engine_with_adapters(Dialect::Vllm, 64));
    defer(&mut cluster, 40);

    for tenant in [1, 2] {
        assert_base_model_is_served(&mut cluster, &Call::new("base").tenant(tenant));
    }
}

#[test]
fn a_full_batch_still_keeps_requests_in_the_gateway() {
    let mut cluster = Cluster::with_stated_slots(1, engine_with_adapters(Dialect::OlderVllm, 4));
    defer(&mut cluster, 20);

    // Gateways let a few requests wait in a full engine, so that no slot becomes idle.
    let sent = cluster.received("deferred");
    assert!(
        (1..=4).contains(&sent),
        "{sent} requests wait in the engine"
    );
}
