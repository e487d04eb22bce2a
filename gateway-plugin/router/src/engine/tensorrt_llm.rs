//! Support for TensorRT-LLM's `trtllm-serve`.

use super::metrics::{Metrics, Sample};
use super::{Advice, EngineKind, OTHER};

/// [TensorRT-LLM](https://github.com/NVIDIA/TensorRT-LLM).
pub static TENSORRT_LLM: EngineKind = EngineKind {
    name: "TensorRT-LLM",
    // Only `openai_chat` passes the salt on. A gpt-oss model uses `chat_harmony` instead, and the served name need not
    // reveal the model. All other APIs reject the field, and so does chat before version 1.1. See
    // https://github.com/NVIDIA/TensorRT-LLM/blob/v1.3.0rc4/tensorrt_llm/serve/openai_server.py
    maybe_salted_paths: &["/v1/chat/completions"],
    // tensorrt_llm/serve/postprocess_handlers.py, TensorRT-LLM 1.3.0rc4.
    usage_chunk_paths: &["/v1/chat/completions", "/v1/completions"],
    owners: &["tensorrt_llm"],
    metrics: Some(("trtllm_", read_sample)),
    // `/metrics` returns iteration statistics as JSON.
    metrics_path: "/prometheus/metrics",
    refusals: OTHER.refusals,
    advice: Advice {
        metrics: "set return_perf_metrics and enable_iter_perf_stats in TensorRT-LLM's configuration",
        cached_tokens: "nothing was cached, or kv_cache_config.enable_block_reuse is off",
        caveat: None,
    },
    ..EngineKind::DEFAULT
};

/// Records one sample of [TensorRT-LLM's
/// metrics](https://github.com/NVIDIA/TensorRT-LLM/blob/main/tensorrt_llm/metrics/collector.py). Its token counters grow
/// only when a request ends, so they can neither prove a stall nor give the current output rate.
fn read_sample(metrics: &mut Metrics, sample: &Sample<'_>) {
    match sample.name {
        "trtllm_num_requests_running" => {
            metrics.add_requests(sample, |requests| &mut requests.running)
        }
        "trtllm_num_requests_waiting" => {
            metrics.add_requests(sample, |requests| &mut requests.waiting)
        }
        "trtllm_kv_cache_utilization" => metrics.add_kv_usage(sample),
        "trtllm_prompt_tokens_total" => metrics.add_prompt_tokens(sample),
        "trtllm_kv_cache_max_blocks" if sample.value >= 1.0 => {
            metrics.rank_mut(sample).capacity_blocks = Some(sample.value as u64);
        }
        "trtllm_kv_cache_tokens_per_block" if sample.value >= 1.0 => {
            metrics.block_tokens = Some(sample.value as u32);
        }
        // Until the first request, the page has only series like these. They show that it is the engine's page.
        name if name.ends_with("_config_info") => {
            metrics.rank_mut(sample);
        }
        _ => {}
    }
}
