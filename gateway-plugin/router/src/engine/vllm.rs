//! vLLM 0.32.

use std::collections::BTreeSet;

use covey_prompt::Refusals;
use serde_json::Value;

use super::capacity::Offload;
use super::deferral::AdapterDemand;
use super::metrics::{Metrics, Sample};
use super::server_info::{InfoRoute, Purpose, RANKS_MAX, ServerInfo, source};
use super::{Advice, EngineKind};

/// [vLLM](https://github.com/vllm-project/vllm/tree/v0.32.0).
pub static VLLM: EngineKind = EngineKind {
    name: "vLLM",
    owner: "vllm",
    context_fields: &["/max_model_len"],
    info_routes: &[InfoRoute {
        path: "/kv_event_sources",
        purpose: Purpose::Events,
        read: event_sources,
    }],
    metrics: Some(("vllm:", read_sample)),
    // The whole page takes 10 ms in the process that streams all tokens. Only the path with a slash has this filter.
    short_metrics: Some(concat!(
        "/metrics/?name[]=process_start_time_seconds",
        "&name[]=vllm:cache_config_info",
        "&name[]=vllm:num_requests_running",
        "&name[]=vllm:num_requests_waiting",
        "&name[]=vllm:num_requests_waiting_by_reason",
        "&name[]=vllm:num_requests_kv_fetch_by_stage",
        "&name[]=vllm:prefix_cache_hits_total",
        "&name[]=vllm:external_prefix_cache_hits_total",
        "&name[]=vllm:engine_sleep_state",
        "&name[]=vllm:generation_tokens_total",
        "&name[]=vllm:prompt_tokens_total",
        "&name[]=vllm:iteration_tokens_total_count",
        "&name[]=vllm:kv_cache_usage_perc",
        "&name[]=vllm:gpu_cache_usage_perc",
    )),
    // Only the `OffloadingConnector` has these metrics. Most have no series before their first use.
    offload_declaration: Some("# TYPE vllm:kv_offload_"),
    // After SIGTERM with `--shutdown-timeout`, its `/health` stays 200. A request with text then gets status 500, because
    // the threads of the tokenizer have ended. One with token IDs gets status 200 and no output, from
    // `_reject_add_in_shutdown` in https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/engine/core.py
    refusals: Refusals {
        messages: &["cannot schedule new futures after shutdown"],
        can_be_empty: true,
    },
    advice: Advice {
        metrics: "start vLLM without --disable-log-stats",
        cached_tokens: "nothing was cached, or vLLM runs without --enable-prompt-tokens-details",
        caveat: None,
    },
    ..EngineKind::DEFAULT
};

/// Reads [`/kv_event_sources`](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/entrypoints/serve/instrumentator/basic.py).
fn event_sources(document: &Value, url: &str) -> Option<ServerInfo> {
    // Other transports, such as `ipc://`, cannot be reached from here.
    let port = |endpoint: &Value| {
        endpoint
            .as_str()?
            .strip_prefix("tcp://")?
            .rsplit_once(':')?
            .1
            .parse()
            .ok()
    };
    let of_rank = |(rank, config): (&String, &Value)| {
        let is_on = config["enable_kv_cache_events"] != false && config["publisher"] != "null";
        // The ports already include the offset of the rank.
        let ports = port(&config["endpoint"])
            .filter(|_| is_on)
            .map(|events| (events, port(&config["replay_endpoint"])));
        Some((
            rank.parse().ok()?,
            ports.and_then(|ports| source(url, ports, &config["topic"])),
        ))
    };
    let ranks = document.as_object()?.iter().take(RANKS_MAX.into());
    Some(ServerInfo {
        sources: ranks.map(of_rank).collect::<Option<_>>()?,
        ..ServerInfo::default()
    })
}

/// Reads one of its [metrics](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/metrics/loggers.py).
fn read_sample(metrics: &mut Metrics, sample: &Sample<'_>) {
    match sample.name {
        "vllm:cache_config_info" => read_cache_config(metrics, sample),
        "vllm:num_requests_running" => metrics.add_requests(sample, |it| &mut it.running),
        "vllm:num_requests_waiting" => metrics.add_requests(sample, |it| &mut it.waiting),
        "vllm:num_requests_waiting_by_reason" if sample.label("reason") == Some("deferred") => {
            metrics.values(sample).deferral.reported = Some(sample.value as u32);
        }
        "vllm:num_requests_kv_fetch_by_stage" => {
            if let Some("in_progress" | "completed_waiting") = sample.label("stage") {
                let deferral = &mut metrics.values(sample).deferral;
                deferral.fetching_kv = deferral.fetching_kv.saturating_add(sample.value as u32);
            }
        }
        "vllm:lora_requests_info" => read_adapter_demand(metrics, sample),
        "vllm:prefix_cache_hits_total" => metrics.add_hits(sample, |it| &mut it.device_tokens),
        "vllm:external_prefix_cache_hits_total" => {
            metrics.add_hits(sample, |it| &mut it.loaded_tokens)
        }
        "vllm:engine_sleep_state" => match sample.label("sleep_state") {
            Some("awake") => metrics.values(sample).is_awake = Some(sample.value > 0.0),
            // Levels 1 and 2 discard the cache. Level 0 only pauses, and sets neither series:
            // https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/engine/core.py
            Some("weights_offloaded" | "discard_all") => {
                metrics.values(sample).has_discarded_cache |= sample.value > 0.0;
            }
            _ => {}
        },
        "vllm:generation_tokens_total" => metrics.add_tokens(sample, true),
        // vLLM counts a prompt with its first output token. During a long chunked prefill, only
        // the cache usage moves. The numbers of requests are left out: they also move in a
        // stalled engine.
        "vllm:prompt_tokens_total"
        | "vllm:iteration_tokens_total_count"
        | "vllm:kv_cache_usage_perc"
        | "vllm:gpu_cache_usage_perc" => {
            metrics.add_activity(sample);
        }
        _ => {}
    }
}

fn read_adapter_demand(metrics: &mut Metrics, sample: &Sample<'_>) {
    let Some(adapters_max) = sample.number::<usize>("max_lora") else {
        return;
    };
    let newest = metrics.adapter_demand.get_or_insert_default();
    if sample.value < newest.updated_s {
        return;
    }

    // vLLM can list an adapter under both labels whatever the state of its requests, so only the union is meaningful.
    let adapters: BTreeSet<&str> = ["running_lora_adapters", "waiting_lora_adapters"]
        .into_iter()
        .filter_map(|label| sample.label(label))
        .flat_map(|names| names.split_terminator(','))
        .collect();
    *newest = AdapterDemand {
        updated_s: sample.value,
        exceeds_limit: adapters.len() > adapters_max,
    };
}

fn read_cache_config(metrics: &mut Metrics, sample: &Sample<'_>) {
    let positive = |name| sample.number::<u32>(name).filter(|number| *number > 0);
    // This is the smallest size of all groups. It usually divides the others, and is then that of the feed.
    let block_tokens = positive("block_size");
    metrics.block_tokens = metrics.block_tokens.or(block_tokens);
    // The blocks of full attention hold the prompts. They can be larger, also with decode context parallelism.
    let full_tokens = positive("effective_attention_block_size").or(block_tokens);
    let values = metrics.values(sample);
    if let (Some(size), Some(blocks)) = (full_tokens, positive("num_gpu_blocks")) {
        let capacity = values.capacity_tokens.get_or_insert(0);
        *capacity = capacity.saturating_add(u64::from(blocks) * u64::from(size));
    }
    values.longest_requests_tokens = positive("kv_cache_size_tokens").map(u64::from);
    if sample
        .number::<f64>("kv_offloading_size")
        .is_some_and(|gib| gib > 0.0)
    {
        metrics.offload = Offload::UnknownSize;
    }
}
