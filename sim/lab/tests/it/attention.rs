//! Hazards of wrong or missing status, and requests that only one worker can answer, with real processes in one mesh.

use covey_gateway::status::IncidentKind;
use serde_json::{Value, json};

use crate::fake::{FakeWorker, chat_json, reply, until};
use crate::gateway::{MODEL, client, secret};
use crate::process::{Process, covey, has_converged, has_incident, report, status};

/// Starts a gateway of a mesh.
fn member(workers: &[&FakeWorker], secret: &str, name: &str, seed: Option<&Process>) -> Process {
    let seed = seed.map(|seed| {
        let rest = seed.banner.split(" udp ").nth(1).expect("a mesh address");
        format!(
            "--mesh-seeds={}",
            rest.split(' ').next().expect("an address")
        )
    });
    let mut flags = vec![
        "--mesh-name",
        name,
        "--mesh-secret-file",
        secret,
        "--mesh-listen",
        "127.0.0.1:0",
    ];
    flags.extend([
        "limits.health_interval = '50ms'",
        "limits.probe_interval = '100ms'",
    ]);
    flags.extend(seed.as_deref());
    Process::for_workers(workers, &flags)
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

async fn converged(gateways: &[&Process]) {
    for gateway in gateways {
        gateway.wait_started();
        until("the gateways have converged", || {
            has_converged(gateway, gateways.len() - 1)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_worker_shows_in_status_doctor_and_readiness() {
    let (one, two) = (
        FakeWorker::start(|_| vec![chat_json("a")]).await,
        FakeWorker::start(|_| vec![chat_json("b")]).await,
    );
    let gateway = Process::for_workers(&[&one, &two], &["limits.health_interval = '50ms'"]);
    converged(&[&gateway]).await;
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
    let ready = client()
        .get(format!("http://{}/readyz", gateway.admin))
        .send()
        .await
        .expect("answered");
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
    let secret = secret();
    let path = secret.path.to_str().expect("a path");
    let (a, b) = (
        FakeWorker::start(|_| vec![chat_json("a")]).await,
        FakeWorker::start(|_| vec![chat_json("b")]).await,
    );
    "1764400001.5".clone_into(&mut *a.token.lock().expect("no panic"));
    let one = member(&[&a, &b], path, "one", None);
    let two = member(&[&b, &a], path, "two", Some(&one));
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
    let secret = secret();
    let path = secret.path.to_str().expect("a path");
    let engine = |name: &'static str| {
        FakeWorker::start(move |request| {
            let number = request.header("x-number").unwrap_or("none");
            let body = json!({"id": format!("resp_{number}"), "object": "response", "status": "completed", "output": [], "engine": name});
            vec![reply("200 OK", "application/json", &body.to_string())]
        })
    };
    let (a, b) = (engine("a").await, engine("b").await);
    let one = member(&[&a, &b], path, "one", None);
    let two = member(&[&a, &b], path, "two", Some(&one));
    converged(&[&one, &two]).await;
    let client = client();
    let engine_of = async |request: reqwest::RequestBuilder, number: usize| {
        let response = request
            .header("x-number", number.to_string())
            .send()
            .await
            .expect("answered");
        let body: Value =
            serde_json::from_str(&response.text().await.expect("a body")).expect("JSON");
        body["engine"].as_str().expect("a name").to_owned()
    };
    let mut seen = std::collections::BTreeSet::new();
    for number in 0..12 {
        let url = format!("http://{}/v1/responses", one.listen);
        let body = json!({"model": MODEL, "input": format!("question {number}")});
        let first = engine_of(client.post(url).body(body.to_string()), number).await;
        for gateway in [&one, &two] {
            let base = format!("http://{}/v1/responses", gateway.listen);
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
