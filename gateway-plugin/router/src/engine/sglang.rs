//! SGLang 0.5.23. It refuses a request with status 503, also as an event of a stream.

use covey_prompt::EngineDialect;
use serde_json::Value;

use super::capacity::Offload;
use super::metrics::{Metrics, Sample};
use super::server_info::{InfoRoute, Purpose, RANKS_MAX, ServerInfo, positive, source};
use super::{Advice, EngineKind};

/// [SGLang](https://github.com/sgl-project/sglang/tree/v0.5.23).
pub static SGLANG: EngineKind = EngineKind {
    name: "SGLang",
    dialect: EngineDialect::Sglang,
    owner: "sglang",
    context_fields: &["/max_model_len"],
    // Earlier versions have only the second one.
    info_routes: &[route("/server_info"), route("/get_server_info")],
    metrics: Some(("sglang:", read_sample)),
    // `/health` generates a token unless the engine is busy:
    // https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/entrypoints/http_server.py
    idle_health: Some("/ready"),
    advice: Advice {
        metrics: "start SGLang with --enable-metrics",
        cached_tokens: "nothing was cached, or SGLang runs without --enable-cache-report",
        caveat: None,
    },
    ..EngineKind::DEFAULT
};

const fn route(path: &'static str) -> InfoRoute {
    InfoRoute {
        path,
        purpose: Purpose::EventsAndCapacity,
        read: server_info,
    }
}

/// Reads `/server_info`, with the field `kv_events` of
/// [`describe_kv_events_publisher`](https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/runtime_context.py).
/// The response contains the API keys of the engine: never log it.
fn server_info(document: &Value, url: &str) -> Option<ServerInfo> {
    let events = &document["kv_events"];
    let ranks =
        |value: &Value| positive(value).map_or(1, |ranks| ranks.min(RANKS_MAX.into()) as u16);
    let of_rank = |rank: u16| {
        let port = |field: &str| {
            u16::try_from(positive(&events[field])?)
                .ok()?
                .checked_add(rank)
        };
        source(
            url,
            (
                port("endpoint_port_base")?,
                port("replay_endpoint_port_base"),
            ),
            &events["topic"],
        )
    };
    let publishers = if events.is_object() {
        ranks(&events["dp_size"])
    } else {
        0
    };
    let block_tokens = positive(&events["block_size"]).or(positive(&document["page_size"]));
    let info = ServerInfo {
        sources: (0..publishers).map(|rank| (rank, of_rank(rank))).collect(),
        capacity: positive(&document["max_total_num_tokens"])
            .map(|tokens| (tokens, ranks(&document["dp_size"]))),
        block_tokens: block_tokens.and_then(|tokens| u32::try_from(tokens).ok()),
        // Only the metrics have its size in tokens.
        offload: if document["enable_hierarchical_cache"] == true {
            Offload::UnknownSize
        } else {
            Offload::Absent
        },
        ..ServerInfo::default()
    };
    // vLLM has another page at this path. Only SGLang reports its cache size there.
    let engine = info.capacity.map(|_| &SGLANG);
    (info != ServerInfo::default()).then_some(ServerInfo { engine, ..info })
}

/// Reads one of its
/// [metrics](https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/observability/metrics_collector.py).
fn read_sample(metrics: &mut Metrics, sample: &Sample<'_>) {
    match sample.name {
        "sglang:hicache_host_total_tokens" if sample.value >= 1.0 => {
            metrics.values(sample).offload = Offload::Tokens(sample.value as u64);
        }
        "sglang:page_size" if sample.value >= 1.0 => {
            metrics.block_tokens = Some(sample.value as u32)
        }
        // Each process of a rank reports the same size, so the series are not added.
        "sglang:max_total_num_tokens" if sample.value >= 1.0 => {
            metrics.values(sample).capacity_tokens = Some(sample.value as u64);
        }
        // With priority scheduling, SGLang reports the total with an empty label, and then its parts.
        "sglang:num_running_reqs" | "sglang:num_queue_reqs"
            if sample.label("priority").is_some_and(|it| !it.is_empty()) => {}
        "sglang:num_running_reqs" => metrics.add_requests(sample, |it| &mut it.running),
        "sglang:num_queue_reqs" => metrics.add_requests(sample, |it| &mut it.waiting),
        "sglang:lora_pool_slots_used" => {
            let deferral = &mut metrics.values(sample).deferral;
            deferral.adapters_running = deferral.adapters_running.max(sample.value as u32);
        }
        "sglang:lora_pool_slots_total" if sample.value >= 1.0 => {
            metrics.values(sample).deferral.adapters_max = Some(sample.value as u32);
        }
        "sglang:cached_tokens_total" => match sample.label("cache_source") {
            Some(source) if source == "host" || source.starts_with("storage") => {
                metrics.add_hits(sample, |it| &mut it.loaded_tokens)
            }
            _ => metrics.add_hits(sample, |it| &mut it.device_tokens),
        },
        // `generation_tokens_total` grows only when a request ends, so it cannot prove a stall.
        "sglang:realtime_tokens_total" => {
            metrics.add_tokens(sample, sample.label("mode") == Some("decode"))
        }
        _ => {}
    }
}
