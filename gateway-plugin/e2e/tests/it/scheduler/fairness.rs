//! No endpoint, tenant or pool can keep the others from a worker (I14, I18).

use super::clients::{Call, Clients};
use super::engine::{Capacity, Engine, LIMIT, SCORING};
use super::gateways::{Keys, settings_for, start, stated_slots, until_healthy};
use crate::kit::*;

/// Saturates a worker with closed-loop clients, and checks that another request overtakes their later requests.
#[tokio::test]
async fn scoring_requests_wait_in_the_same_queue_as_generation() {
    const CLIENTS: usize = 48;
    let engines = Engine::fleet(1, Capacity::DEFAULT).await;
    let engine = &engines[0];
    let gateway = start(settings_for(&engines), &[&stated_slots(&engines)]).await;

    let mut clients = Clients::of(&gateway);
    engine.hold();
    let flood = Call::new("flood").path(SCORING).with("max_tokens", 10);
    clients.keep_sending(CLIENTS, &flood);
    clients.until_arrived(&engines).await;
    clients.send(1, &Call::new("victim"));
    clients.until_arrived(&engines).await;
    assert_eq!(engine.activity().in_flight, LIMIT);

    engine.release();
    until("the victim starts, or is overtaken by every client", || {
        engine.received("victim") == 1 || engine.received("flood") > 2 * CLIENTS
    })
    .await;
    assert_eq!(engine.received("victim"), 1);

    clients.expect(1, "victim", 200).await;
    engine.assert_within_limit();
}

#[tokio::test]
async fn a_full_gateway_drops_the_newest_request_of_the_heaviest_tenant_for_an_idle_one() {
    const FLOODING_TENANTS: usize = 10;
    const OLDEST: usize = LIMIT + 4;
    let engines = Engine::fleet(1, Capacity::DEFAULT).await;
    let keys = Keys::new(FLOODING_TENANTS + 1);
    let slots = stated_slots(&engines);
    let extra = [&slots, &keys.setting, "limits.requests = 256"];
    let gateway = start(settings_for(&engines), &extra).await;

    let mut clients = Clients::of(&gateway);
    engines[0].hold();
    clients.send(OLDEST, &Call::new("oldest"));
    clients.until_arrived(&engines).await;
    clients.send(128 - OLDEST, &Call::new("newest"));
    clients.until_arrived(&engines).await;
    assert!(clients.statuses("newest").is_empty());

    for tenant in 1..FLOODING_TENANTS {
        clients.send(70, &Call::new("flood").tenant(tenant));
        clients.until_arrived(&engines).await;
    }
    clients.send(5, &Call::new("idle").tenant(FLOODING_TENANTS));
    clients.until_arrived(&engines).await;

    engines[0].release();
    clients.expect(5, "idle", 200).await;
    clients.expect(OLDEST, "oldest", 200).await;
    assert!(clients.statuses("newest").contains_key(&429));
    engines[0].assert_within_limit();
}

#[tokio::test]
async fn a_batch_may_fill_the_gateway_but_keeps_out_neither_a_tenant_nor_a_model() {
    let engines = Engine::fleet(2, Capacity::DEFAULT).await;
    let keys = Keys::new(2);
    let slots = stated_slots(&engines);
    let models = "w0.models = ['a']\nw1.models = ['b']";
    let extra = [&slots, &keys.setting, models, "limits.requests = 100"];
    let gateway = start(settings_for(&engines), &extra).await;
    let call = |label, model| Call::new(label).with("model", model);

    let mut clients = Clients::of(&gateway);
    engines.iter().for_each(|engine| engine.hold());
    for _ in 0..4 {
        clients.send(25, &call("batch", "a"));
        clients.until_arrived(&engines).await;
    }
    assert!(clients.statuses("batch").is_empty());
    assert_eq!(status_of(call("excess", "a").request(&gateway)).await, 429);

    for (pushed_out, other) in [(1, call("other", "b")), (2, call("other", "a").tenant(1))] {
        clients.send(1, &other);
        clients.expect(pushed_out, "batch", 429).await;
    }
    engines.iter().for_each(|engine| engine.release());
    clients.expect(2, "other", 200).await;
}

#[tokio::test]
async fn a_stream_that_reaches_a_short_queue_timeout_gets_a_real_429() {
    let engines = Engine::fleet(1, Capacity::DEFAULT).await;
    let slots = stated_slots(&engines);
    let extra = [&slots, EARLY_HEAD, "limits.queue_timeout = '1s'"];
    let gateway = start(settings_for(&engines), &extra).await;

    let mut clients = Clients::of(&gateway);
    engines[0].hold();
    clients.send(LIMIT, &Call::new("running"));
    clients.until_arrived(&engines).await;

    let response = response_of(Call::long_stream("queued").request(&gateway)).await;
    assert_eq!(response.status(), 429);
    assert_eq!(header(&response, "retry-after"), "1");
}

/// Returns how many of a flood's 200 queued requests start before a later request with another tenant name.
async fn flood_ahead_of_a_light_tenant(key: usize, extra: &[&str]) -> usize {
    let engines = Engine::fleet(1, Capacity::DEFAULT).await;
    let engine = &engines[0];
    let gateway = start(
        settings_for(&engines).with(&[&stated_slots(&engines)]),
        extra,
    )
    .await;

    let mut clients = Clients::of(&gateway);
    engine.hold();
    let flood = Call::new("flood").with("max_tokens", 10);
    clients.send(200, &flood.tenant(key).named("batch"));
    clients.until_arrived(&engines).await;
    clients.send(1, &Call::new("light").tenant(key).named("chat"));
    clients.until_arrived(&engines).await;

    engine.release();
    until("the light tenant starts", || engine.received("light") == 1).await;
    engine.received("flood")
}

#[tokio::test]
async fn a_proxy_names_tenants_only_if_the_header_is_configured() {
    assert!(flood_ahead_of_a_light_tenant(0, &["tenant_header = 'x-team'"]).await < 100);
    assert!(flood_ahead_of_a_light_tenant(0, &[]).await > 150);
}

#[tokio::test]
async fn only_the_key_of_a_trusted_proxy_names_tenants() {
    let keys = Keys::new(2);
    let setting = keys.setting.replace("'t0'", "'t0', trusted_proxy = true");
    let extra = ["tenant_header = 'x-team'", &setting];

    assert!(flood_ahead_of_a_light_tenant(0, &extra).await < 100);
    assert!(flood_ahead_of_a_light_tenant(1, &extra).await > 150);
}

/// Combines what makes a lift hard: the tenants are named, use different gateways, and differ in their prompt lengths.
#[tokio::test]
async fn a_newcomer_does_not_stall_a_tenant_that_had_the_pool_to_itself() {
    let capacity = Capacity {
        slots: 4,
        ..Capacity::DEFAULT
    };
    let engines = Engine::fleet(1, capacity).await;
    let engine = &engines[0];
    let extra = [&stated_slots(&engines), "tenant_header = 'x-team'"];
    let mesh = Mesh::new().unwrap();
    let gateways = Process::members(&mesh, 2, &settings_for(&engines).with(&extra)).await;
    for gateway in &gateways {
        until_healthy(gateway, 1).await;
    }

    let call = |label| Call::new(label).named(label).with("max_tokens", 10);
    let incumbent = call("incumbent").prompt_tokens(400);
    let mut incumbents = Clients::of(&gateways[0]);
    incumbents.keep_sending(4, &incumbent);
    until("the incumbent has usage", || {
        engine.received("incumbent") >= 80
    })
    .await;

    let mut newcomers = Clients::of(&gateways[1]);
    newcomers.keep_sending(20, &call("newcomer").prompt_tokens(8));
    until("the flood starts", || engine.received("newcomer") >= 10).await;
    incumbents.keep_sending(16, &incumbent);

    // The engine serves at most 40 requests per second, so 160 of them take at least 4 s. Catching up would take 600.
    let wanted = engine.received("incumbent") + 2;
    let flood_max = engine.received("newcomer") + 160;
    until("the incumbent has had two turns, or is stalled", || {
        engine.received("incumbent") >= wanted || engine.received("newcomer") > flood_max
    })
    .await;
    assert!(engine.received("incumbent") >= wanted);
}
