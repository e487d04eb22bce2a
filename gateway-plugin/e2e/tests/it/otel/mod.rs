//! Traces of decisions with a real collector.

mod collector;

use std::time::Instant;

use self::collector::{Collector, Seen};
use crate::kit::*;

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const PARENT: &str = "00f067aa0ba902b7";

async fn post(process: &Process, prompt: &str, stream: bool, traceparent: Option<&str>) -> u16 {
    let url = process.url(CHAT);
    let mut request = client()
        .post(url)
        .body(chat_body(prompt, stream).to_string());
    if let Some(traceparent) = traceparent {
        request = request.header("traceparent", traceparent);
    }
    status_of(request).await
}

fn named<'s>(spans: &'s [Seen], name: &str) -> &'s Seen {
    spans
        .iter()
        .find(|span| span.span.name == name)
        .unwrap_or_else(|| panic!("no span {name} in {spans:?}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_is_a_child_of_the_clients_trace_with_the_decision() {
    let collector = Collector::start().await;
    let worker = FakeWorker::start(|_| vec![chat_json_for(754, "hi")]).await;
    let process = Process::start(
        &worker,
        &[&format!("traces.endpoint = '{}'", collector.url())],
    )
    .await;
    let prompt = "x".repeat(3_000);
    // Repeats the request until its placement is in the index.
    let (start, mut sent) = (Instant::now(), 0_u64);
    let spans = loop {
        sent += 1;
        let traceparent = format!("00-{TRACE}-{sent:016x}-01");
        assert_eq!(
            post(&process, &prompt, false, Some(&traceparent)).await,
            200
        );
        let parent = sent.to_be_bytes().to_vec();
        until("the trace is there", || {
            collector.children(&parent).len() == 1
        })
        .await;
        let root = collector.children(&parent).remove(0);
        if root.text("covey.outcome") == "hit" {
            let mut spans = collector.children(&root.span.span_id);
            spans.extend(collector.children(&named(&spans, "route").span.span_id));
            spans.push(root);
            break spans;
        }
        assert!(start.elapsed() < TIMEOUT, "no hit: {root:?}");
    };
    let root = named(&spans, "request");
    assert!(spans.iter().all(|seen| hex(&seen.span.trace_id) == TRACE));
    let texts =
        ["covey.worker", "covey.outcome", "covey.end", "http.route"].map(|key| root.text(key));
    assert_eq!(texts, ["w0", "hit", "completed", "/v1/chat/completions"]);
    assert!(!root.text("covey.reason").is_empty() && root.number("covey.prompt_tokens") > 700);
    assert!(root.number("covey.predicted_tokens") >= 640, "{root:?}");
    assert_eq!(
        (
            root.number("covey.reported_tokens"),
            root.number("http.response.status_code")
        ),
        (64, 200)
    );
    assert_eq!(
        (root.span.kind, root.resource("service.name").as_str()),
        (2, "covey-gateway")
    );
    let (route, policy) = (named(&spans, "route"), named(&spans, "policy"));
    assert_eq!(
        ["covey.worker", "covey.outcome"].map(|key| route.text(key)),
        ["w0", "hit"]
    );
    assert_eq!(policy.span.parent_span_id, route.span.span_id);
    assert!(policy.span.end_time_unix_nano <= route.span.end_time_unix_nano);
    let order = [
        "receive",
        "render",
        "lookup",
        "policy",
        "first_byte",
        "response",
    ]
    .map(|name| &named(&spans, name).span);
    assert_eq!(spans.len(), order.len() + 2, "{spans:?}");
    for pair in order.windows(2) {
        let (one, next) = (pair[0], pair[1]);
        assert!(
            one.end_time_unix_nano <= next.start_time_unix_nano,
            "{} before {}",
            one.name,
            next.name
        );
    }
    assert!(root.span.start_time_unix_nano <= order[0].start_time_unix_nano);
    assert!(order[5].end_time_unix_nano <= root.span.end_time_unix_nano);
    assert_eq!(named(&spans, "first_byte").text("covey.worker"), "w0");
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_worker_and_its_substitute_are_two_spans_of_one_trace() {
    let collector = Collector::start().await;
    let worker = FakeWorker::start(|_| chat_stream(&["one ", "two"])).await;
    let flags = [
        &format!("traces.endpoint = '{}'", collector.url()),
        "policy = 'round-robin'",
        // Without known models, the dead worker would get no request at all.
        "w1.models = ['test-model']",
    ];
    let urls = [worker.url(), "http://127.0.0.1:1".to_owned()];
    let process = Process::at(
        &urls,
        &[&flags[..], &["limits.health_interval = '60s'"]].concat(),
    )
    .await;
    let failed = || -> Option<Seen> {
        collector
            .spans()
            .into_iter()
            .find(|seen| seen.span.name == "first_byte" && seen.text("covey.worker") == "w1")
    };
    let read = async || {
        assert_eq!(post(&process, "short", true, None).await, 200);
        failed()
    };
    let dead = until_read("the dead worker is tried", read, Option::is_some)
        .await
        .unwrap();
    assert_eq!(
        (dead.text("covey.fault").as_str(), dead.status()),
        ("connect", 2)
    );
    let root = || {
        collector
            .spans()
            .into_iter()
            .find(|seen| seen.span.span_id == dead.span.parent_span_id)
    };
    until("the request has ended", || root().is_some()).await;
    let root = root().expect("just seen");
    assert_eq!(
        (
            root.text("covey.worker").as_str(),
            root.text("covey.end").as_str()
        ),
        ("w0", "completed")
    );
    assert_eq!(
        (root.text("covey.fault").as_str(), root.status()),
        ("", 0),
        "the request itself succeeded"
    );
    let waits = collector
        .children(&root.span.span_id)
        .into_iter()
        .filter(|seen| seen.span.name == "first_byte");
    assert_eq!(waits.count(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_client_can_decide_about_sampling() {
    let collector = Collector::start().await;
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let (sampled, unsampled) = (
        format!("00-{TRACE}-{PARENT}-01"),
        format!("00-{TRACE}-{PARENT}-00"),
    );
    let none = Process::start(
        &worker,
        &[
            &format!("traces.endpoint = '{}'", collector.url()),
            "traces.sample = 0",
        ],
    )
    .await;
    for traceparent in [
        None,
        Some("nonsense"),
        Some(unsampled.as_str()),
        Some(sampled.as_str()),
    ] {
        assert_eq!(post(&none, "short", false, traceparent).await, 200);
    }
    until("the trace of the client arrives", || {
        collector
            .spans()
            .iter()
            .any(|seen| seen.span.name == "request")
    })
    .await;
    none.stop().await;
    let roots = || {
        collector
            .spans()
            .into_iter()
            .filter(|seen| seen.span.name == "request")
            .collect::<Vec<_>>()
    };
    assert_eq!(roots().len(), 1, "{:?}", roots());
    assert_eq!(hex(&roots()[0].span.parent_span_id), PARENT);
    let all = Process::start(
        &worker,
        &[&format!("traces.endpoint = '{}'", collector.url())],
    )
    .await;
    for traceparent in [Some(unsampled.as_str()), None, Some("nonsense")] {
        assert_eq!(post(&all, "short", false, traceparent).await, 200);
    }
    // Queued spans are sent at shutdown.
    all.stop().await;
    assert_eq!(roots().len(), 3, "{:?}", roots());
}

async fn ask_repeatedly(process: &Process, requests: usize) {
    for _ in 0..requests {
        process.ask("short").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_collector_fails_no_request_and_is_logged_once() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let process = Process::start(&worker, &["traces.endpoint = 'http://127.0.0.1:1'"]).await;
    ask_repeatedly(&process, 50).await;
    until("the failure is logged", || {
        process.child.log().contains("cannot export traces")
    })
    .await;
    let log = process.stop().await;
    assert_eq!(
        log.matches("cannot export traces").count(),
        1,
        "logged once: {log}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_collector_blocks_neither_requests_nor_shutdown() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let endpoint = format!("http://{}", silent.local_addr().expect("an address"));
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let process = Process::start(&worker, &[&format!("traces.endpoint = '{endpoint}'")]).await;
    // These are more spans than fit into the queue and a batch. A short prompt has seven.
    ask_repeatedly(&process, 900).await;
    process.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_standard_environment_variables_configure_the_export() {
    let collector = Collector::start().await;
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let env = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", &*collector.url()),
        ("OTEL_EXPORTER_OTLP_COMPRESSION", "gzip"),
        ("OTEL_SERVICE_NAME", "edge"),
        (
            "OTEL_RESOURCE_ATTRIBUTES",
            "deployment.environment=test,service.name=other",
        ),
    ];
    let process = Process::with_env(&[&worker], &[], &env).await;
    assert_eq!(post(&process, "x", false, None).await, 200);

    until("a span arrives", || !collector.spans().is_empty()).await;
    let seen = &collector.spans()[0];
    let resource = ["service.name", "deployment.environment"].map(|key| seen.resource(key));
    assert_eq!(
        (resource, seen.is_compressed),
        (["edge", "test"].map(String::from), true)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_environment_can_turn_traces_off_but_cannot_stop_the_gateway() {
    let collector = Collector::start().await;
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;

    for (name, value, warns) in [
        ("OTEL_SDK_DISABLED", "true", false),
        ("OTEL_TRACES_EXPORTER", "none", false),
        ("OTEL_TRACES_SAMPLER", "always_off", false),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc", true),
        ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "no URL", true),
    ] {
        let env = [
            ("OTEL_EXPORTER_OTLP_ENDPOINT", &*collector.url()),
            (name, value),
        ];
        let process = Process::with_env(&[&worker], &[], &env).await;
        assert_eq!(post(&process, "x", false, None).await, 200);

        // A gateway sends its remaining spans when it stops.
        let log = process.stop().await;
        assert_eq!(
            (collector.spans().len(), log.contains("no traces are sent")),
            (0, warns),
            "{name}: {log}"
        );
    }
}
