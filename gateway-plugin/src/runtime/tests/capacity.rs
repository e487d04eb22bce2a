//! The replicated capacity of hybrid engines and of those that offload blocks.
//!
//! The metrics are excerpts from vLLM 0.32 with the models of `make check-vllm`.

use super::*;

const GEMMA: &str = include_str!("../../../tests/captures/gemma3.metrics.txt");
const QWEN: &str = include_str!("../../../tests/captures/qwen35.metrics.txt");
const OFFLOAD: &str = include_str!("../../../tests/captures/offload.metrics.txt");

/// Returns the capacity in the worker's record, and its reported block size.
async fn published(metrics: &str, edit: impl Fn(&mut Config)) -> (u64, Option<u32>) {
    let engine = FakeEngine::start().await;
    engine.set("/metrics", 200, metrics);
    let mut config = config(&engine);
    edit(&mut config);
    let (covey, worker) = start(config).await;
    let capacity = || covey.router().link().records().first()?.capacity_tokens;
    until("the capacity is published", || capacity().is_some()).await;
    let block_tokens = worker.last_report().and_then(|report| report.block_tokens);
    (capacity().unwrap_or_default(), block_tokens)
}

#[tokio::test]
async fn a_hybrid_engine_holds_less_than_its_blocks() {
    // 2,048 blocks have 65,536 tokens. The engine's own number is 36,235.
    assert_eq!(published(GEMMA, |_| ()).await, (58_211, Some(32)));
    // It was started with blocks of 32 tokens, which `mamba_block_size` still shows.
    assert_eq!(published(QWEN, |_| ()).await, (79_519, Some(160)));
}

#[tokio::test]
async fn an_engine_with_offloading_holds_more_than_its_device() {
    assert_eq!(published(OFFLOAD, |_| ()).await.0, 8 * 9_216);
    let by_flag = GEMMA.replace(
        r#"kv_offloading_size="None""#,
        r#"kv_offloading_size="64.0""#,
    );
    assert_eq!(published(&by_flag, |_| ()).await.0, 8 * 58_211);
    let sglang = "sglang:max_total_num_tokens{tp_rank=\"0\"} 5000.0\n\
                  sglang:hicache_host_total_tokens{tp_rank=\"0\"} 10016.0\n\
                  sglang:hicache_host_total_tokens{tp_rank=\"1\"} 10016.0\n";
    assert_eq!(published(sglang, |_| ()).await.0, 10_016);
}

#[tokio::test]
async fn settings_replace_the_assumed_size_of_a_tier() {
    for (capacity, of_all, of_worker, expected) in [
        (None, Some(20_000), None, 20_000),
        (None, Some(20_000), Some(500_000), 500_000),
        (None, Some(20_000), Some(0), 9_216),
        (Some(4_000), None, None, 4_000),
        (Some(4_000), None, Some(20_000), 20_000),
    ] {
        let edit = |config: &mut Config| {
            config.worker_capacity_tokens = capacity;
            config.worker_offload_tokens = of_all;
            config.workers[0].offload_tokens = of_worker;
        };
        assert_eq!(published(OFFLOAD, edit).await.0, expected);
    }
}
