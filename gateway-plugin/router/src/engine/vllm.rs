//! Support for vLLM 0.32 to 0.36: its metrics, its KV event endpoints, and how it refuses requests during shutdown.

use std::collections::BTreeSet;

use covey_prompt::{EngineDialect, Refusal, Refusals};
use serde_json::Value;

use super::Reported::{Always, If, Never};
use super::capacity::Offload;
use super::deferral::AdapterDemand;
use super::event_source::KvEventSource;
use super::metrics::{Metrics, Sample};
use super::server_info::{InfoRoute, Purpose, RANKS_MAX, ServerInfo, event_source};
use super::{Advice, Cited, EngineKind, Listing, Progress, Ranks, Reports, Salts};

const VERSION: &str = "0.36.0";

/// [vLLM](https://github.com/vllm-project/vllm/tree/v0.36.0).
pub static VLLM: EngineKind = EngineKind {
    name: "vLLM",
    dialect: EngineDialect::Vllm,
    salts: Cited::new(
        "vllm/entrypoints",
        VERSION,
        Salts {
            uncertain: &[],
            honored: &[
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
        },
    ),
    // The pooling APIs, such as `/v1/embeddings`, read no rank.
    ranks: Cited::new(
        "vllm/entrypoints/serve/engine/serving.py",
        VERSION,
        Ranks {
            header_paths: &[
                "/v1/chat/completions",
                "/v1/chat/completions/batch",
                "/v1/completions",
                "/v1/responses",
                "/v1/messages",
                "/inference/v1/generate",
                "/generative_scoring",
                "/v1/audio/transcriptions",
                "/v1/audio/translations",
            ],
            body_fields: &[],
        },
    ),
    usage_chunk_paths: Cited::new(
        "vllm/entrypoints/serve/utils/api_utils.py",
        VERSION,
        &["/v1/chat/completions", "/v1/completions"],
    ),
    // vLLM counts a prompt only at its first output token, so only the cache usage changes during a long chunked prefill.
    progress: Cited::new(
        "vllm/v1/metrics/loggers.py",
        VERSION,
        Progress {
            token_counter: Some("vllm:generation_tokens_total"),
            prefill_series: &[
                "vllm:prompt_tokens_total",
                "vllm:kv_cache_usage_perc",
                "vllm:gpu_cache_usage_perc",
                "vllm:iteration_tokens_total_count",
            ],
        },
    ),
    // After SIGTERM with `--shutdown-timeout`, `/health` keeps returning 200. A text request then gets status 500,
    // because the tokenizer threads are gone. A request with token IDs gets status 200 and no output, from
    // `_reject_add_in_shutdown`.
    refusals: Cited::new(
        "vllm/v1/engine/core.py",
        VERSION,
        Refusals {
            errors: &[Refusal {
                status: 500,
                message: "cannot schedule new futures after shutdown",
                treated_as: 503,
            }],
            can_be_empty: true,
        },
    ),
    models: Cited::new(
        "vllm/entrypoints/openai/models/serving.py",
        VERSION,
        Listing {
            owners: &["vllm", "vllm-frontend-rs"],
            context_fields: &["/max_model_len"],
            ..Listing::NONE
        },
    ),
    reports: Cited::new(
        "vllm/v1/metrics/loggers.py",
        VERSION,
        Reports {
            cached_tokens: If("`--enable-prompt-tokens-details`"),
            requests: Always,
            kv_usage: Always,
            cache_counters: Always,
            cache_size: If("yes, but not with the Rust frontend of 0.32"),
            host_cache_size: If(
                "with `OffloadingConnector` in current versions, after the first request",
            ),
            context_length: Always,
            slots: Never,
            restarts: If("by start time, or by counters with several API servers"),
            events: If("`--kv-events-config`"),
            event_endpoints: If("from `/kv_event_sources`"),
        },
    ),
    info_routes: &[InfoRoute {
        path: "/kv_event_sources",
        purpose: Purpose::Events,
        read: parse_event_sources,
    }],
    metrics: Some(("vllm:", read_sample)),
    metrics_path: "/metrics",
    // A full scrape takes 10 ms in the process that streams all tokens. The filter works only with the trailing slash.
    short_metrics: Some(concat!(
        "/metrics/?name[]=process_start_time_seconds",
        "&name[]=vllm:cache_config_info",
        "&name[]=vllm:kv_offload_config_info",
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
    idle_health: None,
    // The metrics of the `OffloadingConnector` have no series before the engine's first step. The Rust frontend declares
    // the first one even without that connector.
    offload_declarations: &[
        ("# TYPE vllm:kv_offload_config_info ", Offload::SizePending),
        ("# TYPE vllm:kv_offload_", Offload::UnknownSize),
    ],
    boot_id_header: None,
    advice: Advice {
        metrics: "start vLLM without --disable-log-stats",
        cached_tokens: "nothing was cached, or vLLM was started without --enable-prompt-tokens-details",
        caveat: None,
    },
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
        "vllm:kv_offload_config_info" => read_offload_config(metrics, sample),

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

        "vllm:generation_tokens_total" => metrics.add_generated_tokens(sample),
        "vllm:prompt_tokens_total" => metrics.add_prompt_tokens(sample),
        "vllm:kv_cache_usage_perc" | "vllm:gpu_cache_usage_perc" => metrics.add_kv_usage(sample),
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
    values.is_offloading_configured = offload_gib.is_some_and(|gib| gib > 0.0);
}

/// Records one offloading tier. Only the tier in host memory states its size: see `CPUOffloadingInfo` in
/// `vllm/v1/kv_offload/cpu`.
fn read_offload_config(metrics: &mut Metrics, sample: &Sample<'_>) {
    let tier = match sample.numeric_label("cpu_kv_cache_size_tokens") {
        Some(tokens) => Offload::Tokens(tokens),
        None => Offload::UnknownSize,
    };

    let values = metrics.rank_mut(sample);
    values.offload = values.offload.with_tier(tier);
}
