//! Hazards of wrong or missing status, and requests that only one worker can answer, with real processes in one mesh.

use covey_status::IncidentKind;
use serde_json::{Value, json};

use crate::kit::*;

/// Starts a gateway of a mesh.
async fn member(workers: &[&FakeWorker], mesh: &Mesh, name: &str) -> Process {
    Process::for_workers(workers, &[&mesh.add_member(name), FAST_PROBES]).await
}

fn verdict(gateway: &Process) -> (Option<i32>, String) {
    let output = status(&gateway.admin, &[]);
    (
        output.status.code(),
        String::from_utf8_lossy(&output.stdout).into_owned(),
    )
}

fn doctor(gateway: &Process) -> (Option<i32>, String) {
    let output = covey(&["doctor", "--admin", &gateway.admin])
        .output()
        .expect("it runs");
    (
        output.status.code(),
        String::from_utf8_lossy(&output.stdout).into_owned(),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_worker_shows_in_status_doctor_and_readiness() {
    let (one, two) = (
        FakeWorker::start(|_| vec![chat_json("a")]).await,
        FakeWorker::start_at(free_address().unwrap(), |_| vec![chat_json("b")]).await,
    );
    let gateway = Process::for_workers(&[&one, &two], &["limits.health_interval = '50ms'"]).await;
    until_converged(&[&gateway]).await;
    until("both workers are up", || {
        let workers = report(&gateway).1.workers;
        workers.iter().all(|worker| worker.view.up == Some(true))
    })
    .await;
    drop(two);
    until("status reports it", || {
        has_incident(&gateway, IncidentKind::WorkerDown)
    })
    .await;
    let names_incident = |text: &str| text.contains(" is down\n  where:  w1, ");
    let (_, text) = verdict(&gateway);
    assert!(
        names_incident(&text) && text.contains(" served ") && text.contains(" converged "),
        "{text}"
    );
    let (code, text) = doctor(&gateway);
    assert!(
        code == Some(1) && names_incident(&text) && text.contains("worker w1: cannot be reached"),
        "{code:?} {text}"
    );
    let ready = response_of(gateway.admin_get("/readyz")).await;
    assert_eq!(ready.status(), 200);
    assert!(
        ready
            .text()
            .await
            .expect("text")
            .contains("warning: 1 of 2 workers are down")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn swapped_worker_names_are_reported() {
    let mesh = Mesh::new().unwrap();
    let (a, b) = (
        FakeWorker::start(|_| vec![chat_json("a")]).await,
        FakeWorker::start(|_| vec![chat_json("b")]).await,
    );
    a.state().start_time = "1764400001.5";
    let one = member(&[&a, &b], &mesh, "one").await;
    let two = member(&[&b, &a], &mesh, "two").await;
    for gateway in [&one, &two] {
        until("status reports it", || {
            has_incident(gateway, IncidentKind::WorkerDisputed)
        })
        .await;
        // The incident can come from the other gateway, before this one has its own evidence.
        until("doctor reports it", || {
            let (code, text) = doctor(gateway);
            code == Some(1) && text.contains("give each worker the same name on every gateway")
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_gateway_finds_the_worker_that_has_a_response() {
    let mesh = Mesh::new().unwrap();
    let engine = |name: &'static str| {
        FakeWorker::start(move |request| {
            let number = request.header("x-number").unwrap_or("none");
            let body = json!({"id": format!("resp_{number}"), "object": "response", "status": "completed", "output": [], "engine": name});
            vec![reply("200 OK", "application/json", &body.to_string())]
        })
    };
    let (a, b) = (engine("a").await, engine("b").await);
    let one = member(&[&a, &b], &mesh, "one").await;
    let two = member(&[&a, &b], &mesh, "two").await;
    until_converged(&[&one, &two]).await;
    let client = client();
    let engine_of = async |request: reqwest::RequestBuilder, number: usize| {
        let response = response_of(request.header("x-number", number.to_string())).await;
        let body: Value =
            serde_json::from_str(&response.text().await.expect("a body")).expect("JSON");
        body["engine"].as_str().expect("a name").to_owned()
    };
    let mut seen = std::collections::BTreeSet::new();
    for number in 0..12 {
        let url = one.url("/v1/responses");
        let body = json!({"model": MODEL, "input": format!("question {number}")});
        let first = engine_of(client.post(url).body(body.to_string()), number).await;
        for gateway in [&one, &two] {
            let base = gateway.url("/v1/responses");
            let next = json!({"model": MODEL, "input": "and?", "previous_response_id": format!("resp_{number}")});
            let continued =
                engine_of(client.post(&base).body(next.to_string()), 1_000 + number).await;
            let fetched =
                engine_of(client.get(format!("{base}/resp_{number}")), 2_000 + number).await;
            let cancelled = engine_of(
                client.post(format!("{base}/resp_{number}/cancel")),
                3_000 + number,
            )
            .await;
            assert_eq!([&continued, &fetched, &cancelled], [&first; 3]);
        }
        seen.insert(first);
    }
    assert_eq!(seen.len(), 2, "both engines have responses");
}
