//! Support for TensorRT-LLM's `trtllm-serve`.

use covey_prompt::{EngineDialect, Refusal, Refusals};

use super::Reported::{Always, If, Never};
use super::metrics::{Metrics, Sample};
use super::{Advice, Cited, EngineKind, Listing, Progress, Ranks, Reports, Salts};

const VERSION: &str = "1.3.0rc4";
const SERVER: &str = "tensorrt_llm/serve/openai_server.py";
const METRICS: &str = "tensorrt_llm/metrics/collector.py";

/// [TensorRT-LLM](https://github.com/NVIDIA/TensorRT-LLM).
pub static TENSORRT_LLM: EngineKind = EngineKind {
    name: "TensorRT-LLM",
    dialect: EngineDialect::Vllm,
    // Only `openai_chat` passes the salt on. A gpt-oss model uses `chat_harmony` instead, and the served name need not
    // reveal the model. All other APIs reject the field, and so does chat before version 1.1.
    salts: Cited::new(
        SERVER,
        VERSION,
        Salts {
            honored: &[],
            uncertain: &["/v1/chat/completions"],
        },
    ),
    // With attention data parallelism, the metrics show several ranks, but the engine always chooses one itself.
    ranks: Cited::new(SERVER, VERSION, Ranks::NONE),
    usage_chunk_paths: Cited::new(
        "tensorrt_llm/serve/postprocess_handlers.py",
        VERSION,
        &["/v1/chat/completions", "/v1/completions"],
    ),
    // The token counters grow only when a request ends.
    progress: Cited::new(METRICS, VERSION, Progress::NONE),
    // The server reports any exception of `generate_async` with status 400.
    refusals: Cited::new(
        "tensorrt_llm/llmapi/llm.py",
        VERSION,
        Refusals {
            errors: &[Refusal {
                status: 400,
                message: "LLM is shutting down",
                treated_as: 503,
            }],
            can_be_empty: false,
        },
    ),
    models: Cited::new(
        "tensorrt_llm/serve/openai_protocol.py",
        VERSION,
        Listing {
            owners: &["tensorrt_llm"],
            ..Listing::NONE
        },
    ),
    // The gauges and the KV events are newer than the version that the other facts cite.
    reports: Cited::new(
        METRICS,
        "main",
        Reports {
            cached_tokens: Always,
            requests: If("with metrics enabled"),
            kv_usage: If("with metrics enabled"),
            cache_counters: Never,
            cache_size: If("with metrics enabled"),
            host_cache_size: Never,
            context_length: Never,
            slots: Never,
            restarts: If("by counters, with metrics enabled"),
            events: If("`kv_events_config`"),
            event_endpoints: Never,
        },
    ),
    info_routes: &[],
    metrics: Some(("trtllm_", read_sample)),
    // `/metrics` returns iteration statistics as JSON.
    metrics_path: "/prometheus/metrics",
    short_metrics: None,
    idle_health: None,
    offload_declarations: &[],
    boot_id_header: None,
    advice: Advice {
        metrics: "set return_perf_metrics and enable_iter_perf_stats in TensorRT-LLM's configuration",
        cached_tokens: "nothing was cached, or kv_cache_config.enable_block_reuse is off",
        caveat: None,
    },
};

/// Records one sample of [TensorRT-LLM's
/// metrics](https://github.com/NVIDIA/TensorRT-LLM/blob/main/tensorrt_llm/metrics/collector.py). Its token counters grow
/// only when a request ends, so they cannot give the current output rate.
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
