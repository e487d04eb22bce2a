//! Queued requests keep their place for up to 10 s after their pool has lost its last worker.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use super::clients::{Call, Clients};
use super::engine::{Capacity, Engine, LIMIT};
use super::gateways::{queued, settings_at, start, stated_slots, until_healthy};
use super::relay::Relay;
use crate::kit::*;

/// Fills the engines to their limit, and then queues `count` requests with the label `queued`.
async fn fill_queue(gateway: &Api, engines: &[Arc<Engine>], count: usize) -> Clients {
    let mut clients = Clients::of(gateway);
    engines.iter().for_each(|engine| engine.hold());
    clients.send(LIMIT * engines.len(), &Call::new("running"));
    clients.until_arrived(engines).await;

    clients.send(count, &Call::new("queued"));
    clients.until_arrived(engines).await;
    assert_eq!(queued(gateway).await, count);
    clients
}

#[tokio::test]
async fn queued_requests_survive_a_second_of_connection_resets() {
    const QUEUED: usize = 270;
    let engines = Engine::fleet(3, Capacity::DEFAULT).await;
    let relays = join_all(engines.iter().map(|engine| Relay::start(engine.address))).await;
    let settings = settings_at(relays.iter().map(|relay| relay.address));
    let gateway = start(settings, &[&stated_slots(&engines)]).await;
    let clients = fill_queue(&gateway, &engines, QUEUED).await;

    relays.iter().for_each(Relay::cut);
    sleep(Duration::from_secs(1)).await;
    relays.iter().for_each(Relay::heal);
    engines.iter().for_each(|engine| engine.release());

    clients.expect(QUEUED, "queued", 200).await;
    for engine in &engines {
        engine.assert_within_limit();
    }
}

mod slow {
    use super::*;
    use crate::discovery::Dns;

    /// Queues 30 requests, and then replaces the only worker that has named their model with one that never starts.
    async fn remove_last_worker(dns: &Dns) -> (Process, Clients) {
        let engines = Engine::fleet(1, Capacity::DEFAULT).await;
        let settings = settings_at([]).with(&[&format!("dns_server = '{}'", dns.address)]);
        let service = "{ url = 'http://_http._tcp.engines.test', discover = 'srv', slots = 8 }";
        dns.set_addresses(&[engines[0].address]);
        let gateway = start(settings, &[&format!("workers = [{service}]")]).await;
        until_healthy(&gateway, 1).await;
        let clients = fill_queue(&gateway, &engines, 30).await;

        dns.set_addresses(&[([127, 0, 0, 1], 1).into()]);
        until_healthy(&gateway, 0).await;
        (gateway, clients)
    }

    #[tokio::test]
    async fn queued_requests_wait_for_discovery_to_replace_the_last_worker() {
        let dns = Dns::start(&[]).await;
        let (gateway, clients) = remove_last_worker(&dns).await;
        sleep(Duration::from_secs(2)).await;
        assert_eq!(status_of(Call::new("new").request(&gateway)).await, 503);

        let replacement = Engine::start(Capacity::DEFAULT).await;
        dns.set_addresses(&[replacement.address]);
        clients.expect(30, "queued", 200).await;
        replacement.assert_within_limit();
    }
}
