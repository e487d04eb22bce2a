//! A wrong estimate of an engine's load or slots neither blocks the engine nor floods it (I17).

use std::sync::Arc;
use std::time::Instant;

use super::clients::{Call, Clients};
use super::engine::{Capacity, Engine};
use super::gateways::{Keys, settings_for, start, stated_slots};
use crate::kit::*;

const SIXTEEN_SLOTS: Capacity = Capacity {
    slots: 16,
    ..Capacity::DEFAULT
};

/// Gives each engine a long stream with `best_of`, and checks that another tenant can still use every gateway.
async fn check_best_of(engines: &[Arc<Engine>], gateways: &[Process]) {
    let total = |label| -> usize { engines.iter().map(|engine| engine.received(label)).sum() };

    let mut attacker = Clients::of(&gateways[0]);
    while engines.iter().any(|engine| engine.received("wide") == 0) {
        let before = total("wide");
        attacker.send(1, &Call::long_stream("wide").with("best_of", 1_024));
        until("the stream starts", || total("wide") > before).await;
    }

    // These streams never end, so they need real capacity rather than one slot that they take in turn.
    let started = Instant::now();
    let mut victims = Vec::new();
    for gateway in gateways {
        let mut clients = Clients::of(gateway);
        clients.send(8, &Call::long_stream("ordinary").tenant(1));
        victims.push(clients);
    }

    until("the other tenant's streams start", || {
        total("ordinary") == 8 * gateways.len()
    })
    .await;
    assert_within(started.elapsed(), 2);
    assert!(attacker.statuses("wide").is_empty());
}

#[tokio::test]
async fn an_ignored_best_of_does_not_use_up_stated_slots() {
    let engines = Engine::fleet(2, SIXTEEN_SLOTS).await;
    let keys = Keys::new(2);
    let mesh = Mesh::new().unwrap();
    let settings = settings_for(&engines).with(&[&stated_slots(&engines), &keys.setting]);
    let gateways = Process::members(&mesh, 2, &settings).await;

    check_best_of(&engines, &gateways).await;
}

#[tokio::test]
async fn an_ignored_best_of_does_not_use_up_learned_slots() {
    let engines = Engine::fleet(1, SIXTEEN_SLOTS).await;
    let engine = &engines[0];
    let keys = Keys::new(2);
    let gateway = start(settings_for(&engines), &[&keys.setting]).await;

    // A standing queue in the engine reveals its slots.
    let mut clients = Clients::of(&gateway);
    engine.hold();
    clients.send(40, &Call::new("burst"));
    until("the engine queues", || engine.activity().in_flight > 16).await;
    engine.until_scraped(4).await;
    engine.release();
    clients.expect(40, "burst", 200).await;

    check_best_of(&engines, &[gateway]).await;
}

#[tokio::test]
async fn a_scrape_that_overtakes_a_burst_does_not_raise_the_limit() {
    const SLOW_START_LIMIT: usize = 12;
    let capacity = Capacity {
        slots: 4,
        ..Capacity::DEFAULT
    };
    let engines = Engine::fleet(1, capacity).await;
    let engine = &engines[0];
    let gateway = start(settings_for(&engines), &[]).await;

    let mut clients = Clients::of(&gateway);
    engine.hold();
    engine.activity().hidden_burst = Some(SLOW_START_LIMIT);
    clients.send(100, &Call::new("batch").with("priority", 10));
    clients.until_arrived(&engines).await;
    engine.until_scraped(3).await;

    clients.send(1, &Call::new("urgent"));
    clients.until_arrived(&engines).await;
    assert_eq!(engine.received("batch"), SLOW_START_LIMIT);
    assert_eq!(engine.next_arrival().await, "urgent");

    engine.release();
    clients.expect(100, "batch", 200).await;
}
