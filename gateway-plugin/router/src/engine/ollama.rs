//! Support for Ollama. It loads models on demand, and responds with status 503 when its queue is full.

use covey_prompt::{EngineDialect, Refusals};
use serde_json::Value;

use super::Reported::If;
use super::metrics::{Metrics, Sample};
use super::server_info::{InfoRoute, Purpose, ServerInfo};
use super::{Advice, Cited, EngineKind, Listing, Progress, Ranks, Reports, Salts};

const VERSION: &str = "0.41.0-rc3";
const ROUTES: &str = "server/routes.go";
const METRICS: &str = "internal/metrics/metrics.go";

/// [Ollama](https://github.com/ollama/ollama/blob/v0.41.0-rc3/docs/api/openai-compatibility.mdx).
pub static OLLAMA: EngineKind = EngineKind {
    name: "Ollama",
    dialect: EngineDialect::Vllm,
    salts: Cited::new("openai/openai.go", VERSION, Salts::NONE),
    ranks: Cited::new(ROUTES, VERSION, Ranks::NONE),
    // For completions, the option also adds a usage of zero to every chunk.
    usage_chunk_paths: Cited::new("middleware/openai.go", VERSION, &["/v1/chat/completions"]),
    // The token counters grow only when a request ends.
    progress: Cited::new(METRICS, VERSION, Progress::NONE),
    refusals: Cited::new(ROUTES, VERSION, Refusals::NONE),
    models: Cited::new(
        ROUTES,
        VERSION,
        Listing {
            // Ollama's default model namespace. If no model uses it, `/api/version` still identifies the engine.
            owners: &["library"],
            aliases: without_default_tag,
            normalize: Some(shortest_name),
            can_be_empty: true,
            ..Listing::NONE
        },
    ),
    reports: Cited::new(
        METRICS,
        VERSION,
        Reports {
            cached_tokens: If("from version 0.33.3"),
            requests: If("from version 0.41"),
            cache_counters: If("from version 0.41"),
            restarts: If("by counters, from version 0.41"),
            ..Reports::NONE
        },
    ),
    info_routes: &[InfoRoute {
        path: "/api/version",
        purpose: Purpose::Description,
        read: parse_version,
    }],
    metrics: Some(("ollama_", read_sample)),
    metrics_path: "/metrics",
    short_metrics: None,
    idle_health: None,
    offload_declarations: &[],
    boot_id_header: None,
    advice: Advice {
        metrics: "Ollama has metrics from version 0.41",
        cached_tokens: "Ollama reports them from version 0.33.3, and without them, predictions cannot be checked",
        caveat: Some(
            "Ollama caches one conversation per parallel slot, and has one slot by default: raise \
             OLLAMA_NUM_PARALLEL, and give the worker that number as `slots`",
        ),
    },
};

/// Returns a name of the form `[[host/]namespace/]model[:tag]` in lowercase, without the parts that have their default
/// value. See `ParseName` in `types/model/name.go`.
fn shortest_name(name: &str) -> String {
    let name = name.to_ascii_lowercase();
    let name = name.strip_suffix(":latest").unwrap_or(&name);

    // With only two parts, the first one is a namespace even if it looks like a host.
    let name = match name.strip_prefix("registry.ollama.ai/") {
        Some(rest) if rest.contains('/') => rest,
        Some(_) | None => name,
    };
    match name.strip_prefix("library/") {
        Some(model) if !model.contains('/') => model.to_owned(),
        Some(_) | None => name.to_owned(),
    }
}

/// Returns `name` as an alias for `name:latest`.
fn without_default_tag(entry: &Value) -> Vec<&str> {
    let id = entry["id"].as_str();
    Vec::from_iter(id.and_then(|id| id.strip_suffix(":latest")))
}

/// Recognizes Ollama by its `/api/version` response.
fn parse_version(document: &Value, _: &str) -> Option<ServerInfo> {
    document["version"].is_string().then(|| ServerInfo {
        engine: Some(&OLLAMA),
        ..ServerInfo::default()
    })
}

/// Records one `ollama_` metric sample. Each covers all models together.
fn read_sample(metrics: &mut Metrics, sample: &Sample<'_>) {
    match sample.name {
        "ollama_requests_running" => metrics.add_requests(sample, |requests| &mut requests.running),
        "ollama_requests_waiting" => metrics.add_requests(sample, |requests| &mut requests.waiting),
        "ollama_prompt_tokens_total" => {
            metrics.add_prompt_tokens(sample);
            metrics.add_queries(sample);
        }
        "ollama_cached_tokens_total" => metrics.add_hits(sample, |hits| &mut hits.device_tokens),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_case_and_default_parts_do_not_matter_in_a_name() {
        for name in [
            "Smol:LATEST",
            "library/smol",
            "Registry.Ollama.ai/library/smol:latest",
        ] {
            assert_eq!(shortest_name(name), "smol");
        }
        for name in [
            "smol:1b",
            "me/smol",
            "library/me/smol",
            "registry.ollama.ai/smol",
            "hf.co/library/smol",
        ] {
            assert_eq!(shortest_name(name), name);
        }
    }
}
