//! Support for vLLM 0.32 to 0.36: its metrics, its KV event endpoints, and how it refuses requests during shutdown.

use std::collections::BTreeSet;

use covey_prompt::Refusals;
use serde_json::Value;

use super::capacity::Offload;
use super::deferral::AdapterDemand;
use super::event_source::KvEventSource;
use super::metrics::{Metrics, Sample};
use super::server_info::{InfoRoute, Purpose, RANKS_MAX, ServerInfo, event_source};
use super::{Advice, EngineKind};

/// [vLLM](https://github.com/vllm-project/vllm/tree/v0.32.0).
pub static VLLM: EngineKind = EngineKind {
    name: "vLLM",
    // See the uses of `cache_salt` in https://github.com/vllm-project/vllm/tree/v0.36.0/vllm/entrypoints
    salted_paths: &[
        "/v1/chat/completions",
        "/v1/chat/completions/batch",
        "/v1/completions",
        "/v1/responses",
        "/v1/messages",
        "/inference/v1/generate",
        "/generative_scoring",
        "/v1/systemone",
        "/v1/embeddings",
        "/v1/classify",
        "/v1/score",
        "/v1/rerank",
        "/v2/rerank",
        "/classify",
        "/score",
        "/rerank",
        "/pooling",
    ],
    // `should_include_usage` in vllm/entrypoints/serve/utils/api_utils.py, vLLM 0.32.
    usage_chunk_paths: &["/v1/chat/completions", "/v1/completions"],
    owners: &["vllm", "vllm-frontend-rs"],
    context_fields: &["/max_model_len"],
    info_routes: &[InfoRoute {
        path: "/kv_event_sources",
        purpose: Purpose::Events,
        read: parse_event_sources,
    }],
    metrics: Some(("vllm:", read_sample)),
    // A full scrape takes 10 ms in the process that streams all tokens. The filter works only with the trailing slash.
    short_metrics: Some(concat!(
        "/metrics/?name[]=process_start_time_seconds",
        "&name[]=vllm:cache_config_info",
        "&name[]=vllm:num_requests_running",
        "&name[]=vllm:num_requests_waiting",
        "&name[]=vllm:num_requests_waiting_by_reason",
        "&name[]=vllm:num_requests_kv_fetch_by_stage",
        "&name[]=vllm:num_preemptions_total",
        "&name[]=vllm:prefix_cache_queries_total",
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
    // After SIGTERM with `--shutdown-timeout`, `/health` keeps returning 200. A text request then gets status 500,
    // because the tokenizer threads are gone. A request with token IDs gets status 200 and no output. See
    // `_reject_add_in_shutdown` in https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/engine/core.py
    refusals: Refusals {
        messages: &["cannot schedule new futures after shutdown"],
        can_be_empty: true,
    },
    advice: Advice {
        metrics: "start vLLM without --disable-log-stats",
        cached_tokens: "nothing was cached, or vLLM was started without --enable-prompt-tokens-details",
        caveat: None,
    },
    ..EngineKind::DEFAULT
};

/// Parses
/// [`/kv_event_sources`](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/entrypoints/serve/instrumentator/basic.py),
/// which maps each data-parallel rank to its KV event configuration.
fn parse_event_sources(document: &Value, url: &str) -> Option<ServerInfo> {
    let mut info = ServerInfo::default();
    for (rank, config) in document.as_object()?.iter().take(RANKS_MAX.into()) {
        info.sources
            .insert(rank.parse().ok()?, rank_source(config, url));
    }
    Some(info)
}

/// Returns a rank's KV event endpoints, or `None` if it does not publish events over TCP.
fn rank_source(config: &Value, url: &str) -> Option<KvEventSource> {
    if config["enable_kv_cache_events"] == false || config["publisher"] == "null" {
        return None;
    }

    // The ports already include the rank's offset.
    let events_port = tcp_port(&config["endpoint"])?;
    let replay_port = tcp_port(&config["replay_endpoint"]);
    event_source(url, events_port, replay_port, &config["topic"])
}

/// Returns the port of a `tcp://` endpoint. The gateway cannot reach other transports, such as `ipc://`.
fn tcp_port(endpoint: &Value) -> Option<u16> {
    let address = endpoint.as_str()?.strip_prefix("tcp://")?;
    let (_, port) = address.rsplit_once(':')?;
    port.parse().ok()
}

/// Records one sample of [vLLM's
/// metrics](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/metrics/loggers.py). Series that routing does not
/// use are ignored.
fn read_sample(metrics: &mut Metrics, sample: &Sample<'_>) {
    match sample.name {
        "vllm:cache_config_info" => read_cache_config(metrics, sample),

        "vllm:num_requests_running" => {
            metrics.add_requests(sample, |requests| &mut requests.running)
        }
        "vllm:num_requests_waiting" => {
            metrics.add_requests(sample, |requests| &mut requests.waiting)
        }
        "vllm:num_requests_waiting_by_reason" if sample.label("reason") == Some("deferred") => {
            metrics.rank_mut(sample).deferral.reported = Some(sample.value as u32);
        }
        "vllm:num_requests_kv_fetch_by_stage" => {
            if let Some("in_progress" | "completed_waiting") = sample.label("stage") {
                let deferral = &mut metrics.rank_mut(sample).deferral;
                deferral.fetching_kv = deferral.fetching_kv.saturating_add(sample.value as u32);
            }
        }
        "vllm:lora_requests_info" => read_adapter_demand(metrics, sample),

        "vllm:num_preemptions_total" => metrics.add_preemptions(sample),
        "vllm:prefix_cache_queries_total" => metrics.add_queries(sample),
        "vllm:prefix_cache_hits_total" => metrics.add_hits(sample, |hits| &mut hits.device_tokens),
        "vllm:external_prefix_cache_hits_total" => {
            metrics.add_hits(sample, |hits| &mut hits.loaded_tokens)
        }

        "vllm:engine_sleep_state" => match sample.label("sleep_state") {
            Some("awake") => metrics.rank_mut(sample).is_awake = Some(sample.value > 0.0),
            // Sleep levels 1 and 2 discard the cache. Level 0 only pauses, and sets neither series:
            // https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/v1/engine/core.py
            Some("weights_offloaded" | "discard_all") => {
                metrics.rank_mut(sample).has_discarded_cache |= sample.value > 0.0;
            }
            _ => {}
        },

        "vllm:generation_tokens_total" => metrics.add_tokens(sample, true),
        // These series show progress, for stall detection. vLLM counts a prompt only at its first output token, so only
        // the cache usage changes during a long chunked prefill. Request counts are excluded, because they change in a
        // stalled engine too.
        "vllm:prompt_tokens_total" => {
            metrics.add_prompt_tokens(sample);
            metrics.add_activity(sample);
        }
        "vllm:kv_cache_usage_perc" | "vllm:gpu_cache_usage_perc" => {
            metrics.add_kv_usage(sample);
            metrics.add_activity(sample);
        }
        "vllm:iteration_tokens_total_count" => {
            metrics.add_activity(sample);
        }
        _ => {}
    }
}

/// Records whether the engine has requests for more LoRA adapters than fit in a batch. The sample's value is a
/// timestamp, and only the newest sample is valid.
fn read_adapter_demand(metrics: &mut Metrics, sample: &Sample<'_>) {
    let Some(adapters_max) = sample.numeric_label::<usize>("max_lora") else {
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

/// Extracts the block size, the cache size and the offloading tier from the labels of `vllm:cache_config_info`.
fn read_cache_config(metrics: &mut Metrics, sample: &Sample<'_>) {
    let positive_label = |name| {
        sample
            .numeric_label::<u32>(name)
            .filter(|number| *number > 0)
    };

    // `block_size` is the smallest among all attention groups. It usually divides the others, and is then the block
    // size at which KV events are indexed.
    let block_tokens = positive_label("block_size");
    metrics.block_tokens = metrics.block_tokens.or(block_tokens);

    // Prompts are stored in the full attention blocks, which can be larger, for example with decode context
    // parallelism.
    let full_attention_block_tokens =
        positive_label("effective_attention_block_size").or(block_tokens);
    let values = metrics.rank_mut(sample);
    if let (Some(size), Some(blocks)) = (
        full_attention_block_tokens,
        positive_label("num_gpu_blocks"),
    ) {
        let capacity = values.capacity_tokens.get_or_insert(0);
        *capacity = capacity.saturating_add(u64::from(blocks) * u64::from(size));
    }
    let stated_tokens = sample
        .numeric_label("kv_cache_size_tokens")
        .filter(|tokens| *tokens > 0);
    values.longest_requests_tokens = values.longest_requests_tokens.max(stated_tokens);
    values.must_fit_context = true;
    values.is_prefix_caching_off = sample
        .label("enable_prefix_caching")
        .is_some_and(|value| value.eq_ignore_ascii_case("false"));

    let offload_gib = sample.numeric_label::<f64>("kv_offloading_size");
    if offload_gib.is_some_and(|gib| gib > 0.0) {
        metrics.offload = Offload::UnknownSize;
    }
}
