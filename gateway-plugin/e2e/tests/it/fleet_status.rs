//! What `covey status`, `covey workers`, `covey doctor` and `/readyz` show about pools and workers.

use crate::kit::*;

/// Runs a command for a gateway. Returns its exit code, and its lines
/// with single spaces.
async fn run(gateway: &TestGateway, args: &[&str]) -> (Option<i32>, String) {
    let mut command = covey(args);
    command.arg(format!("--admin={}", gateway.running.admin_listen()));
    let output = tokio::task::spawn_blocking(move || command.output()).await;
    let output = output.expect("no panic").expect("it runs");
    let text = String::from_utf8_lossy(&output.stdout);
    let line = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ") + "\n";
    (output.status.code(), text.lines().map(line).collect())
}

fn contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
}

#[tokio::test]
async fn commands_show_models_and_context_lengths_and_why_a_worker_is_not_eligible() {
    let engines = FakeWorker::fleet(&["a", "a"]).await;
    engines[0].state().adapters = vec!["sql"];
    engines[1].state().is_asleep = true;
    let gateway = gateway_for(&engines, &["w1.context_tokens = 4096"]).await;
    until_metric(
        &gateway,
        "covey_worker_ineligible",
        &[("reason", "asleep")],
        1.0,
    )
    .await;
    until_metric(&gateway, "covey_worker_up", &[], 1.0).await;
    let rows = [
        "w0 up 0 120000 32768 a,sql\n",
        "w1 asleep 0 120000 4096 a\n",
    ];
    contains(&run(&gateway, &["workers", "list"]).await.1, &rows);
    let (_, status) = run(&gateway, &["status"]).await;
    contains(&status, &rows);
    contains(
        &status,
        &["pool a: 1 of 2 workers eligible; also serves sql\n"],
    );
    let (code, doctor) = run(&gateway, &["doctor"]).await;
    contains(
        &doctor,
        &["models: a; context length: 4096 tokens\nnot eligible: asleep\n"],
    );
    assert_eq!(code, Some(0), "{doctor}");
}

#[tokio::test]
async fn doctor_names_stalled_workers_and_models_without_workers() {
    let engines = FakeWorker::fleet(&["a"]).await;
    let gateway = gateway_for(
        &engines,
        &["aliases.gpt = 'typo'", "routing_mode.a = 'off'"],
    )
    .await;
    engines[0].state().running = 4;
    engines[0].state().is_generating = false;
    until_metric(
        &gateway,
        "covey_worker_ineligible",
        &[("reason", "stalled")],
        1.0,
    )
    .await;
    until_metric(&gateway, "covey_worker_up", &[], 0.0).await;
    let (code, doctor) = run(&gateway, &["doctor"]).await;
    contains(
        &doctor,
        &[
            "model typo: configured, but no worker",
            "is not generating tokens",
        ],
    );
    assert!(
        code == Some(1) && !doctor.contains("model a: configured"),
        "{doctor}"
    );
}

#[tokio::test]
async fn doctor_names_the_models_of_a_key_that_no_worker_serves() {
    let (engines, key) = (FakeWorker::fleet(&["a"]).await, secret());
    let keys = format!(
        "keys = [{{ name = 'k', file = {:?}, models = ['a', 'gpt', 'typo'] }}]",
        key.path
    );
    let gateway = gateway_for(&engines, &[&keys, "aliases.gpt = 'a'"]).await;
    let (_, doctor) = run(&gateway, &["doctor"]).await;
    contains(&doctor, &["model typo: configured, but no worker"]);
    assert_eq!(doctor.matches("configured, but no worker").count(), 1);
}

#[tokio::test]
async fn doctor_names_workers_that_report_no_model() {
    let engines = FakeWorker::fleet(&["a"]).await;
    engines[0].state().lists_models = false;
    let gateway = gateway_for(&engines, &[]).await;
    contains(
        &run(&gateway, &["doctor"]).await.1,
        &[
            "model *: 1 worker;",
            "the worker reports no model",
            "/v1/models of the worker cannot be read (status 404",
        ],
    );
    let failures = metric(
        &gateway,
        "covey_worker_probe_failures_total",
        &[("probe", "models")],
    );
    assert!(failures.await >= Some(1.0));
}

/// Hazard: only requests with token IDs count, so a gateway without a tokenizer seems to have had none.
#[tokio::test]
async fn doctor_compares_predictions_without_a_tokenizer() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = crate::kit::gateway(&[&worker], &[]).await;
    gateway.ready().await;
    for _ in 0..30 {
        worker_of(&gateway, &chat(MODEL, 1, 100)).await;
    }
    let (_, doctor) = run(&gateway, &["doctor"]).await;
    contains(
        &doctor,
        &[
            "no --tokenizer",
            " with reported cached tokens, ",
            " tokens predicted, ",
        ],
    );
    assert!(
        !doctor.contains("no requests yet")
            && !doctor.contains("according to the tokens.block_tokens setting"),
        "{doctor}"
    );
}

/// Hazard: an unready gateway gets no request, so nothing wakes an engine or starts a worker.
#[tokio::test]
async fn a_gateway_is_ready_if_all_engines_sleep_or_requests_wait_for_a_cold_start() {
    let engines = FakeWorker::fleet(&["a"]).await;
    engines[0].state().is_asleep = true;
    let gateway = gateway_for(&engines, &[]).await;
    until_metric(&gateway, "covey_worker_ineligible", &[], 1.0).await;
    gateway.ready().await;
    let down = ["http://127.0.0.1:1".to_owned()];
    let gateway = gateway_at(&down, &["limits.cold_start_timeout = '1m'"]).await;
    until_metric(
        &gateway,
        "covey_worker_ineligible",
        &[("reason", "down")],
        1.0,
    )
    .await;
    gateway.ready().await;
}
