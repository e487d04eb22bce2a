//! Support for SGLang 0.5 and 1.0. It refuses requests with status 503, which may also arrive as a stream event.

use covey_prompt::{EngineDialect, Refusals};
use serde_json::Value;

use super::Reported::{Always, If, Never};
use super::capacity::Offload;
use super::event_source::KvEventSource;
use super::metrics::{Metrics, Sample};
use super::server_info::{InfoRoute, Purpose, RANKS_MAX, ServerInfo, event_source, positive};
use super::{Advice, Cited, EngineKind, Listing, Progress, Ranks, Reports, Salts};

const VERSION: &str = "1.0.2";
const ENTRYPOINTS: &str = "python/sglang/srt/entrypoints";
const HTTP_SERVER: &str = "python/sglang/srt/entrypoints/http_server.py";
const METRICS: &str = "python/sglang/srt/observability/metrics_collector.py";

/// [SGLang](https://github.com/sgl-project/sglang/tree/v1.0.2).
pub static SGLANG: EngineKind = EngineKind {
    name: "SGLang",
    dialect: EngineDialect::Sglang,
    salts: Cited::new(
        ENTRYPOINTS,
        VERSION,
        Salts {
            honored: &[
                "/v1/chat/completions",
                "/v1/completions",
                "/v1/responses",
                "/v1/messages",
                "/generate",
            ],
            uncertain: &[],
        },
    ),
    ranks: Cited::new(
        ENTRYPOINTS,
        VERSION,
        Ranks {
            header_paths: &[
                "/v1/chat/completions",
                "/v1/completions",
                "/v1/responses",
                "/v1/messages",
            ],
            body_fields: &[("/generate", "routed_dp_rank")],
        },
    ),
    usage_chunk_paths: Cited::new(
        "python/sglang/srt/entrypoints/openai/utils.py",
        VERSION,
        &["/v1/chat/completions", "/v1/completions"],
    ),
    // This counter includes prefills. `generation_tokens_total` grows only when a request ends.
    progress: Cited::new(
        METRICS,
        VERSION,
        Progress {
            token_counter: Some("sglang:realtime_tokens_total"),
            prefill_series: &[],
        },
    ),
    refusals: Cited::new(HTTP_SERVER, VERSION, Refusals::NONE),
    models: Cited::new(
        HTTP_SERVER,
        VERSION,
        Listing {
            owners: &["sglang"],
            context_fields: &["/max_model_len"],
            ..Listing::NONE
        },
    ),
    reports: Cited::new(
        METRICS,
        VERSION,
        Reports {
            cached_tokens: If("`--enable-cache-report`"),
            requests: If("`--enable-metrics`"),
            kv_usage: If("`--enable-metrics`"),
            cache_counters: If("`--enable-metrics`"),
            cache_size: Always,
            host_cache_size: If("`--enable-metrics`"),
            context_length: Always,
            slots: Never,
            restarts: If("by counters, with `--enable-metrics`"),
            events: If("`--kv-events-config`"),
            event_endpoints: If("from `/server_info`"),
        },
    ),
    // Older versions have only `/get_server_info`.
    info_routes: &[route("/server_info"), route("/get_server_info")],
    metrics: Some(("sglang:", read_sample)),
    metrics_path: "/metrics",
    short_metrics: None,
    // `/health` generates a token unless the engine is busy:
    // https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/entrypoints/http_server.py
    idle_health: Some("/ready"),
    offload_declarations: &[],
    boot_id_header: None,
    advice: Advice {
        metrics: "start SGLang with --enable-metrics",
        cached_tokens: "nothing was cached, or SGLang was started without --enable-cache-report",
        caveat: None,
    },
};

/// SGLang before 1.0, which renders prompts differently. Only its server info tells it apart.
pub(super) static LEGACY_SGLANG: EngineKind = EngineKind {
    name: "SGLang 0.x",
    dialect: EngineDialect::LegacySglang,
    // `anthropic/protocol.py` has no `cache_salt`.
    salts: Cited::new(
        ENTRYPOINTS,
        "0.5.23",
        Salts {
            honored: &[
                "/v1/chat/completions",
                "/v1/completions",
                "/v1/responses",
                "/generate",
            ],
            uncertain: &[],
        },
    ),
    ..SGLANG
};

const fn route(path: &'static str) -> InfoRoute {
    InfoRoute {
        path,
        purpose: Purpose::EventsAndCapacity,
        read: parse_server_info,
    }
}

/// Parses `/server_info`, whose `kv_events` field comes from
/// [`describe_kv_events_publisher`](https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/runtime_context.py).
/// Returns `None` if no known field is present.
///
/// Never log the response: it contains the engine's API keys.
fn parse_server_info(document: &Value, url: &str) -> Option<ServerInfo> {
    let events = &document["kv_events"];
    let publishers = if events.is_object() {
        rank_count(events)
    } else {
        0
    };
    let sources = (0..publishers)
        .map(|rank| (rank, rank_source(events, url, rank)))
        .collect();

    let capacity =
        positive(&document["max_total_num_tokens"]).map(|tokens| (tokens, rank_count(document)));
    let block_tokens = positive(&events["block_size"]).or(positive(&document["page_size"]));

    // Only the metrics report the size of the offloading tier in tokens.
    let offload = if document["enable_hierarchical_cache"] == true {
        Offload::UnknownSize
    } else {
        Offload::Absent
    };

    // Builds from source without a release tag call themselves 0.0.0.
    let version = document["version"].as_str().unwrap_or_default();
    let is_legacy = version.starts_with("0.") && !version.starts_with("0.0.");
    let kind = if is_legacy { &LEGACY_SGLANG } else { &SGLANG };

    let info = ServerInfo {
        // vLLM serves this path too, but only SGLang reports a cache size there.
        engine: capacity.is_some().then_some(kind),
        sources,
        capacity,
        block_tokens: block_tokens.and_then(|tokens| u32::try_from(tokens).ok()),
        offload,
        ..ServerInfo::default()
    };
    (info != ServerInfo::default()).then_some(info)
}

/// Returns the number of data-parallel ranks from an object's `dp_size`, which defaults to 1.
fn rank_count(object: &Value) -> u16 {
    positive(&object["dp_size"]).map_or(1, |ranks| ranks.min(RANKS_MAX.into()) as u16)
}

/// Returns the KV event endpoints of one data-parallel rank.
fn rank_source(events: &Value, url: &str, rank: u16) -> Option<KvEventSource> {
    let events_port = rank_port(&events["endpoint_port_base"], rank)?;
    let replay_port = rank_port(&events["replay_endpoint_port_base"], rank);
    event_source(url, events_port, replay_port, &events["topic"])
}

fn rank_port(base_port: &Value, rank: u16) -> Option<u16> {
    u16::try_from(positive(base_port)?).ok()?.checked_add(rank)
}

/// Records one sample of [SGLang's
/// metrics](https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/observability/metrics_collector.py).
/// Series that routing does not use are ignored.
fn read_sample(metrics: &mut Metrics, sample: &Sample<'_>) {
    match sample.name {
        "sglang:hicache_host_total_tokens" if sample.value >= 1.0 => {
            metrics.rank_mut(sample).offload = Offload::Tokens(sample.value as u64);
        }
        "sglang:page_size" if sample.value >= 1.0 => {
            metrics.block_tokens = Some(sample.value as u32)
        }
        // Each process of a rank reports the same size, so the series are not added.
        "sglang:max_total_num_tokens" if sample.value >= 1.0 => {
            metrics.rank_mut(sample).capacity_tokens = Some(sample.value as u64);
        }

        // With priority scheduling, SGLang reports a total with an empty label and a series per priority. Skip the
        // latter to avoid double counting.
        "sglang:num_running_reqs" | "sglang:num_queue_reqs"
            if sample
                .label("priority")
                .is_some_and(|priority| !priority.is_empty()) => {}
        "sglang:num_running_reqs" => metrics.add_requests(sample, |requests| &mut requests.running),
        "sglang:num_queue_reqs" => metrics.add_requests(sample, |requests| &mut requests.waiting),

        "sglang:token_usage" => {
            metrics.add_kv_usage(sample);

            // The prompt counter appears only with the first request, and never for a single rank.
            if sample.label("dp_rank").is_none() {
                metrics.rank_mut(sample).queried_tokens.get_or_insert(0);
            }
        }
        "sglang:prompt_tokens_total" => {
            metrics.add_prompt_tokens(sample);
            metrics.add_queries(sample);
        }
        "sglang:num_retracted_requests_total" => metrics.add_preemptions(sample),

        "sglang:lora_pool_slots_used" => {
            let deferral = &mut metrics.rank_mut(sample).deferral;
            deferral.adapters_running = deferral.adapters_running.max(sample.value as u32);
        }
        "sglang:lora_pool_slots_total" if sample.value >= 1.0 => {
            metrics.rank_mut(sample).deferral.adapters_max = Some(sample.value as u32);
        }

        "sglang:cached_tokens_total" => match sample.label("cache_source") {
            Some(source) if source == "host" || source.starts_with("storage") => {
                metrics.add_hits(sample, |hits| &mut hits.loaded_tokens)
            }
            _ => metrics.add_hits(sample, |hits| &mut hits.device_tokens),
        },

        "sglang:realtime_tokens_total" if sample.label("mode") == Some("decode") => {
            metrics.add_generated_tokens(sample)
        }
        _ => {}
    }
}
