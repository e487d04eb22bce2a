//! A new configuration replaces workers, models and keys while requests are in flight.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use covey::{Api, Role, WorkerSpec};
use serde_json::{Value, json};

use crate::kit::*;

const REQUESTS: usize = 1_000;
const RELOADS: usize = 20;

/// Writes the configuration file with these workers, which keep their numbers, and reloads it.
pub(super) async fn reload(
    gateway: &TestGateway,
    workers: &[(usize, &FakeWorker)],
    more: &str,
) -> reqwest::Response {
    let entry = |(nth, worker): &(usize, &FakeWorker)| {
        format!("[[workers]]\nid = 'w{nth}'\nurl = '{}'\n", worker.url())
    };
    let workers: String = workers.iter().map(entry).collect();
    let text = format!(
        "listen = '127.0.0.1:0'\nadmin_listen = '127.0.0.1:0'\nmodels = ['{MODEL}']\n{DECISIONS}\n\
         limits.health_interval = '50ms'\nlimits.probe_interval = '100ms'\n{more}\n{workers}"
    );
    std::fs::write(gateway.dir.path().join("covey.toml"), text).expect("written");
    gateway
        .admin_post("/reload")
        .send()
        .await
        .expect("answered")
}

/// Answers requests that contain `slow` with a stream that waits for the test.
fn slow_stream(request: &Recorded) -> Vec<Step> {
    if !String::from_utf8_lossy(&request.body).contains("slow") {
        return vec![chat_json("hi")];
    }
    vec![
        sse_head(),
        Step::Send(delta("one").into()),
        Step::Await,
        Step::Send(DONE.into()),
    ]
}

/// The requests go to a changing pair of three workers. Five streams are in flight all the time.
#[tokio::test(flavor = "multi_thread")]
async fn no_request_fails_while_workers_are_added_and_removed() {
    let workers = [
        FakeWorker::start(slow_stream).await,
        FakeWorker::start(slow_stream).await,
        FakeWorker::start(slow_stream).await,
    ];
    let gateway = Arc::new(gateway(&[&workers[0], &workers[1]], &[]).await);
    gateway.ready().await;
    let streams: Vec<_> = (0..5)
        .map(|nth| {
            let gateway = Arc::clone(&gateway);
            tokio::spawn(async move {
                gateway
                    .chat(&chat_body(&format!("slow {nth}"), true))
                    .await
                    .text()
                    .await
                    .expect("a whole body")
            })
        })
        .collect();
    until("the streams are in flight", || {
        gateway.running.gateway().counters().in_flight() == 5
    })
    .await;
    let (sent, is_over) = (
        Arc::new(AtomicUsize::new(0)),
        Arc::new(AtomicBool::new(false)),
    );
    let clients: Vec<_> = (0..8)
        .map(|client| {
            let (gateway, sent, is_over) = (
                Arc::clone(&gateway),
                Arc::clone(&sent),
                Arc::clone(&is_over),
            );
            tokio::spawn(async move {
                while !is_over.load(Ordering::Relaxed) {
                    let nth = sent.fetch_add(1, Ordering::Relaxed);
                    let response = gateway
                        .chat(&chat_body(&format!("{client} {nth}"), false))
                        .await;
                    assert_eq!(response.status(), 200, "{:?}", response.text().await);
                    pace(Duration::from_millis(2)).await;
                }
            })
        })
        .collect();
    for round in 0..RELOADS {
        until("the clients continue", || {
            sent.load(Ordering::Relaxed) > (round + 1) * REQUESTS / RELOADS
        })
        .await;
        let left_out = round % 3;
        let pair: Vec<_> = (0..3)
            .filter(|nth| *nth != left_out)
            .map(|nth| (nth, &workers[nth]))
            .collect();
        let response = reload(&gateway, &pair, "").await;
        assert_eq!(
            (
                response.status().as_u16(),
                response.text().await.expect("a body")
            ),
            (200, r#"{"needs_restart":[]}"#.to_owned())
        );
        let ids: Vec<_> = gateway
            .workers()
            .iter()
            .map(|worker| worker.id().to_string())
            .collect();
        assert_eq!(
            ids,
            pair.iter()
                .map(|(nth, _)| format!("w{nth}"))
                .collect::<Vec<_>>()
        );
    }
    is_over.store(true, Ordering::Relaxed);
    for client in clients {
        client.await.expect("no request failed");
    }
    workers.iter().for_each(|worker| worker.release(5));
    for stream in streams {
        assert!(
            stream.await.expect("no stream failed").ends_with(DONE),
            "streams continue during reloads"
        );
    }
    assert!(
        workers.iter().all(|worker| worker.requests().len() > 100)
            && sent.load(Ordering::Relaxed) > REQUESTS
    );
    assert_eq!(workers.iter().map(FakeWorker::hangups).sum::<usize>(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_file_changes_nothing_and_fixed_settings_are_named() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &[]).await;
    let response = reload(&gateway, &[(0, &worker)], "expose_decision = true").await;
    assert_eq!(response.status(), 422);
    assert!(
        response
            .text()
            .await
            .expect("a body")
            .contains("`expose_decisions`")
    );
    assert_eq!(
        header(
            &gateway.chat(&chat_body("x", false)).await,
            "x-covey-worker"
        ),
        "w0"
    );
    let response = reload(
        &gateway,
        &[(0, &worker)],
        "policy = 'round-robin'\naliases.gpt = 'test-model'",
    )
    .await;
    let report: Value =
        serde_json::from_str(&response.text().await.expect("a body")).expect("JSON");
    assert_eq!(report["needs_restart"], json!(["policy"]));
    let request = json!({"model": "gpt", "messages": [], "x": 1.50});
    assert_eq!(gateway.chat(&request).await.status(), 200);
    let body = String::from_utf8(worker.requests().pop().expect("a request").body).expect("text");
    assert_eq!(
        body,
        request.to_string().replace("\"gpt\"", "\"test-model\"")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn sighup_reloads_the_file() {
    let (one, two) = (
        FakeWorker::start(|_| vec![chat_json("1")]).await,
        FakeWorker::start(|_| vec![chat_json("2")]).await,
    );
    let process = Process::start(&one, &[]).await;
    let file = process.child.path("covey.toml");
    let text = std::fs::read_to_string(&file).expect("it is there");
    std::fs::write(&file, text.replace(&one.url(), &two.url())).expect("written");
    process.signal(Signal::HUP);
    let read = async || {
        text_of(process.post(CHAT).json(&chat_body("x", false)))
            .await
            .1
    };
    until_read("the new worker answers", read, |it| {
        it.contains(r#""content":"2""#)
    })
    .await;
    process.stop().await;
}

/// Hazard: a new worker can be selected before its role and its readiness are set.
#[tokio::test(flavor = "multi_thread")]
async fn new_workers_that_are_not_ready_or_only_prefill_are_never_selected() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &[]).await;
    gateway.ready().await;
    let covey = Arc::clone(gateway.running.gateway().covey());
    let request = Arc::new(covey.router().read(Some(Api::Completions), b"{}"));
    let changing = tokio::task::spawn_blocking({
        let covey = Arc::clone(&covey);
        move || {
            for round in 0..20 {
                let mut config = covey::Config::clone(&covey.router().config());
                config.workers.truncate(1);
                config.workers.extend((1..=100).map(|nth| {
                    let mut spec =
                        WorkerSpec::parse(&format!("http://127.2.{round}.{nth}:1")).expect("a URL");
                    spec.is_drained = nth % 2 == 0;
                    spec.models = config.models.clone();
                    spec.role = if nth % 2 == 0 {
                        Role::Both
                    } else {
                        Role::Prefill
                    };
                    spec
                }));
                covey.reconfigure(config).expect("a valid configuration");
            }
        }
    });
    while !changing.is_finished() {
        assert_eq!(
            covey
                .router()
                .route(&request)
                .expect("a worker")
                .worker()
                .spec()
                .url,
            worker.url()
        );
    }
    changing.await.expect("no panic");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_kill_switch_applies_to_one_model_at_run_time_and_is_shown_in_the_status() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &["--model", MODEL, "--model", "other"]).await;
    gateway.ready().await;
    for mode in ["off", "shadow", "on"] {
        assert_eq!(
            reload(
                &gateway,
                &[(0, &worker)],
                &format!("routing_mode.other = '{mode}'")
            )
            .await
            .status(),
            200
        );
        for (model, is_off) in [(MODEL, false), ("other", mode != "on")] {
            let mut body = chat_body(&"x".repeat(2_000), false);
            body["model"] = json!(model);
            assert_eq!(
                header(&gateway.chat(&body).await, "x-covey-outcome") == "off",
                is_off,
                "{model}, {mode}"
            );
        }
        let text =
            String::from_utf8(status(&gateway.running.admin_listen().to_string(), &[]).stdout)
                .expect("text");
        let shown = text
            .lines()
            .find_map(|line| line.strip_prefix("routing mode of other: "));
        assert_eq!(shown.unwrap_or("on"), mode, "{text}");
    }
}
