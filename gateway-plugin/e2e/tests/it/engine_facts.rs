//! What gateways learn from an engine's metrics: its kind, its cache size, and whether it caches prefixes.

use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::json;

use super::engine_kinds::{json_page, missing, until_doctor};
use crate::kit::*;

/// Starts an engine with a context length of a million tokens, which serves `metrics` at `path`.
async fn engine(owner: &'static str, path: &'static str, metrics: String) -> FakeWorker {
    FakeWorker::for_all_paths(move |request| match request.path() {
        "/health" => json_page(&json!({})),
        "/v1/models" => json_page(
            &json!({"data": [{"id": MODEL, "owned_by": owner, "max_model_len": 1_000_000}]}),
        ),
        requested if requested == path => vec![reply("200 OK", "text/plain", &metrics)],
        _ => missing("404 Not Found"),
    })
    .await
}

async fn vllm(labels: &str) -> FakeWorker {
    let metrics = format!("vllm:cache_config_info{{block_size=\"4\",{labels}}} 1.0\n");
    engine("vllm-frontend-rs", "/metrics", metrics).await
}

async fn until_replicated_size(gateway: &TestGateway, expected: Option<u64>) {
    let read = async || Some(gateway.router().link().records().first()?.capacity_tokens);
    until_read("the replicated size", read, |size| *size == Some(expected)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_understated_cache_size_is_not_believed() {
    let worker = vllm(r#"num_gpu_blocks="46812",kv_cache_size_tokens="2796972""#).await;
    until_replicated_size(&gateway(&[&worker], &[]).await, Some(2_796_972)).await;

    let worker = vllm(r#"num_gpu_blocks="46812""#).await;
    let gateway = gateway(&[&worker], &[]).await;
    until_doctor(&gateway, &["engine: vLLM", "unknown: its cache size"]).await;
    until_replicated_size(&gateway, None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forgetting_a_worker_applies_a_larger_cache_size_and_keeps_its_drain() {
    const COMMAND: &str = "`covey workers forget w0`";

    let worker = vllm(r#"num_gpu_blocks="250000""#).await;
    let gateway = gateway(&[&worker], &[]).await;
    until_replicated_size(&gateway, Some(1_000_000)).await;
    let run = |action| {
        let args = ["workers", action, "w0", "--admin", &gateway.admin];
        output_of(&mut covey(&args)).0 == Some(0)
    };
    until("the drain is accepted", || run("drain")).await;

    let reply = super::reload::reload(
        &gateway,
        &[(0, &worker)],
        "engines.capacity_tokens = 3000000",
    )
    .await;
    let text = reply.text().await.unwrap();
    assert!(text.contains(COMMAND), "{text}");

    let scrapes = || {
        worker
            .requests()
            .iter()
            .filter(|request| request.path() == "/metrics")
            .count()
    };
    let scrapes_before = scrapes();
    until("the worker is scraped again", || {
        scrapes() > scrapes_before + 2
    })
    .await;
    until_doctor(&gateway, &[COMMAND]).await;
    until_replicated_size(&gateway, Some(1_000_000)).await;

    assert!(run("forget"));
    until_replicated_size(&gateway, Some(3_000_000)).await;
    assert!(
        gateway
            .router()
            .link()
            .drain(gateway.workers()[0].id())
            .is_some()
    );
    assert!(!gateway.page("/doctor").await.contains(COMMAND));
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_and_status_name_the_flag_for_prefix_caching() {
    const FLAG: &str = "--enable-prefix-caching";

    let worker = vllm(r#"enable_prefix_caching="False",num_gpu_blocks="250000""#).await;
    let gateway = gateway(&[&worker], &[]).await;
    until_doctor(&gateway, &["worker w0: prefix caching is off", FLAG]).await;

    let read = async || String::from_utf8(status(&gateway.admin, &[]).stdout).unwrap();
    until_read("status names the flag", read, |text| text.contains(FLAG)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_metrics_of_tensorrt_llm_are_read_at_their_own_path() {
    let series = [
        ("num_requests_running", 3),
        ("num_requests_waiting", 2),
        ("kv_cache_max_blocks", 1_000),
        ("kv_cache_tokens_per_block", 32),
    ];
    let lines = series.map(|(name, value)| {
        format!("trtllm_{name}{{engine_type=\"pytorch\",pid=\"7\"}} {value}.0\n")
    });
    let worker = engine("tensorrt_llm", "/prometheus/metrics", lines.concat()).await;
    let gateway = gateway(&[&worker], &[]).await;

    until_doctor(&gateway, &["engine: TensorRT-LLM"]).await;
    until_replicated_size(&gateway, Some(32_000)).await;
    let requests = gateway.workers()[0]
        .last_report()
        .unwrap()
        .requests
        .unwrap();
    assert_eq!((requests.running, requests.waiting), (3, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_suspects_a_load_balancer_if_engines_take_turns() {
    for scrapes_per_turn in [1, 3] {
        let scrapes = AtomicU32::new(0);
        let balancer = FakeWorker::for_all_paths(move |request| match request.path() {
            "/metrics" => {
                let engine = scrapes.fetch_add(1, Ordering::Relaxed) / scrapes_per_turn % 3;
                vec![reply(
                    "200 OK",
                    "text/plain",
                    &format!("process_start_time_seconds {engine}"),
                )]
            }
            _ => missing("404 Not Found"),
        })
        .await;
        until_doctor(
            &gateway(&[&balancer], &[]).await,
            &["load balancer", "`discover`"],
        )
        .await;
    }
}

/// Hazard: vLLM states the size only after its first step, and a guess that was published before cannot be raised.
#[tokio::test(flavor = "multi_thread")]
async fn the_stated_size_of_host_memory_replaces_the_guess() {
    const HOST: &str =
        "vllm:kv_offload_config_info{engine=\"0\",cpu_kv_cache_size_tokens=\"{}\"} 1.0\n";
    let host = |tokens: &str| HOST.replace("{}", tokens);

    for (tiers, expected) in [
        (host("3000000"), 3_000_000),
        (host("20000000"), 20_000_000),
        (host("None"), 8_000_000),
        // The Rust frontend declares the metric even without offloading.
        (
            "vllm:prompt_tokens_total{engine=\"0\"} 9.0\n".to_owned(),
            1_000_000,
        ),
        // A further tier, such as a disk, states no size.
        (host("3000000") + &host(""), 8_000_000),
        (host("") + &host("20000000"), 20_000_000),
    ] {
        let before = "vllm:cache_config_info{engine=\"0\",block_size=\"4\",num_gpu_blocks=\"250000\"} 1.0\n\
                      # TYPE vllm:kv_offload_config_info gauge\n";
        let worker = engine("vllm", "/metrics", before.to_owned()).await;
        let gateway = gateway(&[&worker], &[]).await;
        let scrapes = || {
            worker
                .requests()
                .iter()
                .filter(|it| it.path() == "/metrics")
                .count()
        };
        until("it has been scraped", || scrapes() >= 3).await;
        until_replicated_size(&gateway, None).await;

        let after = format!("{before}{tiers}");
        worker.set_script(move |request| match request.path() {
            "/metrics" => vec![reply("200 OK", "text/plain", &after)],
            "/v1/models" => json_page(&json!({"data": [{"id": MODEL, "owned_by": "vllm"}]})),
            _ => missing("404 Not Found"),
        });
        until_replicated_size(&gateway, Some(expected)).await;
    }
}
