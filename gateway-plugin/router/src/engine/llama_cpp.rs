//! `llama-server` of llama.cpp, build 9222. While it loads its model, it refuses requests with status 503.
//!
//! It keeps a prompt for each slot, and further ones in host memory (`--cache-ram`). It reports neither in tokens, so
//! the size of its cache is unknown.

use serde_json::Value;

use super::metrics::{Metrics, Sample};
use super::server_info::{InfoRoute, Purpose, ServerInfo, positive};
use super::{Advice, EngineKind};

/// [llama.cpp](https://github.com/ggml-org/llama.cpp/blob/b9222/tools/server/README.md).
pub static LLAMA_CPP: EngineKind = EngineKind {
    name: "llama.cpp",
    reads_cache_salt: false,
    owner: "llamacpp",
    // That of one slot. `n_ctx_train` is that of the model, and can be larger.
    context_fields: &["/meta/n_ctx"],
    second_names: aliases,
    info_routes: &[InfoRoute {
        path: "/props",
        purpose: Purpose::Description,
        read: props,
    }],
    metrics: Some(("llamacpp:", read_sample)),
    boot_id_header: Some("process-start-time-unix"),
    advice: Advice {
        metrics: "start llama-server with --metrics",
        cached_tokens: "llama-server reports them in `timings`, which a proxy may have removed",
        caveat: None,
    },
    ..EngineKind::DEFAULT
};

fn aliases(entry: &Value) -> Vec<&str> {
    let aliases = entry["aliases"].as_array().into_iter().flatten();
    aliases.filter_map(Value::as_str).collect()
}

fn props(document: &Value, _: &str) -> Option<ServerInfo> {
    Some(ServerInfo {
        engine: Some(&LLAMA_CPP),
        slots: Some(positive(&document["total_slots"])?.try_into().ok()?),
        // Earlier builds have it only here.
        context_tokens: positive(&document["default_generation_settings"]["n_ctx"]),
        ..ServerInfo::default()
    })
}

fn read_sample(metrics: &mut Metrics, sample: &Sample<'_>) {
    match sample.name {
        "llamacpp:requests_processing" => metrics.add_requests(sample, |it| &mut it.running),
        "llamacpp:requests_deferred" => metrics.add_requests(sample, |it| &mut it.waiting),
        // It counts each batch, also those of a prompt. The counters of tokens grow only at the end of a request.
        "llamacpp:n_decode_total" => metrics.add_activity(sample).counts_tokens = true,
        _ => {}
    }
}
