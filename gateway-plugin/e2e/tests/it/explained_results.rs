//! `covey explain` says what the client got, for served, failed and rejected requests at any gateway.

use serde_json::{Value, json};

use crate::key_limits::{Keys, keys, secret_text};
use crate::kit::*;

const OTHER_MODEL: &str = "other";

async fn mesh_of_two(mesh: &Mesh, workers: &[FakeWorker], keys: &Keys) -> [Process; 2] {
    let urls: Vec<_> = workers.iter().map(FakeWorker::url).collect();
    let start = async |name: &str| {
        Process::at(&urls, &[&mesh.add_member(name), &keys.setting, NO_MODELS]).await
    };
    let gateways = [start("gw0").await, start("gw1").await];
    until_converged(&Vec::from_iter(&gateways)).await;
    gateways
}

/// Sends a chat whose model comes last, as OpenAI's SDK writes it. Returns the status and the request ID.
async fn send(gateway: &Process, key: &str, model: &str) -> (u16, String) {
    let messages = json!([{"role": "user", "content": "word ".repeat(10_000)}]);
    let body = format!(r#"{{"messages": {messages}, "model": "{model}"}}"#);
    let response = response_of(gateway.post(CHAT).bearer_auth(key).body(body)).await;

    let id = header(&response, "x-request-id").to_owned();
    let status = response.status().as_u16();
    response.bytes().await.unwrap();
    (status, id)
}

fn explain(gateway: &Process, id: &str) -> String {
    let (_, text, errors) = output_of(&mut covey(&["explain", id, "--admin", &gateway.admin]));
    text + &errors
}

#[tokio::test(flavor = "multi_thread")]
async fn another_gateway_explains_each_outcome_even_after_a_flood_of_rejections() {
    let mut workers = FakeWorker::fleet(&[MODEL, OTHER_MODEL]).await;
    let (mesh, keys) = (Mesh::new().unwrap(), keys(&["", "requests_per_minute = 1"]));
    let [entry, viewer] = mesh_of_two(&mesh, &workers, &keys).await;
    let (free, limited) = (secret_text(0), secret_text(1));

    let served = send(&entry, &free, MODEL).await;
    assert_eq!(send(&entry, &limited, MODEL).await.0, 200);
    let throttled = send(&entry, &limited, OTHER_MODEL).await;
    let unknown_model = send(&entry, &free, "typo").await;
    let stranger = send(&entry, "wrong", MODEL).await;
    drop(workers.remove(0));
    let failed = send(&entry, &free, MODEL).await;
    for _ in 0..100 {
        send(&entry, "wrong", MODEL).await;
    }

    let model_row = format!("model      {MODEL}");
    for ((status, id), expected_status, parts) in [
        (
            served,
            200,
            &["served in", "tenant     k0", &model_row, "selected"][..],
        ),
        (
            throttled,
            429,
            &[
                "rejected by the gateway",
                "key_limit: ",
                "tenant     k1",
                "model      other",
            ],
        ),
        (unknown_model, 404, &["model_not_found", "model      typo"]),
        (
            stranger,
            401,
            &["invalid_api_key: The API key is missing or invalid."],
        ),
        (failed, 503, &["no_worker: ", &model_row]),
    ] {
        let text = explain(&viewer, &id);
        assert_eq!(status, expected_status, "{text}");
        assert!(
            text.starts_with(&format!("result     status {status}, ")),
            "{text}"
        );

        let received = format!("received   {id} at gw0, 20");
        let link = format!("link       http://{}/#/requests?id={id}\n", viewer.admin);
        for part in parts.iter().chain(&[received.as_str(), link.as_str()]) {
            assert!(text.contains(part), "no {part:?} in\n{text}");
        }
    }

    let throttled_models = async || {
        let snapshot: Value = serde_json::from_str(&entry.page("/api/snapshot").await).unwrap();
        let rows = snapshot["tenants"].as_array().unwrap().iter();
        rows.filter(|row| row["results"]["rate_limited_ratio"].as_f64() > Some(0.0))
            .map(|row| row["model"].to_string())
            .collect::<Vec<_>>()
    };
    let models = until_read("it is counted", throttled_models, |it| !it.is_empty()).await;
    assert_eq!(models, ["\"other\""]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_search_names_a_frozen_gateway_before_and_after_its_link_ends() {
    let workers = FakeWorker::fleet(&[MODEL]).await;
    let (mesh, keys) = (Mesh::new().unwrap(), keys(&[""]));
    let [frozen, viewer] = mesh_of_two(&mesh, &workers, &keys).await;
    let (_, lost) = send(&frozen, &secret_text(0), MODEL).await;
    let (_, found) = send(&viewer, &secret_text(0), MODEL).await;

    frozen.signal(Signal::STOP);
    for is_linked in [true, false] {
        if !is_linked {
            let peers = async || viewer.page("/mesh").await;
            until_read("the link ends", peers, |it| it.contains("\"linked\":false")).await;
        }

        for id in [&lost, &found] {
            let text = explain(&viewer, id);
            assert!(text.contains("no response from gw0"), "{text}");
        }
        let list = viewer.page("/api/requests").await;
        assert!(list.contains(r#""unanswered":["gw0"]"#), "{list}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_request_is_not_an_error_of_its_worker() {
    let worker = FakeWorker::start(|request| {
        if request.body.ends_with(b"}") {
            vec![chat_json("hi")]
        } else {
            vec![reply("400 Bad Request", "application/json", "{}")]
        }
    })
    .await;
    let gateway = Process::start(&worker, &[]).await;
    // The worker takes a final space for an invalid request.
    for (suffix, status) in [("", 200), (" ", 400), (" ", 400)] {
        let body = format!("{}{suffix}", chat_body("x", false));
        assert_eq!(status_of(gateway.post(CHAT).body(body)).await, status);
    }

    let results = async || {
        let snapshot: Value = serde_json::from_str(&gateway.page("/api/snapshot").await).unwrap();
        snapshot["workers"][0]["results"].clone()
    };
    let has_errors = |it: &Value| it["outcomes_per_s"]["client_error"].is_number();
    let results = until_read("they are counted", results, has_errors).await;
    assert_eq!(results["failed_ratio"], 0.0);
}
