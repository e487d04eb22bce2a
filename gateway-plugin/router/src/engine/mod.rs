//! [`EngineKind`]: what Covey knows about the program that a worker runs, and the parsers of its pages.
//!
//! Each kind is one module with one [`EngineKind`]. To add one, write its module and put it into [`EngineKind::KNOWN`].
//! Nothing else in Covey asks for the kind. Any other OpenAI server is [`OTHER`]: it gets cache routing by placements,
//! and all probes are tried on it.

mod capacity;
mod deferral;
mod llama_cpp;
mod metrics;
mod model_list;
mod ollama;
mod server_info;
mod sglang;
mod vllm;

use std::fmt;

use covey_prompt::{EngineDialect, Refusals};
use serde_json::Value;

pub use self::capacity::{Capacity, Offload};
pub use self::llama_cpp::LLAMA_CPP;
use self::metrics::Sample;
pub use self::metrics::{Metrics, UNTRACKED};
pub use self::model_list::ModelList;
pub use self::ollama::OLLAMA;
pub use self::server_info::{InfoRoute, Purpose, ServerInfo};
pub use self::sglang::SGLANG;
pub use self::vllm::VLLM;

type ReadSample = fn(&mut Metrics, &Sample<'_>);

/// The probes, metrics, refusals and advice of one kind of engine.
pub struct EngineKind {
    /// Name for operators.
    pub name: &'static str,
    /// How it renders a chat to tokens. This matters only for KV events.
    pub dialect: EngineDialect,
    /// Whether the field `cache_salt` separates prompts in its cache.
    pub reads_cache_salt: bool,
    /// `owned_by` in its `/v1/models`.
    owner: &'static str,
    /// JSON pointers to the context length in an entry of that list.
    context_fields: &'static [&'static str],
    /// Returns the further names that it accepts for an entry of that list.
    second_names: fn(&Value) -> Vec<&str>,
    /// The routes at which it describes itself, in the order in which they are tried.
    info_routes: &'static [InfoRoute],
    /// Start of the names of its metrics, and the function that reads one of them.
    metrics: Option<(&'static str, ReadSample)>,
    /// A route with only the metrics that Covey reads, if that is cheaper than `/metrics`.
    pub short_metrics: Option<&'static str>,
    /// A route that shows with status 200 that it is healthy, if that is cheaper than `/health` while it is idle.
    pub idle_health: Option<&'static str>,
    /// A text in its metrics that shows a cache outside of the device, of unknown size.
    offload_declaration: Option<&'static str>,
    /// Header of `/metrics` that identifies its process.
    boot_id_header: Option<&'static str>,
    /// How it refuses requests, besides a status for overload.
    pub refusals: Refusals,
    /// What `covey doctor` tells operators.
    pub advice: Advice,
}

/// Clauses for operators, in the terms of one engine.
#[derive(Clone, Copy, Debug)]
pub struct Advice {
    /// What to do if `/metrics` cannot be read.
    pub metrics: &'static str,
    /// What to do if no response contains cached tokens.
    pub cached_tokens: &'static str,
    /// A property that limits the gain of cache routing.
    pub caveat: Option<&'static str>,
}

/// Any other server with OpenAI's API. Most follow vLLM.
pub static OTHER: EngineKind = EngineKind {
    refusals: Refusals {
        can_be_empty: false,
        ..VLLM.refusals
    },
    ..EngineKind::DEFAULT
};

impl EngineKind {
    /// The kinds that Covey recognizes.
    pub const KNOWN: [&'static Self; 4] = [&VLLM, &SGLANG, &LLAMA_CPP, &OLLAMA];

    const DEFAULT: Self = Self {
        name: "unknown",
        dialect: EngineDialect::Vllm,
        reads_cache_salt: true,
        owner: "",
        context_fields: &["/context_length", "/max_context_length", "/context_window"],
        second_names: |_| Vec::new(),
        info_routes: &[],
        metrics: None,
        short_metrics: None,
        idle_health: None,
        offload_declaration: None,
        boot_id_header: None,
        refusals: Refusals {
            messages: &[],
            can_be_empty: false,
        },
        advice: Advice {
            metrics: "enable the metrics of the engine",
            cached_tokens: "nothing was cached, or its usage lacks prompt_tokens_details.cached_tokens",
            caveat: Some(
                "requests follow their prompts, but Covey cannot tell whether it has a prefix cache",
            ),
        },
    };

    /// Returns the routes at which an engine of this kind may describe itself. For [`OTHER`], these are all routes,
    /// because a proxy in front of an engine can hide its kind.
    pub fn info_routes(&'static self) -> impl Iterator<Item = &'static InfoRoute> {
        let known = Self::KNOWN.into_iter();
        let kinds = known.filter(move |kind| *kind == self || *self == OTHER);
        kinds.flat_map(|kind| kind.info_routes)
    }
}

impl Default for &'static EngineKind {
    fn default() -> Self {
        &OTHER
    }
}

impl PartialEq for EngineKind {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for EngineKind {}

impl fmt::Debug for EngineKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}
