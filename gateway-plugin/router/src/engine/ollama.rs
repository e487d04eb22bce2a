//! Support for Ollama 0.24. It has no metrics, and responds with status 503 when its queue is full.

use serde_json::Value;

use super::server_info::{InfoRoute, Purpose, ServerInfo};
use super::{Advice, EngineKind};

/// [Ollama](https://github.com/ollama/ollama/blob/v0.24.0/docs/api/openai-compatibility.mdx).
pub static OLLAMA: EngineKind = EngineKind {
    name: "Ollama",
    // For completions, the option also adds a usage of zero to every chunk (middleware/openai.go, Ollama 0.41).
    usage_chunk_paths: &["/v1/chat/completions"],
    // Ollama's default model namespace. If no model uses it, `/api/version` still identifies the engine.
    owners: &["library"],
    model_aliases: without_default_tag,
    info_routes: &[InfoRoute {
        path: "/api/version",
        purpose: Purpose::Description,
        read: parse_version,
    }],
    advice: Advice {
        metrics: "Ollama has no metrics",
        cached_tokens: "Ollama does not report cached tokens, so predictions cannot be checked",
        caveat: Some(
            "Ollama caches one conversation per parallel slot, and has one slot by default: raise \
             OLLAMA_NUM_PARALLEL, and give the worker that number as `slots`",
        ),
    },
    ..EngineKind::DEFAULT
};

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
