//! A wrong estimate of an engine's load does not flood the engine (I17), and by default holds no request back (I20).

use super::clients::{Call, Clients};
use super::engine::{Capacity, Engine};
use super::gateways::{settings_for, start};
use crate::kit::{NO_MODELS, Process};

/// Hazard: slow start makes a burst time out in the gateway, although the engine has room for it.
#[tokio::test]
async fn by_default_a_burst_goes_straight_to_the_engine() {
    let capacity = Capacity {
        slots: 256,
        ..Capacity::DEFAULT
    };
    let engines = Engine::fleet(1, capacity).await;
    let engine = &engines[0];
    let settings = Process::settings("gateway", &[format!("http://{}", engine.address)]);
    let gateway = start(settings, &[NO_MODELS, "limits.queue_timeout = '100ms'"]).await;
    engine.until_scraped(1).await;

    let mut clients = Clients::of(&gateway);
    engine.hold();
    clients.send(60, &Call::new("burst"));
    clients.until_arrived(&engines).await;
    assert_eq!(engine.received("burst"), 60);

    engine.release();
    clients.expect(60, "burst", 200).await;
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
