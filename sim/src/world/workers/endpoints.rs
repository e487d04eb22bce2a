//! Renders the HTTP responses with which a simulated worker answers probes.
//!
//! The formats are vLLM's. The slots and the boot ID are given as llama.cpp gives them, because vLLM does not state its
//! slots and has only numeric boot IDs.

use covey_router::engine::{Report, UNTRACKED};
use covey_router::probes::Reply;
use serde_json::json;

use crate::scenario::WorkerGroup;

/// Renders `/v1/models`.
pub(crate) fn models(group: &WorkerGroup) -> Reply {
    let Some(description) = &group.engine.description else {
        return Reply::new(404, "");
    };

    let mut entries = vec![json!({"id": group.model, "max_model_len": description.context_tokens})];
    for adapter in &description.adapters {
        entries.push(json!({"id": adapter, "parent": group.model}));
    }
    Reply::new(200, json!({"data": entries}).to_string())
}

/// Renders an engine-specific endpoint.
pub(crate) fn server_info(group: &WorkerGroup, path: &str) -> Reply {
    match &group.engine.description {
        Some(description) if description.states_slots && path == "/props" => Reply::new(
            200,
            json!({"total_slots": group.engine.running_max}).to_string(),
        ),
        Some(_) | None => Reply::new(404, ""),
    }
}

/// Renders `/metrics`.
pub(crate) fn metrics(report: &Report) -> Reply {
    let requests = report.requests.unwrap_or_default();
    let block_tokens = report.block_tokens.unwrap_or(1);
    let blocks = report.capacity_tokens.unwrap_or(0) / u64::from(block_tokens);
    let kv_usage = f64::from(report.kv_usage_ppm.unwrap_or(0)) / 1e6;
    let iterations = report.progress.unwrap_or(0);
    let queried_tokens = report.queried_tokens.unwrap_or(0);
    let loaded_tokens = report.hits.loaded_tokens;

    let lines = [
        format!(
            r#"vllm:cache_config_info{{block_size="{block_tokens}",num_gpu_blocks="{blocks}"}} 1"#
        ),
        format!("vllm:num_requests_running {}", requests.running),
        format!("vllm:num_requests_waiting {}", requests.waiting),
        format!("vllm:kv_cache_usage_perc {kv_usage}"),
        format!("vllm:prompt_tokens_total {}", report.prompt_tokens),
        format!("vllm:generation_tokens_total {}", report.generated_tokens),
        format!("vllm:iteration_tokens_total_count {iterations}"),
        format!("vllm:num_preemptions_total {}", report.preemptions),
        format!("vllm:prefix_cache_queries_total {queried_tokens}"),
        format!("vllm:prefix_cache_hits_total {}", report.hits.device_tokens),
        format!("vllm:external_prefix_cache_hits_total {loaded_tokens}"),
    ];

    let mut reply = Reply::new(200, lines.join("\n"));
    if let Reply::Response { headers, .. } = &mut reply
        && report.boot_id != UNTRACKED
    {
        let boot_id = report
            .boot_id
            .parse()
            .expect("a boot ID should be printable");
        headers.insert("process-start-time-unix", boot_id);
    }
    reply
}
