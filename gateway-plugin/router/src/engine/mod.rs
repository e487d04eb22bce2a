//! [`EngineKind`] describes an inference engine, such as vLLM or SGLang: its endpoints, metrics and quirks.
//!
//! To support a new engine, add a module that defines its [`EngineKind`], and list it in [`EngineKind::KNOWN`] and
//! [`EngineKind::ALL`]. No other code branches on the kind. An engine states each fact itself, and [cites](Cited) its source.
//! `make reference` writes the facts into the guide to engines.
//!
//! Any other OpenAI-compatible server is treated as [`OTHER`], which has no capabilities. Covey tries all probes on such a
//! server, and predicts its cache from the prompts that were routed to it.

mod capacity;
mod cited;
mod deferral;
mod engine_metrics;
mod event_source;
mod facts;
mod llama_cpp;
mod metrics;
mod model_card;
mod model_list;
mod ollama;
mod report;
mod salt;
mod server_info;
mod sglang;
mod tensorrt_llm;
mod vllm;

use std::fmt;

pub use covey_mesh::input::UNTRACKED;
use covey_prompt::{EngineDialect, Refusals};

pub use self::capacity::{Capacity, Offload, is_understated};
pub use self::cited::{Cited, Source};
pub use self::engine_metrics::EngineMetrics;
pub use self::event_source::{Endpoint, EndpointError, KvEventSource};
pub use self::facts::{Listing, Progress, Ranks, Reported, Reports, Salts};
pub use self::llama_cpp::LLAMA_CPP;
pub use self::metrics::Metrics;
use self::metrics::Sample;
pub(crate) use self::model_card::any_model;
pub use self::model_card::{ANY_MODEL, ModelCard};
pub use self::model_list::ModelList;
pub use self::ollama::OLLAMA;
pub use self::report::{Deferred, Hits, Report, Requests};
pub use self::salt::SaltSupport;
pub use self::server_info::{InfoRoute, Purpose, ServerInfo};
pub use self::sglang::SGLANG;
pub use self::tensorrt_llm::TENSORRT_LLM;
pub use self::vllm::VLLM;

type ReadSample = fn(&mut Metrics, &Sample<'_>);

/// The probes, metrics, refusals and advice of one kind of engine.
pub struct EngineKind {
    /// The display name.
    pub name: &'static str,
    /// How the engine renders a chat into tokens. This matters only for KV events.
    pub dialect: EngineDialect,
    /// Where the engine reads a cache salt.
    pub salts: Cited<Salts>,
    /// Where the engine reads a data-parallel rank.
    pub ranks: Cited<Ranks>,
    /// The paths on which `stream_options.include_usage` adds a final chunk with the usage, and changes no other chunk's
    /// usage.
    pub usage_chunk_paths: Cited<&'static [&'static str]>,
    /// The metrics that show that the engine is computing.
    pub progress: Cited<Progress>,
    /// The errors that are worth a retry although their status does not say so.
    pub refusals: Cited<Refusals>,
    /// How the engine lists its models.
    pub models: Cited<Listing>,
    /// What the engine reports about its load and its cache.
    pub reports: Cited<Reports>,
    /// The endpoints at which the engine describes itself, in the order in which they are tried.
    info_routes: &'static [InfoRoute],
    /// The engine's metric name prefix, and the function that records a sample with that prefix.
    metrics: Option<(&'static str, ReadSample)>,
    /// The path of the Prometheus metrics.
    pub metrics_path: &'static str,
    /// A cheaper alternative to `/metrics` that returns only the series that Covey reads.
    pub short_metrics: Option<&'static str>,
    /// A cheaper alternative to `/health` for an idle engine. Status 200 means healthy.
    pub idle_health: Option<&'static str>,
    /// Substrings of `/metrics`, each with the offloading tier that it reveals. The first match counts.
    offload_declarations: &'static [(&'static str, Offload)],
    /// A `/metrics` response header that identifies the engine process.
    boot_id_header: Option<&'static str>,
    /// What `covey doctor` tells operators.
    pub advice: Advice,
}

/// Engine-specific hints, which are embedded in messages to operators.
#[derive(Clone, Copy, Debug)]
pub struct Advice {
    /// What to do if `/metrics` cannot be read.
    pub metrics: &'static str,
    /// What to do if no response contains cached tokens.
    pub cached_tokens: &'static str,
    /// A limitation that reduces the benefit of cache-aware routing.
    pub caveat: Option<&'static str>,
}

/// Any other OpenAI-compatible server.
pub static OTHER: EngineKind = EngineKind::UNKNOWN;

impl EngineKind {
    /// The kinds that Covey recognizes.
    pub const KNOWN: [&'static Self; 5] = [&VLLM, &SGLANG, &LLAMA_CPP, &OLLAMA, &TENSORRT_LLM];

    /// The known kinds, and those of their versions and modes that behave differently.
    pub const ALL: [&'static Self; 8] = [
        &VLLM,
        &SGLANG,
        &sglang::LEGACY_SGLANG,
        &LLAMA_CPP,
        &llama_cpp::ROUTER,
        &llama_cpp::ROUTER_WITHOUT_AUTOLOAD,
        &OLLAMA,
        &TENSORRT_LLM,
    ];

    const UNKNOWN: Self = Self {
        name: "unknown",
        dialect: EngineDialect::Vllm,
        salts: Cited::unknown(Salts::NONE),
        ranks: Cited::unknown(Ranks::NONE),
        usage_chunk_paths: Cited::unknown(&[]),
        progress: Cited::unknown(Progress::NONE),
        refusals: Cited::unknown(Refusals::NONE),
        models: Cited::unknown(Listing {
            context_fields: &["/context_length", "/max_context_length", "/context_window"],
            ..Listing::NONE
        }),
        reports: Cited::unknown(Reports {
            cached_tokens: Reported::If("if included in `usage`"),
            context_length: Reported::If("if included in `/v1/models`"),
            restarts: Reported::If("with the metric `process_start_time_seconds`"),
            ..Reports::NONE
        }),
        info_routes: &[],
        metrics: None,
        metrics_path: "/metrics",
        short_metrics: None,
        idle_health: None,
        offload_declarations: &[],
        boot_id_header: None,
        advice: Advice {
            metrics: "enable the engine's metrics",
            cached_tokens: "nothing was cached, or the engine's usage report lacks prompt_tokens_details.cached_tokens",
            caveat: Some(
                "requests are routed by prefix, but Covey cannot tell whether the engine has a prefix cache",
            ),
        },
    };

    /// Returns whether both kinds are the same engine, in any version or mode.
    #[must_use]
    pub fn is_version_of(&self, other: &Self) -> bool {
        self.models.owners == other.models.owners
    }

    /// Returns whether the engine is known to have no metrics that Covey can read.
    pub(crate) const fn lacks_metrics(&self) -> bool {
        self.reports.source.is_some() && self.metrics.is_none()
    }

    /// Returns whether a request can select a data-parallel rank, or `None` if the engine is unknown.
    pub(crate) fn reads_ranks(&self) -> Option<bool> {
        self.ranks.source?;
        Some(*self.ranks != Ranks::NONE)
    }

    /// Returns what the engine does with a cache salt in a request for `path`.
    #[must_use]
    pub fn salt_support(&self, path: &str) -> SaltSupport {
        if self.salts.honored.contains(&path) {
            SaltSupport::Honored
        } else if self.salts.uncertain.contains(&path) {
            SaltSupport::Uncertain
        } else {
            SaltSupport::Absent
        }
    }

    /// Returns whether another version of this engine treats a cache salt on `path` differently.
    pub(crate) fn salt_depends_on_version(&self, path: &str) -> bool {
        let mut versions = Self::ALL
            .into_iter()
            .filter(|kind| self.is_version_of(kind));
        versions.any(|kind| kind.salt_support(path) != self.salt_support(path))
    }

    /// Returns the routes at which an engine of this kind may describe itself. For [`OTHER`], these are all routes,
    /// because a proxy in front of an engine can hide its kind.
    pub fn info_routes(&'static self) -> impl Iterator<Item = &'static InfoRoute> {
        Self::KNOWN
            .into_iter()
            .filter(move |kind| self.is_version_of(kind) || *self == OTHER)
            .flat_map(|kind| kind.info_routes)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fact_about_a_known_engine_has_a_source() {
        for kind in EngineKind::ALL {
            let sources = [
                kind.salts.source,
                kind.ranks.source,
                kind.usage_chunk_paths.source,
                kind.progress.source,
                kind.refusals.source,
                kind.models.source,
                kind.reports.source,
            ];
            assert!(!sources.contains(&None), "{kind:?}: {sources:?}");
        }
    }
}
