//! A worker that some requests cannot use neither releases them from the queue nor is kept from other requests (I18,
//! I19).

use std::time::Duration;

use axum::http::StatusCode;
use tokio::time::sleep;

use super::clients::{Call, Clients};
use super::engine::{Capacity, Engine, LIMIT};
use super::gateways::{
    Keys, queued, settings_at, settings_for, start, stated_slots, until_healthy,
};
use super::relay::Relay;
use crate::kit::*;

/// Lets one of three full workers answer every request with `status`, while hundreds of requests are queued.
async fn check_failing_worker(status: StatusCode) {
    const REQUESTS: usize = 600;
    const BURST: usize = 50;
    let engines = Engine::fleet(3, Capacity::DEFAULT).await;
    let (failing, healthy) = engines.split_first().unwrap();
    // With several keys, a worker is ejected only for the tenant whose requests it has failed.
    let keys = Keys::new(2);
    let slots = stated_slots(&engines);
    let gateway = start(settings_for(&engines), &[&slots, &keys.setting]).await;

    let mut clients = Clients::of(&gateway);
    engines.iter().for_each(|engine| engine.hold());
    // The engines share this test's thread. On a busy machine, one large burst could make them miss health checks.
    for _ in 0..REQUESTS / BURST {
        clients.send(BURST, &Call::new("batch"));
        clients.until_arrived(&engines).await;
    }

    failing.activity().error = Some(status);
    failing.release();
    // The failing worker now looks idle. Give it time to drain the queue.
    sleep(Duration::from_secs(3)).await;
    healthy
        .iter()
        .for_each(|engine| engine.assert_within_limit());

    healthy.iter().for_each(|engine| engine.release());
    clients.expect(REQUESTS, "batch", 200).await;
    engines
        .iter()
        .for_each(|engine| engine.assert_within_limit());
}

#[tokio::test]
async fn a_worker_that_answers_500_does_not_empty_the_queue_into_the_others() {
    check_failing_worker(StatusCode::INTERNAL_SERVER_ERROR).await;
}

#[tokio::test]
async fn a_worker_that_answers_429_does_not_empty_the_queue_into_the_others() {
    check_failing_worker(StatusCode::TOO_MANY_REQUESTS).await;
}

#[tokio::test]
async fn an_idle_worker_with_a_short_context_does_not_disable_priorities() {
    let short_context = Capacity {
        context_tokens: 256,
        ..Capacity::DEFAULT
    };
    let engines = [
        Engine::start(Capacity::DEFAULT).await,
        Engine::start(short_context).await,
    ];
    let [large, small] = &engines;
    let gateway = start(settings_for(&engines), &[&stated_slots(&engines)]).await;

    let mut clients = Clients::of(&gateway);
    large.hold();
    let batch = Call::new("batch").prompt_tokens(400).with("priority", 10);
    clients.send(30, &batch);
    clients.until_arrived(&engines).await;
    assert_eq!(queued(&gateway).await, 30 - LIMIT);

    // Even the last request in the queue can use the worker that the others cannot.
    clients.send(1, &Call::new("short").with("priority", 20));
    clients.expect(1, "short", 200).await;

    clients.send(1, &Call::new("urgent").prompt_tokens(400));
    clients.until_arrived(&engines).await;
    assert_eq!(large.next_arrival().await, "urgent");

    large.release();
    clients.expect(30, "batch", 200).await;
    large.assert_within_limit();
    assert_eq!(small.activity().arrivals, ["short"]);
}

#[tokio::test]
async fn a_backlog_at_a_gateway_that_cannot_reach_a_worker_leaves_that_worker_to_its_peer() {
    const REQUESTS: usize = 20;
    let engines = Engine::fleet(2, Capacity::DEFAULT).await;
    let relay = Relay::start(engines[1].address).await;
    let mesh = Mesh::new().unwrap();
    let slots = stated_slots(&engines);
    let through_relay = settings_at([engines[0].address, relay.address]);
    let impaired = start(through_relay, &[&slots, &mesh.add_member("g0")]).await;
    let peer = start(settings_for(&engines), &[&slots, &mesh.add_member("g1")]).await;
    until_metric(&peer, "covey_mesh_peer_linked", &[], 1.0).await;

    // The backlog keeps moving, so the peer never skips its entries for being stuck.
    relay.cut();
    let mut backlog = Clients::of(&impaired);
    backlog.keep_sending(100, &Call::new("backlog").with("max_tokens", 60));
    until_healthy(&impaired, 1).await;
    until("the backlog moves", || {
        engines[0].received("backlog") > 2 * LIMIT
    })
    .await;

    let call = Call::new("peer").with("max_tokens", 10);
    for _ in 0..REQUESTS {
        let before = engines[0].received("backlog");
        assert_eq!(status_of(call.request(&peer)).await, 200);

        // A request that waited for its turn would see nearly the whole backlog start first.
        let passed = engines[0].received("backlog") - before;
        assert!(passed < 40, "the request waited for {passed} others");
    }

    assert_eq!(engines[1].received("peer"), REQUESTS);
    assert!(queued(&impaired).await > 0);
}
