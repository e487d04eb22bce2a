//! Queued requests keep their place for up to 10 s after their pool has lost its last worker. The router's tests in
//! `policy::outages` check that time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;

use super::clients::{Call, Clients};
use super::engine::{Capacity, Engine, LIMIT};
use super::gateways::{queued, settings_at, start, stated_slots, until_healthy};
use super::relay::Relay;
use crate::kit::*;

/// An outage that a busy machine has made longer than this may rightly have failed the queued requests.
const OUTAGE_MAX: Duration = Duration::from_secs(9);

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
    let outage = async || {
        let engines = Engine::fleet(3, Capacity::DEFAULT).await;
        let relays = join_all(engines.iter().map(|engine| Relay::start(engine.address))).await;
        let settings = settings_at(relays.iter().map(|relay| relay.address));
        let gateway = start(settings, &[&stated_slots(&engines)]).await;
        let clients = fill_queue(&gateway, &engines, QUEUED).await;

        let cut_at = Instant::now();
        relays.iter().for_each(Relay::cut);
        let_run(Duration::from_secs(1)).await;
        relays.iter().for_each(Relay::heal);
        until_healthy(&gateway, 3).await;
        (cut_at.elapsed() < OUTAGE_MAX).then_some((engines, relays, gateway, clients))
    };
    let (engines, _relays, _gateway, clients) = retry_if_late("the outage ends", outage).await;

    engines.iter().for_each(|engine| engine.release());

    clients.expect(QUEUED, "queued", 200).await;
    for engine in &engines {
        engine.assert_within_limit();
    }
}

mod slow {
    use super::*;
    use crate::discovery::Dns;

    /// Starts a gateway whose only worker is found in DNS, and queues 30 requests.
    async fn start_with_queue(dns: &Dns) -> (Process, Clients) {
        let engines = Engine::fleet(1, Capacity::DEFAULT).await;
        let settings = settings_at([]).with(&[&format!("dns_server = '{}'", dns.address)]);
        let service = "{ url = 'http://_http._tcp.engines.test', discover = 'srv', slots = 8 }";
        dns.set_addresses(&[engines[0].address]);
        let gateway = start(settings, &[&format!("workers = [{service}]")]).await;
        until_healthy(&gateway, 1).await;
        let clients = fill_queue(&gateway, &engines, 30).await;
        (gateway, clients)
    }

    #[tokio::test]
    async fn queued_requests_wait_for_discovery_to_replace_the_last_worker() {
        let outage = async || {
            let dns = Dns::start(&[]).await;
            let (gateway, clients) = start_with_queue(&dns).await;

            // The only worker that has named the model is replaced with one that never starts.
            let removed_at = Instant::now();
            dns.set_addresses(&[([127, 0, 0, 1], 1).into()]);
            until_healthy(&gateway, 0).await;
            let_run(Duration::from_secs(2)).await;
            assert_eq!(status_of(Call::new("new").request(&gateway)).await, 503);

            let replacement = Engine::start(Capacity::DEFAULT).await;
            dns.set_addresses(&[replacement.address]);
            until_healthy(&gateway, 1).await;
            (removed_at.elapsed() < OUTAGE_MAX).then_some((replacement, gateway, clients))
        };
        let (replacement, _gateway, clients) = retry_if_late("the outage ends", outage).await;

        clients.expect(30, "queued", 200).await;
        replacement.assert_within_limit();
    }
}
