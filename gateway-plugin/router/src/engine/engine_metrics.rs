//! [`EngineMetrics`] is what an embedding gateway knows about one of its workers.

use covey_crdt::id::BootId;
use http::HeaderMap;
use xxhash_rust::xxh3::xxh3_64;

use super::UNTRACKED;
use super::capacity::Offload;
use super::metrics::Metrics;
use super::report::{Report, Requests};

/// A worker's state at one moment. Every value is optional.
///
/// Admission control needs the cache size. With the request counts, the KV usage and the prefix cache counters, it also
/// checks its estimates against the engine.
#[derive(Clone, Debug)]
#[must_use]
pub struct EngineMetrics {
    pub(crate) report: Report,
    pub(crate) offload: Offload,
    /// See [`Metrics::context_cache_tokens`].
    pub(crate) context_cache_tokens: Option<u64>,
}

impl EngineMetrics {
    /// Parses the metrics page of vLLM, SGLang, TensorRT-LLM or llama.cpp. `rank` selects one data-parallel rank.
    ///
    /// Returns `None` if the page has no metrics that Covey knows.
    #[must_use]
    pub fn from_prometheus(page: &[u8], rank: Option<u16>) -> Option<Self> {
        let metrics = Metrics::from_response(&HeaderMap::new(), page)?;
        let report = metrics.report(rank);
        if report == Self::default().report {
            return None;
        }

        Some(Self {
            report,
            offload: metrics.offload(rank),
            context_cache_tokens: metrics.context_cache_tokens(),
        })
    }

    /// Identifies the engine's process, for example by its start time. All gateways must report the same value. When it
    /// changes, the mesh discards what it knew about the worker's cache.
    pub fn with_boot_id(mut self, id: &str) -> Self {
        self.report.boot_id = match BootId::new(id) {
            Ok(_) => id.to_owned(),
            Err(_) => format!("{:016x}", xxh3_64(id.as_bytes())),
        };
        self
    }

    /// Sets the KV cache size in tokens, or 0 if it is unknown. The mesh keeps the smallest size that any gateway has
    /// reported for a boot ID.
    pub fn with_cache_tokens(mut self, tokens: u64) -> Self {
        self.context_cache_tokens = None;
        self.report.capacity_tokens = (tokens > 0).then_some(tokens);
        self
    }

    /// Sets the engine's block size in tokens, or 0 if it is unknown.
    pub fn with_block_tokens(mut self, tokens: u32) -> Self {
        self.report.block_tokens = (tokens > 0).then_some(tokens);
        self
    }

    /// Sets the numbers of requests in the engine's batch and in its queue.
    pub fn with_requests(mut self, running: u32, waiting: u32) -> Self {
        self.report.requests = Some(Requests {
            running,
            waiting,
            ..Requests::default()
        });
        self
    }

    /// Sets the fraction of the KV cache that running requests occupy, from 0 to 1. Evictable blocks count as free.
    pub fn with_kv_usage(mut self, fraction: f64) -> Self {
        let is_valid = fraction >= 0.0;
        self.report.kv_usage_ppm = is_valid.then(|| (fraction.min(1.0) * 1e6).ceil() as u32);
        self
    }

    /// Sets how many prompt tokens the engine has looked up in its prefix cache since it started, and how many it found.
    pub const fn with_prefix_cache(mut self, queried_tokens: u64, hit_tokens: u64) -> Self {
        self.report.queried_tokens = Some(queried_tokens);
        self.report.prompt_tokens = queried_tokens;
        self.report.hits.device_tokens = hit_tokens;
        self
    }

    /// Sets the number of output tokens since the engine started.
    pub const fn with_generated_tokens(mut self, tokens: u64) -> Self {
        self.report.generated_tokens = tokens;
        self
    }

    /// Sets how often the engine has preempted a request since it started.
    pub const fn with_preemptions(mut self, count: u64) -> Self {
        self.report.preemptions = count;
        self
    }
}

impl Default for EngineMetrics {
    fn default() -> Self {
        Self {
            report: Report {
                boot_id: UNTRACKED.to_owned(),
                ..Report::default()
            },
            offload: Offload::Absent,
            context_cache_tokens: None,
        }
    }
}
