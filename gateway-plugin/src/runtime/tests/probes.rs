//! Workers that describe themselves, and workers that cannot work.

use covey_prompt::Api;
use covey_router::End;
use covey_router::probes::Probe;
use http::HeaderValue;
use serde_json::json;

use super::engine::HANGS;
use super::*;

const NEVER: Duration = Duration::from_secs(3_600);

#[tokio::test]
async fn a_request_for_a_new_adapter_causes_a_probe_that_does_not_wait_for_metrics() {
    let engine = FakeEngine::start().await;
    let worker_authorization = Some(HeaderValue::from_static("Bearer key"));
    let mut config = config(&engine);
    config.probe_interval = NEVER;
    config.worker_authorization = worker_authorization;
    let (covey, worker) = start(config).await;
    assert_eq!(worker.description().context_tokens, Some(2_048));
    assert!(engine.got_key("/v1/models"));
    engine.set("/metrics", HANGS, "");
    for names in [&["a", "sql"][..], &["a", "sql", "chat"]] {
        engine.serve(names);
        let body = json!({"model": names.last(), "messages": []}).to_string();
        let request = covey.router().read(Some(Api::Chat), body.as_bytes());
        let lease = covey.router().dispatch(request).lease().await;
        assert!(lease.is_ok(), "the worker has the adapter");
    }
}

#[tokio::test]
async fn a_requested_report_reads_only_the_metrics() {
    let engine = FakeEngine::start().await;
    let mut config = config(&engine);
    config.probe_interval = NEVER;
    let (_covey, worker) = start(config).await;
    let report = || async {
        worker.request_report();
        engine.await_requests("/metrics", 1).await;
    };
    // The probes of the start can still be running.
    engine.await_requests("/health", 5).await;
    let before = engine.requests("/v1/models");
    report().await;
    report().await;
    assert_eq!(engine.requests("/v1/models"), before);
}

#[tokio::test]
async fn a_transient_failure_keeps_the_models_and_a_refusal_removes_them() {
    let engine = FakeEngine::start().await;
    let (_covey, worker) = start(config(&engine)).await;
    engine.set("/v1/models", 503, "");
    engine.await_requests("/v1/models", 6).await;
    assert_eq!(names(&worker), ["a"]);
    engine.set("/v1/models", 401, "");
    until("the worker reports no model", || names(&worker) == ["*"]).await;
}

#[tokio::test]
async fn a_healthy_worker_is_used_although_its_models_keep_failing() {
    let engine = FakeEngine::start().await;
    engine.set("/v1/models", 500, "");
    let (_covey, worker) = start(config(&engine)).await;
    until("the worker has a pool", || names(&worker) == ["*"]).await;
    engine.set("/health", 500, "");
    until("the worker is down", || worker.health().is_down()).await;
    engine.set("/health", 200, "");
    until("the worker is up", || !worker.health().is_down()).await;
}

#[tokio::test]
async fn a_worker_that_fails_every_health_check_is_described_and_gets_requests() {
    let engine = FakeEngine::start().await;
    engine.set("/health", 503, "");
    engine.set("/v1/models", 503, "");
    let (covey, worker) = start(config(&engine)).await;
    until("the worker is down", || worker.health().is_down()).await;
    // A read that began before the worker was down must not get the models.
    engine.await_requests("/v1/models", 2).await;
    engine.serve(&["a"]);
    until("the worker has a pool", || names(&worker) == ["a"]).await;
    let body = json!({"model": "a", "messages": []}).to_string();
    let request = covey.router().read(Some(Api::Chat), body.as_bytes());
    assert!(covey.router().dispatch(request).lease().await.is_ok());
}

#[tokio::test]
async fn a_worker_that_was_down_is_described_before_it_is_up() {
    let engine = FakeEngine::start().await;
    let mut config = config(&engine);
    config.probe_interval = NEVER;
    let (_covey, worker) = start(config).await;
    engine.set("/health", 500, "");
    until("the worker is down", || worker.health().is_down()).await;
    engine.serve(&["b"]);
    engine.set("/health", 200, "");
    until("the worker is up", || !worker.health().is_down()).await;
    assert_eq!(names(&worker), ["b"]);
}

#[tokio::test]
async fn the_server_info_is_read_again_only_after_a_restart() {
    let engine = FakeEngine::start().await;
    let info = |port: u16| json!({"max_total_num_tokens": 5_000, "kv_events": {"endpoint_port_base": port}});
    engine.set("/get_server_info", 200, info(1));
    let (covey, worker) = start(config(&engine)).await;
    let has_port = |port: u16| {
        let events = worker.description().events.clone();
        events.is_some_and(|source| source.events.authority() == format!("127.0.0.1:{port}"))
    };
    until("the endpoint is known", || has_port(1)).await;
    let capacity = || covey.router().link().records().first()?.capacity_tokens;
    until("the capacity is published", || capacity() == Some(5_000)).await;
    engine.await_requests("/v1/models", 10).await;
    assert!(engine.requests("/get_server_info") <= 2);
    engine.set("/server_info", 200, info(2));
    engine.set("/metrics", 200, "process_start_time_seconds 2\n");
    until("the new endpoint is known", || has_port(2)).await;
}

#[tokio::test]
async fn slow_health_checks_mark_a_worker_down_only_without_progress() {
    let engine = FakeEngine::start().await;
    let mut config = config(&engine);
    config.probe_interval = NEVER;
    let (_covey, worker) = start(config).await;
    engine.set("/metrics", 200, "sglang:realtime_tokens_total 1\n");
    engine.set("/health", HANGS, "");
    until("the worker is down", || worker.health().is_down()).await;
    engine.set("/metrics", 200, "sglang:realtime_tokens_total {n}\n");
    until("the worker is up", || !worker.health().is_down()).await;
    engine.await_requests("/health", 3).await;
    assert!(!worker.health().is_down());
}

#[tokio::test]
async fn a_sleep_that_discards_the_cache_removes_the_placements() {
    let engine = FakeEngine::start().await;
    let (covey, worker) = start(config(&engine)).await;
    let holders = place(&covey, &worker).await;
    let asleep = "process_start_time_seconds 1\nvllm:engine_sleep_state{sleep_state=\"awake\"} 0\n\
                  vllm:engine_sleep_state{sleep_state=\"weights_offloaded\"} 1\n";
    engine.set("/metrics", 200, asleep);
    until("the placement is removed", || holders() == Some(0)).await;
    assert!(worker.health().is_asleep());
}

/// Completes a request, and waits for its placement. Returns a function that counts the holders of its prompt.
async fn place(covey: &Covey, worker: &Worker) -> impl Fn() -> Option<usize> {
    let router = covey.router();
    until("a record", || {
        router.link().incarnation(worker.id()).counter > 0
    })
    .await;
    until("a pool", || {
        router.fleet_snapshot().pool_of(worker).is_some()
    })
    .await;
    let body = json!({"model": "a", "prompt": "word ".repeat(500)}).to_string();
    let request = Arc::new(router.read(Some(Api::Completions), body.as_bytes()));
    let mut lease = router.route(&request).expect("a worker");
    lease.responded(200);
    lease.finish(End::Completed);
    let holders = move || {
        let key = &request.prompt.key;
        router
            .link()
            .holders(key.keyspace(), key.chain())
            .map(|holders| holders.len())
    };
    until("the placement", || holders() == Some(1)).await;
    holders
}

fn error_of(worker: &Worker, probe: Probe) -> Option<String> {
    worker.probe_failures().remove(&probe)?.error
}

#[tokio::test]
async fn prompts_are_placed_however_an_optional_probe_fails() {
    let probes = [
        (Probe::Metrics, "/metrics"),
        (Probe::Models, "/v1/models"),
        (Probe::ServerInfo, "/server_info"),
    ];
    let check = async |probe, path, status| {
        let engine = FakeEngine::start().await;
        engine.set(path, status, "<p>error 7 </p>");
        let (covey, worker) = start(config(&engine)).await;
        let _ = place(&covey, &worker).await;
        if (probe, status) != (Probe::ServerInfo, 501) {
            until("the failure is known", || {
                error_of(&worker, probe).is_some()
            })
            .await;
        }
    };
    let all = probes
        .map(|(probe, path)| [200, 401, 501, 503, HANGS].map(|status| check(probe, path, status)));
    futures_util::future::join_all(all.into_iter().flatten()).await;
}

#[tokio::test]
async fn failing_metrics_keep_the_placements_and_end_a_reported_sleep() {
    let engine = FakeEngine::start().await;
    let (covey, worker) = start(config(&engine)).await;
    let holders = place(&covey, &worker).await;
    let paused = "process_start_time_seconds 1\nvllm:engine_sleep_state{sleep_state=\"awake\"} 0\n";
    for status in [200, 401, 503] {
        engine.set("/metrics", 200, paused);
        until("it sleeps", || worker.health().is_asleep()).await;
        assert_eq!(error_of(&worker, Probe::Metrics), None);
        engine.set("/metrics", status, "<html>");
        until("it is used again", || !worker.health().is_asleep()).await;
    }
    assert_eq!(holders(), Some(1));
}

#[tokio::test]
async fn the_cheap_route_of_an_engine_is_used_until_it_fails() {
    let page = "process_start_time_seconds 1\nvllm:num_requests_running 0\n";
    // A filter can return an empty page, and earlier versions of SGLang lack the route.
    for (owner, cheap, usual, status) in [
        ("vllm", "/metrics/", "/metrics", 200),
        ("sglang", "/ready", "/health", 404),
    ] {
        let engine = FakeEngine::start().await;
        engine.set(
            "/v1/models",
            200,
            json!({"data": [{"id": "a", "owned_by": owner}]}),
        );
        [cheap, usual]
            .iter()
            .for_each(|path| engine.set(path, 200, page));
        let (_covey, worker) = start(config(&engine)).await;
        for (used, unused) in [(cheap, usual), (usual, cheap)] {
            engine.await_requests(used, 3).await;
            let before = engine.requests(unused);
            engine.await_requests(used, 3).await;
            assert_eq!(engine.requests(unused), before, "{unused}");
            engine.set(cheap, status, "");
        }
        assert!(
            !worker.health().is_down() && worker.last_report().is_some_and(|it| it.boot_id == "1")
        );
    }
}

#[tokio::test]
async fn a_gateway_that_lacks_cpu_time_blames_no_worker() {
    let engine = FakeEngine::start().await;
    let (_covey, worker) = start(config(&engine)).await;
    tokio::time::pause();
    let before = engine.requests("/health");
    while engine.requests("/health") < before + 10 {
        // Each turn of the scheduler takes longer than the timeout of a check.
        tokio::time::advance(Duration::from_secs(3)).await;
        assert!(!worker.health().is_down());
    }
}
