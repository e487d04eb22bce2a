//! Incidents and results in the snapshots of real gateways.

use covey_status::{Incident, MeshSnapshot, Serving};
use serde_json::json;

use crate::kit::*;

/// Waits for a snapshot for which a condition holds.
pub(crate) async fn until_snapshot(
    gateway: &TestGateway,
    what: &str,
    holds: impl Fn(&MeshSnapshot) -> bool,
) -> MeshSnapshot {
    // Before the first snapshot, the response is a text.
    let read = async || serde_json::from_str(&gateway.page("/api/snapshot").await);
    until_read(what, read, |it| it.as_ref().is_ok_and(&holds))
        .await
        .unwrap()
}

/// Waits until the only incident has this kind.
pub(crate) async fn only_incident(gateway: &TestGateway, kind: &str) -> Incident {
    let is_only = |it: &MeshSnapshot| matches!(&it.incidents[..], [only] if only.kind == kind);
    let mut snapshot = until_snapshot(gateway, kind, is_only).await;
    snapshot.incidents.remove(0)
}

pub(crate) async fn until_both_report(gateway: &TestGateway) {
    let reports = |it: &MeshSnapshot| it.gateways.iter().filter(|it| it.routing.is_some()).count();
    until_snapshot(gateway, "both gateways report", |it| reports(it) == 2).await;
}

/// Waits until there is no incident.
pub(crate) async fn until_no_incident(gateway: &TestGateway) {
    until_snapshot(gateway, "no incident", |it| it.incidents.is_empty()).await;
}

async fn worker() -> FakeWorker {
    FakeWorker::start(|_| vec![chat_json("hi")]).await
}

fn mesh_address(gateway: &TestGateway) -> String {
    let address = gateway.mesh().bound_address();
    address.expect("the mesh is on").to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn another_block_size_is_named_on_both_gateways() {
    let (worker, mesh) = (worker().await, Mesh::new().unwrap());
    let one = gateway(&[&worker], &[&mesh.add_member("one")]).await;
    let extra = [&*mesh.add_member("two"), "block_bytes = 512"];
    let two = gateway(&[&worker], &extra).await;
    for gateway in [&one, &two] {
        let what = only_incident(gateway, "settings_differ").await.summary;
        let parts = ["`block_bytes`", "one has 256", "two has 512"];
        assert!(parts.iter().all(|part| what.contains(part)), "{what}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_secret_and_another_cluster_are_named_on_both_sides() {
    let (worker, wrong) = (worker().await, secret());
    let mut pairs = Vec::new();
    for (setting, cause) in [
        (
            &*format!("mesh.secret_file = {:?}", wrong.path),
            "mesh secrets differ",
        ),
        ("mesh.cluster = 'other'", "cluster names differ"),
    ] {
        let mesh = Mesh::new().unwrap();
        let mut first = mesh.add_member("one");
        let second = mesh.add_member("two");
        // Without the secret, a gateway can be told from a stranger only by being a seed.
        if cause.contains("secrets") {
            first += &Mesh::seeds(&mesh.addresses()[1..]);
        }
        let one = gateway(&[&worker], &[&first]).await;
        let two = gateway(&[&worker], &[&second, setting]).await;
        pairs.push((one, two, cause, mesh));
    }
    for (one, two, cause, _) in &pairs {
        for (viewer, other) in [(one, two), (two, one)] {
            let incident = only_incident(viewer, "refused").await;
            assert!(
                incident.summary.contains(cause)
                    && incident.location.contains(&mesh_address(other))
                    && !incident.action.contains("--mesh-seeds"),
                "{incident:?}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_workers_are_one_outage_that_ends_when_they_return() {
    let workers = [worker().await, worker().await];
    let set_health = |is_healthy| {
        for worker in &workers {
            worker.state().health = if is_healthy { 200 } else { 503 };
        }
    };
    let gateway = gateway(&[&workers[0], &workers[1]], &[]).await;
    gateway.ready().await;
    set_health(false);
    let incident = only_incident(&gateway, "no_worker").await;
    assert!(
        incident.summary.contains(MODEL) && incident.location.contains("w1"),
        "{incident:?}"
    );
    until_snapshot(&gateway, "outage", |it| {
        it.serving.verdict == Serving::Outage
    })
    .await;
    set_health(true);
    until_no_incident(&gateway).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_worker_is_an_incident_and_a_starting_or_drained_one_is_none() {
    let workers = [
        worker().await,
        worker().await,
        worker().await,
        worker().await,
    ];
    let [_, starting, drained, dying] = &workers;
    starting.state().health = 503;
    let gateway = gateway(&workers.each_ref(), &[]).await;
    gateway.ready().await;
    let mut config = covey::Config::clone(&gateway.router().config());
    config.workers[2].is_drained = true;
    let covey = gateway.running.gateway().covey();
    covey.reconfigure(config).expect("valid");
    drained.state().health = 503;
    until("both are down", || {
        (gateway.workers()[1..3].iter()).all(|worker| worker.health().is_down())
    })
    .await;
    // The two others have been down for longer, so they would be part of this incident.
    dying.state().health = 503;
    let incident = only_incident(&gateway, "worker_down").await;
    assert!(
        incident.summary.starts_with("1 worker ") && incident.location.starts_with("w3"),
        "{incident:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn results_and_the_causes_of_misses_cover_the_requests_of_both_gateways() {
    let worker = FakeWorker::start(|_| vec![chat_json_for(640, "hi")]).await;
    let mesh = Mesh::new().unwrap();
    let one = gateway(&[&worker], &[&mesh.add_member("one")]).await;
    let extra = [&*mesh.add_member("two")];
    let two = gateway(&[&worker], &extra).await;
    one.ready().await;
    two.ready().await;
    // Results start with the first report of each gateway.
    for gateway in [&one, &two] {
        until_both_report(gateway).await;
    }
    let body = chat_body(&"x".repeat(2_560), false);
    one.chat(&body).await.bytes().await.expect("a body");
    let mesh = two.mesh();
    until("the placement has arrived", || mesh.status().blocks > 0).await;
    two.until_placed().await;
    two.chat(&body).await.bytes().await.expect("a body");
    // The worker reports 64 cached tokens, which is less than the prediction.
    let labels = [("model", MODEL)];
    until_metric(&one, "covey_model_cached_tokens_total", &labels, 64.0).await;
    until_metric(&one, "covey_fleet_model_cache_hit_ratio", &labels, 0.1).await;
    let has_both = |it: &MeshSnapshot| {
        it.results
            .miss_causes
            .is_some_and(|it| it.new > 0.4 && it.unexpected > 0.4)
    };
    let snapshot = until_snapshot(
        &two,
        "the first prompt is new, and the second misses unexpectedly",
        has_both,
    )
    .await;
    let [model] = &snapshot.models[..] else {
        panic!("{:?}", snapshot.models)
    };
    assert_eq!(
        (&*model.name, model.results.cache_hit_ratio),
        (MODEL, Some(0.1))
    );
}

/// Hazard: a client causes an incident with requests that are its own fault.
#[tokio::test(flavor = "multi_thread")]
async fn only_errors_of_the_fleet_count_as_failed_requests() {
    let worker = FakeWorker::start(|_| vec![reply("400 Bad Request", "text/plain", "no")]).await;
    let gateway = gateway(&[&worker], &[]).await;
    gateway.ready().await;
    until_no_incident(&gateway).await;
    let unknown = json!({"model": "unknown", "messages": []});
    assert_eq!(gateway.chat(&unknown).await.status(), 404);
    assert_eq!(gateway.chat(&chat_body("a", false)).await.status(), 400);
    worker.set_script(|_| vec![reply("500 Internal Server Error", "text/plain", "no")]);
    let information = gateway.post("/tokenize");
    let information = information.body(json!({"model": MODEL, "prompt": "a"}).to_string());
    information.send().await.expect("answered");
    assert_eq!(gateway.chat(&chat_body("b", false)).await.status(), 500);
    let is_third = |it: &MeshSnapshot| it.results.failed_ratio == Some(0.333);
    let snapshot = until_snapshot(&gateway, "one of three requests has failed", is_third).await;
    assert_eq!(snapshot.models.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_reload_is_an_incident_until_a_reload_succeeds() {
    const METRIC: &str = "covey_gateway_last_reload_successful";
    let worker = worker().await;
    let gateway = gateway(&[&worker], &[]).await;

    crate::reload::reload(&gateway, &[(0, &worker)], "keys = ['sk-misplaced']").await;
    let summary = only_incident(&gateway, "reload_failed").await.summary;
    assert!(
        summary.contains("line ") && !summary.contains("sk-misplaced"),
        "{summary}"
    );
    until_metric(&gateway, METRIC, &[], 0.0).await;

    crate::reload::reload(&gateway, &[(0, &worker)], "").await;
    until_metric(&gateway, METRIC, &[], 1.0).await;
    until_no_incident(&gateway).await;
}
