//! Workers that refuse, break or leave before the first output of a request.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::kit::*;

pub(crate) const RESPONSES: &str = "/v1/responses";
pub(crate) const MESSAGES: &str = "/v1/messages";
const APIS: [&str; 5] = [CHAT, "/v1/completions", RESPONSES, MESSAGES, "/generate"];

/// Returns a streaming request that is valid in all APIs.
pub(crate) fn stream_of(nth: usize) -> Value {
    let text = format!("{nth:04} ").repeat(200);
    let mut body = chat_body(&text, true);
    (body["prompt"], body["input"], body["text"]) = (json!(text), json!(text), json!(text));
    body
}

fn event(data: &Value) -> String {
    format!("data: {data}\n\n")
}

/// Returns the events that an engine sends before it computes.
pub(crate) fn prelude(path: &str, engine: &str) -> String {
    match path {
        RESPONSES => event(&json!({"type": "response.created", "response": {"id": engine}})),
        MESSAGES => event(&json!({"type": "message_start", "message": {"id": engine}})),
        _ => format!(": {engine}\n\n"),
    }
}

/// Returns a whole stream with one token.
pub(crate) fn served(path: &str) -> String {
    let token = match path {
        RESPONSES => json!({"type": "response.output_text.delta", "delta": "hi"}),
        MESSAGES => {
            json!({"type": "content_block_delta", "delta": {"type": "text_delta", "text": "hi"}})
        }
        "/generate" => json!({"text": "hi", "meta_info": {"completion_tokens": 1}}),
        _ => json!({"choices": [{"index": 0, "text": "hi", "delta": {"content": "hi"}}]}),
    };
    let end = match path {
        RESPONSES => {
            event(&json!({"type": "response.completed", "response": {"status": "completed"}}))
        }
        MESSAGES => event(&json!({"type": "message_delta", "delta": {"stop_reason": "end_turn"}})),
        _ => DONE.to_owned(),
    };
    prelude(path, "good") + &event(&token) + &end
}

fn serves(request: &Recorded) -> Vec<Step> {
    vec![sse_head(), raw(&served(request.path()))]
}

/// Returns the event with which a full SGLang refuses a request.
fn full(path: &str) -> String {
    event(&match path {
        MESSAGES => json!({"type": "error", "error": {"type": "overloaded_error"}}),
        _ => json!({"error": {"message": "The request queue is full.", "code": 503}}),
    })
}

/// The ways in which a worker fails before any output. The first ones are refusals.
const FAILURES: [fn(&str) -> Vec<Step>; 8] = [
    |_| vec![reply("503 Service Unavailable", "application/json", "{}")],
    |path| vec![sse_head(), raw(&full(path))],
    |_| vec![reply("500 Internal Server Error", "application/json", "{}")],
    |_| vec![],
    |path| vec![sse_head_chunked(), chunk(&prelude(path, "bad"))],
    |path| vec![sse_head(), raw(&prelude(path, "bad"))],
    |path| {
        vec![
            sse_head(),
            raw(&prelude(path, "bad")),
            raw(&event(&json!({"error": {"code": 500}}))),
        ]
    },
    |_| vec![sse_head_chunked()],
];
const REFUSALS: usize = 2;

/// Workers that all follow one script, so that it does not matter which one the router selects first.
struct Fleet {
    workers: Vec<FakeWorker>,
    gateway: TestGateway,
}

impl Fleet {
    async fn start(extra: &[&str]) -> Self {
        let workers = join_all((0..4).map(|_| FakeWorker::start(serves))).await;
        let gateway = gateway_at(&urls(&workers), extra).await;
        Self { workers, gateway }
    }

    /// Sends a request whose first `failures` attempts fail. Returns its response and the workers that it has reached.
    async fn send(
        &self,
        path: &str,
        body: &Value,
        failure: fn(&str) -> Vec<Step>,
        failures: usize,
    ) -> (reqwest::Response, usize) {
        let attempts = Arc::new(AtomicUsize::new(0));
        for worker in &self.workers {
            worker.state().requests.clear();
            let attempts = Arc::clone(&attempts);
            worker.set_script(move |request| {
                match attempts.fetch_add(1, Ordering::Relaxed) < failures {
                    true => failure(request.path()),
                    false => serves(request),
                }
            });
        }
        let response = response_of(self.gateway.post(path).json(body)).await;
        let reached = self.workers.iter().filter(|it| !it.requests().is_empty());
        assert_eq!(reached.count(), attempts.load(Ordering::Relaxed));
        (response, attempts.load(Ordering::Relaxed))
    }
}

#[tokio::test]
async fn each_failure_before_the_first_output_is_invisible_in_each_api() {
    let fleet = Fleet::start(&[]).await;
    for (api, path) in APIS.into_iter().enumerate() {
        for (nth, failure) in FAILURES.into_iter().enumerate() {
            let body = stream_of(10 * api + nth);
            let (response, reached) = fleet.send(path, &body, failure, 1).await;
            assert_eq!(
                (response.status().as_u16(), reached),
                (200, 2),
                "{path} {nth}"
            );
            let text = response.text().await.expect("a stream");
            assert_eq!(text, served(path), "{nth}: only the second worker is seen");
        }
    }
}

#[tokio::test]
async fn a_request_that_breaks_two_workers_reaches_no_third_and_its_client_may_retry() {
    let fleet = Fleet::start(&[]).await;
    for (nth, failure) in FAILURES.into_iter().enumerate() {
        let (response, reached) = fleet.send(CHAT, &stream_of(0), failure, 2).await;
        let result = (reached, header(&response, "x-should-retry"));
        let wanted = (if nth < REFUSALS { 3 } else { 2 }, "");
        assert_eq!(result, wanted, "{nth}");
    }
}

#[tokio::test]
async fn a_clients_own_retry_reaches_only_one_worker_and_the_log_names_the_request() {
    let workers = join_all((0..8).map(|_| FakeWorker::start(|_| Vec::new()))).await;
    let gateway = Process::at(&urls(&workers), &[]).await;
    let total = || {
        workers
            .iter()
            .flat_map(FakeWorker::requests)
            .filter(|request| request.path() == CHAT)
            .count()
    };

    for (name, count, attempts) in [
        ("x-stainless-retry-count", "0", 2),
        ("x-stainless-retry-count", "1", 1),
        ("x-envoy-attempt-count", "1", 2),
        ("x-envoy-attempt-count", "2", 1),
    ] {
        let before = total();
        let request = gateway.post(CHAT).json(&stream_of(0));
        let request = request
            .header(name, count)
            .header("x-request-id", "poison-1");

        assert_eq!(status_of(request).await, 502);
        assert_eq!(total() - before, attempts, "{name}: {count}");
    }

    let log = gateway.stop().await;
    let mut warnings = log
        .lines()
        .filter(|line| line.contains("failed on two workers"));
    assert!(warnings.any(|line| line.contains("poison-1")), "{log}");
}

#[tokio::test]
async fn an_empty_answer_is_delivered_unchanged_in_each_api() {
    fn empty(path: &str) -> String {
        let end = match path {
            RESPONSES => {
                json!({"type": "response.completed", "response": {"status": "completed", "output": []}})
            }
            MESSAGES => json!({"type": "message_delta", "delta": {"stop_reason": "end_turn"}}),
            "/generate" => json!({"text": "", "meta_info": {"finish_reason": {"type": "stop"}}}),
            _ => {
                json!({"choices": [{"index": 0, "text": "", "delta": {}, "finish_reason": "stop"}]})
            }
        };
        prelude(path, "good") + &event(&end)
    }

    let fleet = Fleet::start(&[]).await;
    for (nth, path) in APIS.repeat(8).into_iter().enumerate() {
        let answer = |path: &str| vec![sse_head(), raw(&empty(path))];
        let (response, reached) = fleet.send(path, &stream_of(nth), answer, 1).await;

        assert_eq!(reached, 1, "{path}");
        assert_eq!(response.text().await.expect("a stream"), empty(path));
    }
}

#[tokio::test]
async fn only_a_refusal_repeats_a_request_with_effects() {
    let (on, off) = tokio::join!(
        Fleet::start(&[]),
        Fleet::start(&["limits.retry_started = false"])
    );
    let tools = |kind: &str| json!([{"name": "f"}, {"type": kind}]);
    let cases = [
        (&on, RESPONSES, "tools", tools("function"), 2),
        (&on, MESSAGES, "tools", tools("bash_20250124"), 2),
        (&on, RESPONSES, "tools", tools("mcp"), 1),
        (&on, RESPONSES, "tools", tools("a_later_tool"), 1),
        (&on, MESSAGES, "tools", tools("code_execution_20250825"), 1),
        (&on, MESSAGES, "mcp_servers", json!([{"url": "u"}]), 1),
        (&on, RESPONSES, "background", json!(true), 1),
        (&off, CHAT, "n", json!(1), 1),
    ];
    for (nth, (fleet, path, field, value, wanted)) in cases.into_iter().enumerate() {
        let mut body = stream_of(nth);
        body[field] = value;
        let (_, refused) = fleet.send(path, &body, FAILURES[1], 1).await;
        let (response, broken) = fleet.send(path, &body, FAILURES[3], 1).await;
        assert_eq!((refused, broken), (2, wanted), "{nth}");
        assert_eq!(response.status(), if wanted == 1 { 502 } else { 200 });
        let has_effects = wanted == 1 && path != CHAT;
        assert_eq!(header(&response, "x-should-retry") == "false", has_effects);
    }
}

#[tokio::test]
async fn a_turn_is_not_appended_to_a_stored_conversation_twice() {
    let server_error: fn(&str) -> Vec<Step> =
        |_| vec![reply("500 Internal Server Error", "application/json", "{}")];

    for (path, field, value, attempts) in [
        (RESPONSES, "conversation", json!("conv_1"), 1),
        (RESPONSES, "conversation", json!({"id": "conv_1"}), 1),
        (RESPONSES, "conversation", json!(null), 2),
        ("/generate", "session_params", json!({"id": "s"}), 1),
    ] {
        let fleet = Fleet::start(&[]).await;
        let mut body = stream_of(0);
        body[field] = value;

        let (_, reached) = fleet.send(path, &body, server_error, 1).await;
        assert_eq!(reached, attempts, "{field}: {}", body[field]);
    }
}

#[tokio::test]
async fn errors_of_the_client_and_failures_after_output_are_not_repeated() {
    let finals: [fn(&str) -> Vec<Step>; 4] = [
        |_| vec![reply("401 Unauthorized", "application/json", "{}")],
        |_| vec![reply("422 Unprocessable", "application/json", "{}")],
        |_| vec![sse_head(), raw(&event(&json!({"error": {"code": 422}})))],
        |_| vec![sse_head_chunked(), chunk(&delta("one"))],
    ];
    for (nth, (failure, status)) in finals.into_iter().zip([401, 422, 200, 200]).enumerate() {
        // Each case gets its own workers, because a worker's third client error in a row is cross-checked.
        let fleet = Fleet::start(&[]).await;
        let (response, reached) = fleet.send(CHAT, &stream_of(nth), failure, 1).await;
        assert_eq!((response.status().as_u16(), reached), (status, 1), "{nth}");
    }
}

/// Paces a test's requests, because a failing worker gets only occasional trials until it is ejected.
async fn wait_for_next_trial(sent: usize) {
    assert!(sent < 200, "the worker is not ejected");
    pace(std::time::Duration::from_millis(100)).await;
}

/// vLLM with `--shutdown-timeout` keeps its `/health` at 200 after SIGTERM.
#[tokio::test]
async fn a_draining_engine_fails_no_request_and_is_ejected() {
    let engines = FakeWorker::fleet(&["a", "a"]).await;
    engines[0].state().response = Some(FAILURES[2](CHAT));
    let gateway = gateway_for(&engines, &[]).await;
    let mut nth = 0;
    while gateway.router().eligibility(&gateway.workers()[0]).is_ok() {
        let body = chat("a", nth, 200);
        assert_eq!(
            worker_of(&gateway, &if nth % 2 == 0 { streamed(body) } else { body }).await,
            "w1"
        );
        nth += 1;
        wait_for_next_trial(nth).await;
    }
}

/// The responses of vLLM after SIGTERM: to text, to token IDs, and to token IDs with streaming in 0.32 and in 0.36.
const SHUTDOWNS: [fn(&str) -> Vec<Step>; 4] = [
    |_| {
        let body =
            r#"{"error":{"message":"cannot schedule new futures after shutdown","code":500}}"#;
        vec![reply("500 Internal Server Error", "application/json", body)]
    },
    |_| vec![reply("200 OK", "application/json", ABORTED)],
    |_| vec![sse_head(), raw(DONE)],
    |_| vec![sse_head(), raw(ABORTED_EVENT), raw(DONE)],
];
const ABORTED_EVENT: &str =
    "data: {\"choices\":[{\"index\":0,\"text\":\"\",\"finish_reason\":\"abort\"}]}\n\n";
const ABORTED: &str = r#"{"choices":[{"index":0,"text":"","finish_reason":"abort"}],"usage":{"prompt_tokens":2,"completion_tokens":0}}"#;

#[tokio::test]
async fn the_shutdown_of_vllm_is_a_refusal_and_an_abort_of_sglang_is_none() {
    let workers = FakeWorker::fleet(&[MODEL; SHUTDOWNS.len() + 1]).await;
    // Only other engines can serve the request, not further ranks of the first one.
    let ranks = (0..workers.len())
        .map(|nth| format!("w{nth}.data_parallel = 8\n"))
        .collect::<String>();
    let gateway = gateway_for(&workers, &["limits.retry_started = false", &ranks]).await;
    let fleet = Fleet { workers, gateway };
    let partial = |_: &str| {
        let body = r#"{"choices":[{"message":{"content":"a"},"finish_reason":"abort"}],"usage":{"completion_tokens":1}}"#;
        vec![reply("200 OK", "application/json", body)]
    };
    assert_eq!(
        fleet.send(CHAT, &stream_of(9), partial, 1).await.1,
        1,
        "it has output"
    );
    for (nth, shutdown) in SHUTDOWNS.into_iter().enumerate() {
        let (response, reached) = fleet
            .send("/v1/completions", &stream_of(nth), shutdown, 1)
            .await;
        assert_eq!(
            (response.text().await.unwrap(), reached),
            (served(CHAT), 2),
            "{nth}"
        );
    }
    let engines = FakeWorker::fleet(&[MODEL; 2]).await;
    for engine in &engines {
        engine.state().dialect = Dialect::Sglang;
        engine.state().response = Some(SHUTDOWNS[1](CHAT));
    }
    let gateway = gateway_for(&engines, &[]).await;
    assert_eq!(status_of(gateway.post(CHAT).json(&stream_of(0))).await, 200);
    assert_eq!(accepted(&engines).iter().sum::<usize>(), 1);
}

#[tokio::test]
async fn the_role_is_no_output_if_vllm_ends_the_stream_after_it() {
    const ROLE: &str =
        "data: {\"choices\":[{\"delta\":{\"role\":\"assistant\",\"content\":\"\"}}]}\n\n";
    let workers = FakeWorker::fleet(&[MODEL; 2]).await;
    let settings = [
        "limits.retry_started = false",
        "limits.keep_alive_interval = '0s'",
    ];
    let gateway = gateway_for(&workers, &settings).await;
    let fleet = Fleet { workers, gateway };
    // Two chunks in one write: the gateway reads them separately, however busy the machine is.
    let shutdown = |_: &str| {
        let chunks = [ROLE, DONE, ""].map(|it| format!("{:x}\r\n{it}\r\n", it.len()));
        vec![sse_head_chunked(), raw(&chunks.concat())]
    };
    let (response, reached) = fleet.send(CHAT, &stream_of(0), shutdown, 1).await;
    assert_eq!((response.text().await.unwrap(), reached), (served(CHAT), 2));
    let tool_call = |_: &str| vec![sse_head_chunked(), chunk(ROLE), Step::Await];
    let (mut response, _) = fleet.send(CHAT, &stream_of(1), tool_call, 1).await;
    assert_eq!(response.chunk().await.unwrap().unwrap(), ROLE);
}

#[tokio::test]
async fn a_decode_worker_of_vllm_that_fails_costs_no_request() {
    for failure in [SHUTDOWNS[0], FAILURES[2]] {
        let blocks = r#"{"choices": [], "kv_transfer_params": {"remote_port": 1}}"#;
        let workers = [
            FakeWorker::start(move |_| vec![reply("200 OK", "application/json", blocks)]).await,
            FakeWorker::start(move |_| failure(CHAT)).await,
            FakeWorker::start(serves).await,
        ];
        let roles = "w0.role = 'prefill'\nw1.role = 'decode'\nw2.role = 'decode'";
        let gateway = gateway_at(&urls(&workers), &[roles]).await;
        for nth in 0..30 {
            assert_eq!(
                worker_of(&gateway, &streamed(chat(MODEL, nth, 1_000))).await,
                "w2"
            );
        }
        assert!(!workers[1].requests().is_empty());
    }
}

#[tokio::test]
async fn a_command_for_one_model_needs_its_name_and_keeps_the_error_of_the_engines() {
    const LOAD: &str = "/v1/load_lora_adapter";
    let engines = FakeWorker::fleet(&["a", "a", "b"]).await;
    let gateway = gateway_for(&engines, &[&format!("allow_paths = ['{LOAD}']")]).await;
    let load = async |query| status_of(gateway.post(&format!("{LOAD}{query}")).body("{}")).await;
    assert_eq!((load("").await, accepted(&engines)), (400, vec![0, 0, 0]));
    assert_eq!(
        (load("?model=a").await, accepted(&engines)),
        (200, vec![1, 1, 0])
    );
    for (engine, status) in engines.iter().zip([502, 404]) {
        engine.state().response = Some(vec![reply("404 Not Found", "application/json", "{}")]);
        assert_eq!(load("?model=a").await, status);
    }
}

#[tokio::test]
async fn a_worker_that_rejects_the_gateways_key_fails_no_request_and_is_an_incident() {
    let (key, engines) = (secret(), FakeWorker::fleet(&["a", "a"]).await);
    let rejection = Some(vec![reply("401 Unauthorized", "application/json", "{}")]);
    engines[0].state().response = rejection.clone();
    let gateway = gateway_for(
        &engines,
        &[&format!("engines.api_key_file = {:?}", key.path)],
    )
    .await;
    let mut nth = 0;
    while gateway.router().eligibility(&gateway.workers()[0]).is_ok() {
        assert_eq!(worker_of(&gateway, &chat("a", nth, 200)).await, "w1");
        nth += 1;
        wait_for_next_trial(nth).await;
    }
    let labels = [("kind", "worker_unauthorized")];
    until_metric(&gateway, "covey_incident_active", &labels, 1.0).await;
    let probes = engines[0].state().probes.clone();
    assert!(probes.iter().any(|probe| probe.path() == "/health"));
    assert!(probes.iter().all(|it| it.header("authorization").is_some()));
    // The key of the client is not the cause.
    engines[1].state().response = rejection;
    let (status, error) = error_of(gateway.chat(&chat("a", 0, 200)).await).await;
    assert_eq!(
        (status, &error["code"]),
        (502, &json!("worker_unauthorized"))
    );
}

#[tokio::test]
async fn a_request_that_breaks_prefill_workers_reaches_only_two() {
    for transfer in ["vllm", "sglang"] {
        let workers = join_all((0..4).map(|_| FakeWorker::start(|_| vec![]))).await;
        workers[3].set_script(|_| vec![sse_head(), Step::Await]);
        let roles =
            "w0.role = 'prefill'\nw1.role = 'prefill'\nw2.role = 'prefill'\nw3.role = 'decode'";
        let gateway = gateway_at(
            &urls(&workers),
            &[roles, &format!("engines.transfer = '{transfer}'")],
        )
        .await;
        let response = gateway.chat(&chat_body(&"x".repeat(4_000), true)).await;
        assert!(response.status().is_server_error(), "{transfer}");
        assert_eq!(header(&response, "x-should-retry"), "", "{transfer}");
        let reached: usize = workers[..3].iter().map(|it| it.requests().len()).sum();
        assert_eq!(reached, 2, "{transfer}");
    }
}

#[tokio::test]
async fn a_stored_response_is_never_looked_for_at_another_worker() {
    let stored = r#"{"id": "resp_1", "object": "response", "status": "completed", "output": []}"#;
    let script = move |_: &_| vec![reply("200 OK", "application/json", stored)];
    let mut workers = join_all((0..2).map(|_| FakeWorker::start(script))).await;
    let gateway = gateway_at(&urls(&workers), &[]).await;
    let post = |body: Value| status_of(gateway.post(RESPONSES).json(&body));
    assert_eq!(post(json!({"input": "a"})).await, 200);
    gateway.until_placed().await;
    let at = usize::from(workers[0].requests().is_empty());
    let holder = workers.remove(at);
    holder.state().health = 503;
    until("it is down", || gateway.workers()[at].health().is_down()).await;
    let next = json!({"input": "b", "previous_response_id": "resp_1"});
    assert_eq!(
        (post(next.clone()).await, holder.requests().len()),
        (200, 2)
    );
    let address = holder.address;
    drop(holder);
    until("its port is closed", || {
        std::net::TcpStream::connect(address).is_err()
    })
    .await;
    assert_eq!((post(next).await, workers[0].requests().len()), (503, 0));
}

/// The response takes longer than TCP keep-alives need to close a dead connection.
#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_leaves_finishes_its_requests() {
    let slow = |_: &_| {
        vec![
            Step::Pause(std::time::Duration::from_secs(42)),
            chat_json("hi"),
        ]
    };
    let case = async |how: &str| {
        let worker = FakeWorker::start(slow).await;
        let gateway = gateway(&[&worker], &[]).await;
        let request = tokio::spawn(status_of(gateway.post(CHAT).json(&chat_body("x", false))));
        until("the worker has it", || worker.requests().len() == 1).await;
        if how == "unready" {
            // Its metrics are no sign of life, because they are not read any more.
            worker.state().health = 503;
        } else if how == "unlisted" {
            let mut config = covey::Config::clone(&gateway.router().config());
            config.workers.clear();
            gateway
                .running
                .gateway()
                .covey()
                .reconfigure(config)
                .expect("valid");
        }
        let _open = (how != "closed").then_some(worker);
        assert_eq!(request.await.expect("no panic"), 200, "{how}");
    };
    join_all(["unready", "unlisted", "closed"].map(case)).await;
}
