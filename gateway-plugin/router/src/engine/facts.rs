//! The facts that each [`EngineKind`](super::EngineKind) has to state. Each `NONE` claims no capability.

use serde_json::Value;

/// The paths on which an engine reads the `cache_salt` field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Salts {
    /// The paths on which the salt partitions the prefix cache.
    pub honored: &'static [&'static str],
    /// The paths on which that depends on a version or model that the engine does not reveal.
    pub uncertain: &'static [&'static str],
}

impl Salts {
    pub(super) const NONE: Self = Self {
        honored: &[],
        uncertain: &[],
    };
}

/// How a request selects one of an engine's data-parallel ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ranks {
    /// The paths on which the engine reads the header `x-data-parallel-rank`.
    pub header_paths: &'static [&'static str],
    /// The paths on which the engine reads only a field of the body, each with the name of that field.
    pub body_fields: &'static [(&'static str, &'static str)],
}

impl Ranks {
    pub(super) const NONE: Self = Self {
        header_paths: &[],
        body_fields: &[],
    };

    /// Returns the field that must hold the rank in a request for `path`, if the header is not enough.
    #[must_use]
    pub fn body_field(&self, path: &str) -> Option<&'static str> {
        let (_, field) = self.body_fields.iter().find(|(known, _)| *known == path)?;
        Some(field)
    }
}

/// The metrics that show that an engine is computing. Request counts never do, because they change in a stalled engine
/// too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The counter that grows with every generated token. Without one, unchanged metrics cannot prove a stall.
    pub token_counter: Option<&'static str>,
    /// The series that change during a long prefill, while that counter stands still.
    pub prefill_series: &'static [&'static str],
}

impl Progress {
    pub(super) const NONE: Self = Self {
        token_counter: None,
        prefill_series: &[],
    };
}

/// How an engine lists its models in `/v1/models`, and how requests name them.
#[derive(Clone, Copy, Debug)]
pub struct Listing {
    /// The `owned_by` values that identify the engine.
    pub owners: &'static [&'static str],
    /// JSON pointers to the context length in an entry.
    pub context_fields: &'static [&'static str],
    /// Returns the further names that the engine accepts for an entry.
    pub(super) aliases: fn(&Value) -> Vec<&str>,
    /// Maps all spellings of a name to the same string. `None` if the engine compares names exactly.
    pub normalize: Option<fn(&str) -> String>,
    /// The values of `status.value` with which a listed model rejects requests.
    pub unserved_states: &'static [&'static str],
    /// Whether the engine can run without any model. Otherwise, an empty list says nothing about what it serves.
    pub can_be_empty: bool,
}

impl Listing {
    pub(super) const NONE: Self = Self {
        owners: &[],
        context_fields: &[],
        aliases: |_| Vec::new(),
        normalize: None,
        unserved_states: &[],
        can_be_empty: false,
    };
}

/// Whether an engine reports a piece of information.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reported {
    /// It does with default settings.
    Always,
    /// It does under this condition, which is in Markdown.
    If(&'static str),
    /// It does not, or Covey cannot read it.
    Never,
}

/// What an engine reports about its load and its cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reports {
    /// The cached tokens of a request, in its response.
    pub cached_tokens: Reported,
    /// The numbers of running and waiting requests.
    pub requests: Reported,
    /// The fraction of the KV cache that running requests occupy.
    pub kv_usage: Reported,
    /// The tokens that were looked up in the prefix cache, and those that were found.
    pub cache_counters: Reported,
    /// The size of the GPU's KV cache.
    pub cache_size: Reported,
    /// The size of the KV cache in host memory.
    pub host_cache_size: Reported,
    /// The context length.
    pub context_length: Reported,
    /// The number of requests that the engine runs at once.
    pub slots: Reported,
    /// A start time or a counter that reveals restarts.
    pub restarts: Reported,
    /// KV events.
    pub events: Reported,
    /// The endpoints of its KV events.
    pub event_endpoints: Reported,
}

impl Reports {
    pub(super) const NONE: Self = Self {
        cached_tokens: Reported::Never,
        requests: Reported::Never,
        kv_usage: Reported::Never,
        cache_counters: Reported::Never,
        cache_size: Reported::Never,
        host_cache_size: Reported::Never,
        context_length: Reported::Never,
        slots: Reported::Never,
        restarts: Reported::Never,
        events: Reported::Never,
        event_endpoints: Reported::Never,
    };

    /// Returns whether the engine can supply the metrics against which admission control checks its KV budget.
    #[must_use]
    pub fn can_support_feedback(&self) -> bool {
        ![self.requests, self.kv_usage, self.cache_counters].contains(&Reported::Never)
    }
}
