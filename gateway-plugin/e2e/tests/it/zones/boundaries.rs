//! Prompts stay where the operator says, despite a forgotten `--zone` or a DNS name that moves.

use std::io::ErrorKind;
use std::net::TcpListener;

use super::{new_conversation, run};
use crate::discovery::Dns;
use crate::kit::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_without_a_zone_adopts_only_workers_in_the_zones_that_it_lists() {
    let mesh = Mesh::new().unwrap();
    let workers = FakeWorker::fleet(&[MODEL; 3]).await;
    let [listed, in_us, in_eu] = &workers[..] else {
        panic!("three workers")
    };
    let start = async |name: &str, extra: &str| {
        let member = mesh.add_member(name);
        let networks = "engines.allowed_networks = ['127.0.0.0/8']";
        Process::start(listed, &[&member, networks, "w0.zone = 'eu'", extra]).await
    };
    let zoneless = start("zoneless", "policy = 'round-robin'").await;
    let us = start("us", "--zone=us").await;
    until("the gateways have met", || {
        !report(&us).1.status.peers.is_empty()
    })
    .await;

    let add = |gateway: &Process, id: &str, worker: &FakeWorker, zone: &str| {
        let spec = format!("{id}={}", worker.url());
        run(gateway, &["workers", "add", &spec, "--zone", zone])
    };
    let (code, text) = add(&zoneless, "new-us", in_us, "us");
    assert!(
        code == Some(2) && text.contains("lists no worker there"),
        "{text}"
    );

    // The gateway knows of the first addition once it objects to another worker with that ID.
    assert_eq!(add(&us, "new-us", in_us, "us").0, Some(0));
    until("the addition has arrived", || {
        add(&zoneless, "new-us", in_us, "ap")
            .1
            .contains("belongs to")
    })
    .await;
    assert_eq!(add(&us, "new-eu", in_eu, "eu").0, Some(0));
    until_metric(&zoneless, "covey_worker_up", &[("worker", "new-eu")], 1.0).await;

    for _ in 0..12 {
        assert_eq!(zoneless.chat(&new_conversation()).await.status(), 200);
    }
    assert!(!in_eu.requests().is_empty());
    assert!(in_us.requests().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn prompts_do_not_follow_a_dns_name_out_of_the_allowed_networks() {
    let in_eu = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let in_us = TcpListener::bind("127.0.0.2:0").unwrap();
    in_us.set_nonblocking(true).unwrap();
    let refused = in_us.local_addr().unwrap();

    let dns = Dns::start(&[&in_eu]).await;
    let settings = [
        &format!("dns_server = '{}'", dns.address),
        "workers = [{ url = 'http://_http._tcp.engines.test', discover = 'srv' }]",
        "engines.allowed_networks = ['127.0.0.1']",
        "limits.queue_timeout = '1s'",
    ];
    let gateway = Process::at(&[], &settings).await;
    let is_ready = |page: &str| page.starts_with("ready");
    gateway.until_page("/readyz", is_ready).await;
    gateway.ask("before").await;

    dns.set_addresses(&[refused]);
    let names_refusal = |text: &str| {
        text.contains(&refused.to_string()) && text.contains("engines.allowed_networks")
    };
    until("an incident names the address and the setting", || {
        let incidents = report(&gateway).1.assessment.incidents;
        incidents
            .iter()
            .any(|incident| names_refusal(&incident.summary))
    })
    .await;
    for text in [gateway.child.log(), run(&gateway, &["doctor"]).1] {
        assert!(text.lines().any(names_refusal), "{text}");
    }

    assert_eq!(gateway.chat(&new_conversation()).await.status(), 503);
    assert_eq!(in_us.accept().unwrap_err().kind(), ErrorKind::WouldBlock);

    dns.set_addresses(&[in_eu.address]);
    until("the incident ends", || report(&gateway).0 == Some(0)).await;
    gateway.until_page("/readyz", is_ready).await;
    gateway.ask("after").await;
}
