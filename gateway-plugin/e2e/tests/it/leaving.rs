//! Workers that are drained or killed while conversations and requests run.

use std::time::Duration;

use covey_testbed::launch::Engine;
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};

use crate::kit::*;

/// Returns the turn of a conversation, counted from 0. Each question has 500 tokens.
fn turn(model: &str, system: &str, conversation: usize, turn: usize) -> Value {
    let message = |role, content: &str| json!({"role": role, "content": content});
    let mut messages = vec![message("system", system)];
    for nth in 0..=turn {
        messages.extend((nth > 0).then(|| message("assistant", "hi")));
        messages.push(message(
            "user",
            &format!("{conversation:03} {nth:03} ").repeat(250),
        ));
    }
    json!({"model": model, "messages": messages, "covey_script": {"answer": "hi"}})
}

/// Runs `covey workers drain`. Returns its standard output and its standard error.
async fn drain(gateway: &Api, args: &[&str]) -> (String, String) {
    let mut command = covey(&[&["workers", "--admin", &gateway.admin, "drain"], args].concat());
    let (code, out, err) = tokio::task::spawn_blocking(move || output_of(&mut command))
        .await
        .unwrap();
    assert_eq!(code, Some(0), "{err}");
    (out, err)
}

/// Sends conversations of six turns, two of which start in each round. After five rounds, the worker with the most
/// requests is drained with these flags. Returns the cached share in percent.
async fn cached_share(flags: Option<&[&str]>) -> f64 {
    let engines = Served::fleet(4, |_| String::new()).await;
    let urls: Vec<_> = engines.iter().map(|it| it.engine.url()).collect();
    let gateway = gateway_at(&urls, &[NO_MODELS]).await;
    gateway.ready().await;
    let (mut cached, mut all, mut served) = (0, 0, Vec::<String>::new());
    for round in 0..12 {
        if let Some(flags) = flags.filter(|_| round == 5) {
            let busiest = served
                .iter()
                .max_by_key(|it| served.iter().filter(|other| other == it).count());
            drain(&gateway, &[&[busiest.unwrap().as_str()], flags].concat()).await;
        }
        for conversation in (0..14).filter(|it| (it / 2..it / 2 + 6).contains(&round)) {
            let body = turn("demo", "Be brief.", conversation, round - conversation / 2);
            let response = gateway.chat(&body).await;
            served.push(header(&response, "x-covey-worker").to_owned());
            let usage = &response.json::<Value>().await.expect("JSON")["usage"];
            all += usage["prompt_tokens"].as_u64().expect("a success");
            cached += usage["prompt_tokens_details"]["cached_tokens"]
                .as_u64()
                .unwrap_or(0);
            gateway.until_placed().await;
        }
    }
    100.0 * cached as f64 / all as f64
}

#[tokio::test(flavor = "multi_thread")]
async fn a_grace_period_that_outlasts_the_conversations_keeps_the_cached_share() {
    let (none, graceful, abrupt) = tokio::join!(
        cached_share(None),
        cached_share(Some(&["--grace=1h"])),
        cached_share(Some(&[]))
    );
    let text = format!(
        "cached: {none:.1} % without a drain, {graceful:.1} % with grace, {abrupt:.1} % without"
    );
    eprintln!("{text}");
    assert!(graceful >= none - 1.0 && abrupt < graceful, "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_follow_ups_reach_a_drained_worker_and_only_in_its_grace_period() {
    let (workers, mesh) = (FakeWorker::fleet(&[MODEL; 2]).await, Mesh::new().unwrap());
    let one = gateway_at(&urls(&workers), &[&mesh.add_member("one")]).await;
    let two = gateway_at(&urls(&workers), &[&mesh.add_member("two")]).await;
    tokio::join!(one.ready(), two.ready());
    let system = "A long system prompt. ".repeat(2_000);
    let holder = worker_of(&one, &turn(MODEL, &system, 0, 0)).await;
    let worker = two
        .workers()
        .into_iter()
        .find(|it| it.id().name() == holder)
        .unwrap();
    let (out, _) = drain(&one, &[&holder, "--grace=1h"]).await;
    assert_eq!(
        out,
        format!(
            "{holder} serves only its existing conversations for 1h, and then no requests; 0 are in flight\n"
        )
    );
    let (router, first) = (two.router(), turn(MODEL, &system, 0, 0).to_string());
    let key = &router
        .read(Some(covey::Api::Chat), first.as_bytes())
        .prompt
        .key;
    until("the other gateway has the drain and the placement", || {
        let holders = router.link().holders(key.keyspace(), key.chain());
        router.eligibility(&worker).is_err() && holders.is_some_and(|it| !it.is_empty())
    })
    .await;
    assert_ne!(
        worker_of(&two, &turn(MODEL, &system, 1, 0)).await,
        holder,
        "a new conversation"
    );
    assert_ne!(
        worker_of(&two, &turn(MODEL, &system, 1, 1)).await,
        holder,
        "that of another worker"
    );
    assert_eq!(worker_of(&two, &turn(MODEL, &system, 0, 1)).await, holder);
    drain(&two, &[&holder, "--grace=1ms"]).await;
    assert_ne!(worker_of(&two, &turn(MODEL, &system, 0, 2)).await, holder);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_conversation_at_the_last_worker_waits_for_no_cold_start() {
    let worker = FakeWorker::serving(MODEL).await;
    let gateway = gateway(&[&worker], &["limits.cold_start_timeout = '1h'"]).await;
    worker_of(&gateway, &turn(MODEL, "", 0, 0)).await;
    drain(&gateway, &["w0", "--grace=1h"]).await;
    let next = turn(MODEL, "", 0, 1);
    tokio::time::timeout(TIMEOUT, worker_of(&gateway, &next))
        .await
        .expect("it does not wait");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_waits_for_its_grace_period_and_for_the_requests_of_all_gateways() {
    let (worker, mesh) = (
        FakeWorker::start(|_| vec![Step::Await, chat_json("hi")]).await,
        Mesh::new().unwrap(),
    );
    let one = gateway(&[&worker], &[&mesh.add_member("one")]).await;
    let two = gateway(&[&worker], &[&mesh.add_member("two")]).await;
    tokio::join!(one.ready(), two.ready());
    let request = tokio::spawn(status_of(two.post(CHAT).json(&chat_body("x", false))));
    one.until_page("/workers/requests?worker=w0", |page| page == "1")
        .await;
    let api = Api::clone(&one);
    let waiting = tokio::spawn(async move { drain(&api, &["w0", "--wait"]).await });
    until("it is drained", || {
        one.router().eligibility(&one.workers()[0]).is_err()
    })
    .await;
    // The command polls twice per second.
    let_run(Duration::from_millis(1_500)).await;
    assert!(!waiting.is_finished());
    worker.release(1);
    assert_eq!(
        (request.await.unwrap(), waiting.await.unwrap().0.as_str()),
        (200, "w0 is idle\n")
    );
    let start = std::time::Instant::now();
    drain(&one, &["w0", "--wait", "--grace=2s"]).await;
    assert!(start.elapsed() >= Duration::from_secs(2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_that_cannot_be_saved_has_a_warning() {
    let (worker, dir) = (
        FakeWorker::serving(MODEL).await,
        tempfile::tempdir().unwrap(),
    );
    let lock = std::fs::File::create(dir.path().join("lock")).unwrap();
    lock.lock().expect("a file system with locks");
    let gateway = gateway(
        &[&worker],
        &[&format!(
            "state_dir = {:?}\nsave_interval = '1h'",
            dir.path()
        )],
    )
    .await;
    let (out, _) = drain(&gateway, &["w0"]).await;
    assert!(
        out.contains("\nwarning: this is not saved in state_dir yet (the disk is slow, or another"),
        "{out}"
    );
    // As a full disk does, this fails the save at once.
    std::fs::create_dir(dir.path().join("replica.new")).unwrap();
    drop(lock);
    until_metric(
        &gateway,
        "covey_incident_active",
        &[("kind", "state_unusable")],
        1.0,
    )
    .await;
    assert!(drain(&gateway, &["w0"]).await.0.contains("\nwarning: "));
    std::fs::remove_dir(dir.path().join("replica.new")).unwrap();
    until("it is saved", || {
        gateway.mesh().saved_state().error.is_none()
    })
    .await;
    assert!(!drain(&gateway, &["w0"]).await.0.contains("warning"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_worker_fails_only_the_streams_that_had_output() {
    let start = async |nth| {
        Engine::spawn(
            covey_sim(&[]),
            &[&format!("--id=w{nth}"), "--decode-step-ms=50"],
        )
        .await
        .unwrap()
    };
    let mut engines = join_all((0..8).map(start)).await;
    let urls: Vec<_> = engines.iter().map(Engine::url).collect();
    let settings = Process::settings("gateway", &urls).with(&[NO_MODELS]);
    let mesh = Mesh::new().unwrap();
    let gateways = Process::members(&mesh, 2, &settings).await;
    let load = Load::start(&[&gateways[0], &gateways[1]], "demo", 48, 16);
    load.advance(48).await;
    let busiest = async || {
        let report = gateways[0].json("/mesh").await;
        let requests = |nth: usize| report["workers"][nth]["requests"].as_u64();
        (0..8).map(|nth| (requests(nth), nth)).max().unwrap()
    };
    let (_, nth) = until_read("a worker is busy", busiest, |it| it.0 >= Some(4)).await;
    engines[nth].kill().unwrap();
    load.advance(96).await;
    let tally = load.stop().await;
    let retries = join_all(
        gateways
            .iter()
            .map(|it| it.metric("covey_gateway_retries_total")),
    )
    .await;
    eprintln!("{tally:?}, retries: {retries:?}");
    assert!(tally.failures.is_empty() && tally.cut_off < 24, "{tally:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_of_a_worker_that_was_never_up_has_nothing_to_wait_for() {
    let gateway = gateway_at(&["http://127.0.0.1:1".to_owned()], &[]).await;
    until("it is down", || gateway.workers()[0].health().is_down()).await;
    let (out, err) = drain(&gateway, &["w0", "--wait", "--grace=1m"]).await;
    assert_eq!(out, "w0 is idle\n");
    assert!(
        err.contains("\nwarning: the worker is not drained") && !err.contains("grace"),
        "{err}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_that_waits_repeats_its_first_request() {
    let worker = FakeWorker::serving(MODEL).await;
    let gateway = gateway(&[&worker], &[]).await;
    let relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let api = Api::new(gateway.running.listen(), relay.local_addr().unwrap());
    let admin = gateway.running.admin_listen();
    tokio::spawn(async move {
        drop(relay.accept().await);
        while let Ok((mut client, _)) = relay.accept().await {
            let mut server = TcpStream::connect(admin).await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
        }
    });
    assert_eq!(drain(&api, &["w0", "--wait"]).await.0, "w0 is idle\n");
    assert!(gateway.router().eligibility(&gateway.workers()[0]).is_err());
}
