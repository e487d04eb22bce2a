//! Support for llama.cpp's `llama-server`, as of build 9222. It responds with status 503 while it loads its model.
//!
//! The server caches one prompt per slot, and more in host memory (`--cache-ram`). It reports neither in tokens, so its
//! cache size is unknown.

use serde_json::Value;

use super::metrics::{Metrics, Sample};
use super::server_info::{InfoRoute, Purpose, ServerInfo, positive};
use super::{Advice, EngineKind};

/// [llama.cpp](https://github.com/ggml-org/llama.cpp/blob/b9222/tools/server/README.md).
pub static LLAMA_CPP: EngineKind = EngineKind {
    name: "llama.cpp",
    owners: &["llamacpp"],
    // `n_ctx` is the context length of one slot. `n_ctx_train` is the model's, which can be larger.
    context_fields: &["/meta/n_ctx"],
    model_aliases: aliases,
    info_routes: &[InfoRoute {
        path: "/props",
        purpose: Purpose::Description,
        read: parse_props,
    }],
    metrics: Some(("llamacpp:", read_sample)),
    boot_id_header: Some("process-start-time-unix"),
    advice: Advice {
        metrics: "start llama-server with --metrics",
        cached_tokens: "llama-server reports cached tokens in `timings`, which a proxy may have removed",
        caveat: None,
    },
    ..EngineKind::DEFAULT
};

fn aliases(entry: &Value) -> Vec<&str> {
    let aliases = entry["aliases"].as_array().into_iter().flatten();
    aliases.filter_map(Value::as_str).collect()
}

/// Parses the `/props` response.
fn parse_props(document: &Value, _: &str) -> Option<ServerInfo> {
    Some(ServerInfo {
        engine: Some(&LLAMA_CPP),
        slots: Some(positive(&document["total_slots"])?.try_into().ok()?),
        // Older builds report the context length only here.
        context_tokens: positive(&document["default_generation_settings"]["n_ctx"]),
        ..ServerInfo::default()
    })
}

/// Records one `llamacpp:` metric sample.
fn read_sample(metrics: &mut Metrics, sample: &Sample<'_>) {
    match sample.name {
        "llamacpp:requests_processing" => {
            metrics.add_requests(sample, |requests| &mut requests.running)
        }
        "llamacpp:requests_deferred" => {
            metrics.add_requests(sample, |requests| &mut requests.waiting)
        }
        // No counter can prove a stall. `n_decode_total` grows only after a batch, which can take minutes on a CPU, and
        // since build 10429 the server answers scrapes during a batch. The token counters grow even less often.
        _ => {}
    }
}
