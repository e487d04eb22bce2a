//! A mesh tracks at most 4,096 workers, and says so wherever more arrive.

use covey::{Config, InvalidConfig, WorkerSpec};
use covey_crdt::id::{BootId, Incarnation, WorkerId};
use covey_mesh::input::Local;

use crate::discovery::Dns;
use crate::incidents::only_incident;
use crate::kit::*;
use crate::registry::workers;

const ALLOWED: &str = "engines.allowed_networks = ['127.0.0.0/8']";

/// Returns the entries for `count` engines with 64 ranks each, under different paths of one server.
fn engines(server: &FakeWorker, count: usize) -> String {
    let entry = |nth| {
        format!(
            "[[workers]]\nurl = '{}/{nth}'\ndata_parallel = 64\n",
            server.url()
        )
    };
    (0..count).map(entry).collect()
}

#[test]
fn the_library_refuses_too_many_workers() {
    let config = |count| {
        let spec = |rank| WorkerSpec::new(WorkerId::new("w", rank).unwrap());
        Config::new((0..count).map(spec).collect())
    };
    assert_eq!(config(4_096).check(), Ok(()));
    assert_eq!(
        config(4_097).check(),
        Err(InvalidConfig::TooManyWorkers(4_097))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_configuration_with_too_many_ranks_is_refused() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &[]).await;
    let file = gateway.dir.path().join("covey.toml");
    let check = ["gateway", "--check", "--config", file.to_str().unwrap()];

    std::fs::write(&file, engines(&worker, 64)).unwrap();
    assert_eq!(output_of(&mut covey(&check)).0, Some(0));

    std::fs::write(&file, engines(&worker, 65)).unwrap();
    let (code, _, error) = output_of(&mut covey(&check));
    assert!(
        code == Some(2) && error.contains("the limit is 4096"),
        "{error}"
    );

    let response = gateway.admin_post("/reload").send().await.unwrap();
    let error = response.text().await.unwrap();
    assert!(error.contains("there are 4160 workers"), "{error}");
    assert_eq!(gateway.workers().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn discovery_and_additions_stop_at_the_limit() {
    let servers = FakeWorker::fleet(&[MODEL; 66]).await;
    let [added, found, excess, listed @ ..] = &servers[..] else {
        panic!("66 workers")
    };
    let dns = Dns::start(&[found, excess]).await;
    let server = format!("dns_server = '{}'", dns.address);
    let entry =
        |engine: &FakeWorker| format!("{{ url = '{}', data_parallel = 64 }},", engine.url());
    let listed: String = listed.iter().map(entry).collect();
    let service =
        "{ url = 'http://_http._tcp.engines.test', discover = 'srv', data_parallel = 64 }";
    let entries = format!("workers = [{listed} {service}]");
    let gateway = Process::at(&[], &[&server, &entries, ALLOWED]).await;

    until("the excess is an incident", || {
        let incidents = report(&gateway).1.assessment.incidents;
        let mut summaries = incidents.iter().map(|incident| &incident.summary);
        summaries.any(|summary| summary.contains("exceeds the limit of 4096 workers"))
    })
    .await;
    gateway.ask("hello").await;

    let (code, text) = workers(&gateway, &["add", &added.url()]);
    assert!(code != Some(0) && text.contains("limit of 4096"), "{text}");
    assert_eq!(status_of(gateway.admin_post("/reload")).await, 200);
}

/// Hazard: each gateway's own list is within the limit, so no configuration is refused.
#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_a_full_mesh_cannot_track_is_named() {
    let first = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let second = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&first], &[]).await;
    until("a record", || gateway.mesh().status().workers == 1).await;

    // These records stand for the workers that other gateways list. A busy mesh thread may drop some of them.
    let link = gateway.router().link();
    until("a full mesh", || {
        for rank in 1..4_096 {
            let worker = WorkerId::new("other", rank).unwrap();
            if link.incarnation(&worker).counter == 0 {
                let _ = gateway.mesh().submit(Local::Probed {
                    worker,
                    started_at: Incarnation::unknown(),
                    boot_id: BootId::new("boot").unwrap(),
                    capacity_tokens: None,
                });
            }
        }
        link.is_full()
    })
    .await;

    let response = crate::reload::reload(&gateway, &[(0, &first), (1, &second)], ALLOWED).await;
    assert_eq!(response.status(), 200);
    let summary = async || only_incident(&gateway, "placements_lost").await.summary;
    until_read("the worker is named", summary, |summary| {
        summary.contains("4096 workers, and cannot track w1")
    })
    .await;
}
