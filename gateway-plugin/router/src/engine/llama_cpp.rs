//! Support for llama.cpp's `llama-server`. It responds with status 503 while it loads its model.
//!
//! The server caches one prompt per slot, and more in host memory (`--cache-ram`). It reports neither in tokens, so its
//! cache size is unknown.
//!
//! In *router mode*, the server starts a child process for each model that it loads, and lists the unloaded models too.

use covey_prompt::{EngineDialect, Refusal, Refusals};
use serde_json::Value;

use super::Reported::{Always, If};
use super::metrics::{Metrics, Sample};
use super::server_info::{InfoRoute, Purpose, ServerInfo, positive};
use super::{Advice, Cited, EngineKind, Listing, Progress, Ranks, Reports, Salts};

const VERSION: &str = "b13524";
const SERVER: &str = "tools/server";
const ROUTER_SOURCE: &str = "tools/server/server-models.cpp";

const LISTING: Listing = Listing {
    owners: &["llamacpp"],
    // `n_ctx` is the context length of one slot. `n_ctx_train` is the model's, which can be larger.
    context_fields: &["/meta/n_ctx"],
    aliases,
    ..Listing::NONE
};

/// [llama.cpp](https://github.com/ggml-org/llama.cpp/blob/b13524/tools/server/README.md) with one model.
pub static LLAMA_CPP: EngineKind = EngineKind {
    name: "llama.cpp",
    dialect: EngineDialect::Vllm,
    salts: Cited::new(SERVER, VERSION, Salts::NONE),
    ranks: Cited::new(SERVER, VERSION, Ranks::NONE),
    // No usage chunk is needed, because the `timings` of a stream have the counts.
    usage_chunk_paths: Cited::new(SERVER, VERSION, &[]),
    // `n_decode_total` grows only after a batch, which can take minutes on a CPU, and since build 10429 the server
    // answers scrapes during a batch. The token counters grow even less often.
    progress: Cited::new(SERVER, VERSION, Progress::NONE),
    refusals: Cited::new(SERVER, VERSION, Refusals::NONE),
    models: Cited::new(SERVER, VERSION, LISTING),
    reports: Cited::new(
        SERVER,
        VERSION,
        Reports {
            cached_tokens: Always,
            requests: If("`--metrics`"),
            context_length: Always,
            slots: Always,
            restarts: If("`--metrics`"),
            ..Reports::NONE
        },
    ),
    info_routes: &[InfoRoute {
        path: "/props",
        purpose: Purpose::Description,
        read: parse_props,
    }],
    metrics: Some(("llamacpp:", read_sample)),
    metrics_path: "/metrics",
    short_metrics: None,
    idle_health: None,
    offload_declarations: &[],
    boot_id_header: Some("process-start-time-unix"),
    advice: Advice {
        metrics: "start llama-server with --metrics",
        cached_tokens: "llama-server reports cached tokens in `timings`, which a proxy may have removed",
        caveat: None,
    },
};

/// Router mode with default flags, in which a request loads its model.
pub(super) static ROUTER: EngineKind = EngineKind {
    name: "llama.cpp router",
    refusals: Cited::new(
        ROUTER_SOURCE,
        VERSION,
        Refusals {
            errors: &[Refusal {
                status: 400,
                message: "model is not loaded",
                treated_as: 404,
            }],
            can_be_empty: false,
        },
    ),
    models: Cited::new(
        ROUTER_SOURCE,
        VERSION,
        Listing {
            unserved_states: &["downloading", "incomplete"],
            can_be_empty: true,
            ..LISTING
        },
    ),
    // The metrics and slots belong to the child processes, and a worker has only one set of them.
    reports: Cited::new(
        ROUTER_SOURCE,
        VERSION,
        Reports {
            cached_tokens: Always,
            context_length: If("of loaded models, and in current builds of all"),
            ..Reports::NONE
        },
    ),
    metrics: None,
    advice: Advice {
        metrics: "in router mode, llama-server has metrics only for each model, which Covey does not read",
        ..LLAMA_CPP.advice
    },
    ..LLAMA_CPP
};

/// Router mode with `--no-models-autoload`, in which only the operator loads models.
pub(super) static ROUTER_WITHOUT_AUTOLOAD: EngineKind = EngineKind {
    name: "llama.cpp router without autoload",
    models: Cited::new(
        ROUTER_SOURCE,
        VERSION,
        Listing {
            unserved_states: &["downloading", "incomplete", "downloaded", "unloaded"],
            can_be_empty: true,
            ..LISTING
        },
    ),
    ..ROUTER
};

fn aliases(entry: &Value) -> Vec<&str> {
    let aliases = entry["aliases"].as_array().into_iter().flatten();
    aliases.filter_map(Value::as_str).collect()
}

/// Parses the `/props` response.
fn parse_props(document: &Value, _: &str) -> Option<ServerInfo> {
    if document["role"] == "router" {
        let kind = if document["models_autoload"] == false {
            &ROUTER_WITHOUT_AUTOLOAD
        } else {
            &ROUTER
        };
        return Some(ServerInfo {
            engine: Some(kind),
            ..ServerInfo::default()
        });
    }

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
        _ => {}
    }
}
