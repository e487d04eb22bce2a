//! `covey workers`: operators add, drain and remove workers on all gateways.

use std::cell::Cell;
use std::time::Duration;

use covey::WorkerSpec;
use covey_mesh::input::Local;
use serde_json::Value;

use crate::kit::*;

const ALLOWED: &str = "engines.allowed_networks = ['127.0.0.0/8']";

/// Runs `covey workers`. Returns the exit code and the output.
pub(crate) fn workers(process: &Process, args: &[&str]) -> (Option<i32>, String) {
    let output = covey(&[&["workers", "--admin", &process.admin], args].concat())
        .output()
        .expect("it runs");
    let text = [output.stdout, output.stderr].concat();
    (
        output.status.code(),
        String::from_utf8_lossy(&text).into_owned(),
    )
}

/// Returns the state of a worker, as a gateway lists it.
pub(crate) fn state(process: &Process, id: &str) -> Option<String> {
    let (code, text) = workers(process, &["list"]);
    assert_eq!(code, Some(0), "{text}");
    let row = text
        .lines()
        .skip(1)
        .find_map(|line| line.strip_prefix(id)?.split_whitespace().next());
    row.map(str::to_owned)
}

/// Sends ten prompts. Returns how many of them the worker got.
async fn share(process: &Process, worker: &FakeWorker, letter: &str) -> usize {
    let before = worker.requests().len();
    for nth in 0..10 {
        process.ask(&format!("{nth}{}", letter.repeat(900))).await;
    }
    worker.requests().len() - before
}

/// Sends new prompts until the worker gets one. The choice is random, so any fixed number of them can miss it.
async fn until_used(process: &Process, worker: &FakeWorker, letter: &str) {
    let round = Cell::new(0);
    let send = async || {
        let text = format!("{letter}{}", round.replace(round.get() + 1));
        share(process, worker, &text).await
    };
    until_read("the worker gets a request", send, |count| *count > 0).await;
}

/// Hazard: a drained worker leaves the configuration in a rolling restart, so no gateway sees it depart. Its record keeps
/// the drain.
#[tokio::test(flavor = "multi_thread")]
async fn an_added_worker_does_not_inherit_the_drain_of_an_unlisted_one() {
    let mesh = Mesh::new().unwrap();
    let listed = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let retired = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let old = Process::at(
        &[listed.url(), retired.url()],
        &[&mesh.add_member("old"), FAST_PROBES],
    )
    .await;
    until("the worker is up", || {
        state(&old, "w1").as_deref() == Some("up")
    })
    .await;
    assert_eq!(workers(&old, &["drain", "w1"]).0, Some(0));

    let new = Process::start(&listed, &[&mesh.add_member("new"), FAST_PROBES, ALLOWED]).await;
    drop(old);
    let addition = format!("w1={}", retired.url());
    assert_eq!(workers(&new, &["add", &addition]).0, Some(0));

    until_used(&new, &retired, "a").await;
}

/// Hazard: a script stages a worker with `add` and `drain`, and publishing the addition undoes the drain.
#[tokio::test(flavor = "multi_thread")]
async fn a_drain_right_after_an_addition_lasts() {
    let mesh = Mesh::new().unwrap();
    let listed = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let staged = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let first = Process::start(&listed, &[&mesh.add_member("a"), FAST_PROBES, ALLOWED]).await;
    let second = Process::start(&listed, &[&mesh.add_member("b"), FAST_PROBES, ALLOWED]).await;

    let addition = format!("staged={}", staged.url());
    assert_eq!(workers(&first, &["add", &addition]).0, Some(0));
    assert_eq!(workers(&first, &["drain", "staged"]).0, Some(0));

    until("the peer has the worker and its drain", || {
        state(&second, "staged").as_deref() == Some("drained")
    })
    .await;
}

/// Hazard: an operator changes a worker on one gateway, and the others do not know it.
#[tokio::test(flavor = "multi_thread")]
async fn a_worker_is_added_drained_and_removed_on_all_gateways() {
    let mesh = Mesh::new().unwrap();
    let listed = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let added = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let start =
        async |name| Process::start(&listed, &[&mesh.add_member(name), FAST_PROBES, ALLOWED]).await;
    let one = start("one").await;
    let two = start("two").await;
    until("both use the listed worker", || {
        [&one, &two]
            .iter()
            .all(|one| state(one, "w0").as_deref() == Some("up"))
    })
    .await;
    let all = |processes: &[&Process], expected: Option<&str>| {
        processes
            .iter()
            .all(|process| state(process, "new").as_deref() == expected)
    };
    assert_eq!(
        workers(&one, &["add", &format!("new={}", added.url())]).0,
        Some(0)
    );
    until("the other gateway uses the new worker", || {
        all(&[&one, &two], Some("up"))
    })
    .await;
    until_used(&two, &added, "a").await;
    let (code, text) = workers(&two, &["drain", "new"]);
    assert_eq!(
        (code, text.as_str()),
        (Some(0), "new gets no new requests; 0 are in flight\n")
    );
    until("it is drained everywhere", || {
        all(&[&one, &two], Some("drained"))
    })
    .await;
    assert_eq!(share(&one, &added, "b").await, 0);
    // A gateway that starts later.
    let three = start("three").await;
    until("a new gateway knows it", || all(&[&three], Some("drained"))).await;
    assert_eq!(workers(&three, &["add", "new"]).0, Some(0));
    until("it gets requests again", || {
        all(&[&one, &two, &three], Some("up"))
    })
    .await;
    until_used(&one, &added, "c").await;
    // A restart ends the drained state, and the worker is still known.
    assert_eq!(workers(&one, &["drain", "new"]).0, Some(0));
    // Otherwise, "up" could also mean that a gateway knows neither the drain nor the restart.
    until("it is drained again", || {
        all(&[&one, &two, &three], Some("drained"))
    })
    .await;
    added.state().start_time = "1764400099.5";
    until("the new engine gets requests", || {
        all(&[&one, &two, &three], Some("up"))
    })
    .await;
    assert_eq!(
        workers(&one, &["add", &format!("new={}", added.url())]).0,
        Some(0),
        "a repeated command has no effect"
    );
    assert_eq!(
        workers(&two, &["remove", "new"]),
        (Some(0), "new and its coverage are removed\n".to_owned())
    );
    until("no gateway has it", || all(&[&one, &two, &three], None)).await;
    let_run(Duration::from_millis(600)).await;
    assert!(all(&[&one, &two, &three], None), "it returned");
    let refused = |args: &[&str], reason: &str| {
        let (code, text) = workers(&one, args);
        assert!(code == Some(2) && text.contains(reason), "{args:?}: {text}");
    };
    refused(&["remove", "w0"], "is in this gateway's configuration");
    refused(&["drain", "new"], "there is no worker \"new\"");
    refused(
        &["add", "ftp://10.0.0.1"],
        "the scheme must be http or https",
    );
    refused(&["add", "http://{ip}:8000"], "the host name is invalid");
    refused(&["add", &listed.url()], "belongs to another worker");
    let (_, json) = workers(&one, &["list", "--json"]);
    let json: Value = serde_json::from_str(&json).expect("JSON");
    assert_eq!(
        (&json[0]["id"], &json[0]["drained"]),
        (&Value::from("w0"), &Value::from(false))
    );
}

/// Hazard: a worker is removed and added with another URL, and a gateway receives only the last record. The test writes
/// the labels as the other gateways do.
#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_that_misses_a_removal_uses_the_new_url_and_the_old_one_does_not_return() {
    let listed = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let old = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let new = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&listed], &[ALLOWED]).await;
    let covey = gateway.running.gateway().covey();
    let spec = WorkerSpec::parse(&format!("moved={}", old.url())).expect("a worker");
    let id = spec.id.clone();
    covey.add_worker(spec).expect("no conflict");
    let labels = || {
        let record = covey
            .router()
            .link()
            .records()
            .into_iter()
            .find(|record| record.worker == id);
        record.map(|record| record.labels).unwrap_or_default()
    };
    let set_labels = |labels| {
        covey.router().link().submit(Local::Labelled {
            worker: id.clone(),
            labels,
        })
    };
    let is_published =
        |worker: &FakeWorker| labels().contains(&format!("url={}", worker.url()).into());
    let is_used = |worker: &FakeWorker| {
        covey
            .router()
            .worker(&id)
            .is_some_and(|used| used.spec().url == worker.url())
    };
    until("the old URL is published", || is_published(&old)).await;
    let mut stale = labels();
    assert!(set_labels(vec![
        "added=3".into(),
        format!("url={}", new.url()).into()
    ]));
    until("the new URL is used", || is_used(&new)).await;
    // Another gateway has missed the removal, too. The last label shows that its change has arrived.
    stale.push("other".into());
    assert!(set_labels(stale));
    until("the new URL is published again", || {
        labels().contains(&"other".into()) && is_published(&new)
    })
    .await;
    assert!(is_used(&new) && !is_published(&old));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_starts_without_workers_and_uses_one_that_is_added() {
    let gateway = gateway_at(&[], &["engines.allowed_networks = ['127.0.0.0/8']"]).await;
    let status = async || gateway.chat(&chat_body("x", false)).await.status();
    assert_eq!(status().await, 503);
    let worker = FakeWorker::serving(MODEL).await;
    let body = serde_json::json!({"worker": worker.url()});
    assert_eq!(
        status_of(gateway.admin_post("/workers/add").json(&body)).await,
        200
    );
    until_read("it is used", status, |status| *status == 200).await;
}
