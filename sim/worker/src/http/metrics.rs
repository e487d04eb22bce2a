//! `/metrics`: vLLM's metrics in Prometheus' text format, with one series for each data-parallel rank.

use std::fmt::Write as _;

use super::models::Models;
use super::ranks::Ranks;
use covey_engine::{EngineConfig, Stats};

/// Name, type, help text and value.
type Metric = (&'static str, &'static str, &'static str, fn(&Stats) -> f64);

const METRICS: [Metric; 13] = [
    (
        "vllm:num_requests_running",
        "gauge",
        "Number of running requests.",
        |stats| stats.running as f64,
    ),
    (
        "vllm:num_requests_waiting",
        "gauge",
        "Number of waiting requests.",
        |stats| stats.waiting as f64,
    ),
    (
        "vllm:kv_cache_usage_perc",
        "gauge",
        "Share of KV blocks in use, 0 to 1.",
        |stats| f64::from(stats.blocks_used) / f64::from(stats.blocks),
    ),
    (
        "vllm:num_preemptions_total",
        "counter",
        "Number of preemptions.",
        |stats| stats.preempted as f64,
    ),
    (
        "vllm:prompt_tokens_total",
        "counter",
        "Computed prompt tokens.",
        |stats| stats.prompt_tokens as f64,
    ),
    (
        "vllm:generation_tokens_total",
        "counter",
        "Generated tokens.",
        |stats| stats.generated_tokens as f64,
    ),
    (
        "vllm:prefix_cache_queries_total",
        "counter",
        "Prompt tokens that were looked up in the prefix cache.",
        |stats| stats.queried_tokens as f64,
    ),
    (
        "vllm:prefix_cache_hits_total",
        "counter",
        "Prompt tokens that were in the prefix cache.",
        |stats| stats.hit_tokens as f64,
    ),
    (
        "vllm:external_prefix_cache_queries_total",
        "counter",
        "Prompt tokens that were looked up in host memory.",
        |stats| stats.host_queried_tokens as f64,
    ),
    (
        "vllm:external_prefix_cache_hits_total",
        "counter",
        "Prompt tokens that were loaded from host memory.",
        |stats| stats.host_hit_tokens as f64,
    ),
    (
        "vllm:request_success_total",
        "counter",
        "Completed requests.",
        |stats| stats.finished as f64,
    ),
    (
        "covey_sim_prefilled_tokens_total",
        "counter",
        "Prefilled tokens, including those of preempted requests.",
        |stats| stats.prefilled_tokens as f64,
    ),
    (
        "covey_sim_requests_cancelled_total",
        "counter",
        "Requests with a disconnected client.",
        |stats| stats.cancelled as f64,
    ),
];

/// Returns the page.
pub(super) fn render(ranks: &Ranks, models: &Models, is_awake: bool) -> String {
    let model = models
        .base
        .replace('\\', r"\\")
        .replace('"', r#"\""#)
        .replace('\n', r"\n");
    let stats: Vec<Stats> = ranks.all().iter().map(|host| host.stats()).collect();
    let mut text = String::new();
    for (name, kind, help, value) in METRICS {
        // From counters that stand still with the clock, gateways would conclude that the engine hangs.
        if ranks.first().has_manual_clock() && name.ends_with("_tokens_total") {
            continue;
        }
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}");
        for (rank, stats) in stats.iter().enumerate() {
            let _ = writeln!(
                text,
                "{name}{{engine=\"{rank}\",model_name=\"{model}\"}} {:?}",
                value(stats)
            );
        }
    }
    let name = "vllm:engine_sleep_state";
    let _ = writeln!(
        text,
        "# HELP {name} 1 for the present state.\n# TYPE {name} gauge"
    );
    for (state, is_set) in [("awake", is_awake), ("weights_offloaded", !is_awake)] {
        for rank in 0..stats.len() {
            let labels = format!(r#"engine="{rank}",model_name="{model}",sleep_state="{state}""#);
            let _ = writeln!(text, "{name}{{{labels}}} {}.0", u8::from(is_set));
        }
    }
    text.push_str("# HELP vllm:cache_config_info Size of the KV cache.\n# TYPE vllm:cache_config_info gauge\n");
    let config = ranks.first().config();
    let (block_tokens, size) = (
        config.block_tokens,
        size_label(config, models.context_tokens),
    );
    // A vLLM that reports `kv_cache_size_tokens` has the blocks of all ranks in each series.
    let counted_ranks = if size.is_empty() { 1 } else { stats.len() };
    for (rank, stats) in stats.iter().enumerate() {
        let _ = writeln!(
            text,
            r#"vllm:cache_config_info{{block_size="{block_tokens}",cache_dtype="auto",enable_prefix_caching="True",engine="{rank}",{size}num_gpu_blocks="{}"}} 1.0"#,
            stats.blocks as usize * counted_ranks
        );
    }
    let name = "process_start_time_seconds";
    let started_unix_s = ranks.first().started_unix_s();
    let _ = writeln!(
        text,
        "# HELP {name} Start of the process in Unix time.\n# TYPE {name} gauge\n{name} {started_unix_s:.3}"
    );
    text
}

/// Returns the label with the tokens that fit into the cache of a hybrid model, if all requests have the context
/// length. See `get_kv_cache_capacity` in
/// <https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/core/kv_cache_utils.py>.
fn size_label(config: &EngineConfig, context_tokens: u64) -> String {
    if !config.is_hybrid() {
        return String::new();
    }
    let requests =
        f64::from(config.blocks()) / config.request_blocks_max(context_tokens).max(1) as f64;
    let tokens = (requests * context_tokens as f64) as u64;
    format!(r#"kv_cache_size_tokens="{tokens}","#)
}
