//! [`EngineReading`] is the part of an engine's metrics that is followed over time.

use covey_mesh::input::counted_restarts;
use covey_router::engine::Report;

use crate::results::counts::fraction;

/// Earlier start times cannot be Unix times of running engines.
const START_MS_MIN: u64 = 1_000_000_000_000;

/// The values in an engine's latest metrics whose changes matter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EngineReading {
    /// Identifies the engine's process. `None` if the engine does not reveal its restarts.
    pub(crate) boot_id: Option<String>,
    pub(crate) cache: Option<CacheCounters>,
    pub(crate) is_prefix_caching_off: bool,
    pub(crate) block_tokens: Option<u32>,
    pub(crate) context_tokens: Option<u64>,
}

/// The prompt tokens that an engine looked up in its prefix cache, and those that it found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CacheCounters {
    pub(crate) queried_tokens: u64,
    pub(crate) hit_tokens: u64,
}

impl From<Report> for EngineReading {
    fn from(report: Report) -> Self {
        let hit_tokens = report
            .hits
            .device_tokens
            .saturating_add(report.hits.loaded_tokens);
        Self {
            cache: report.queried_tokens.map(|queried_tokens| CacheCounters {
                queried_tokens,
                hit_tokens,
            }),
            is_prefix_caching_off: report.is_prefix_caching_off,
            block_tokens: report.block_tokens,
            context_tokens: None,
            // A restart count misses an engine that keeps crashing before its first request.
            boot_id: counted_restarts(&report.boot_id)
                .is_none()
                .then_some(report.boot_id),
        }
    }
}

impl EngineReading {
    /// Returns the Unix time at which the engine's process started, if its boot ID is that.
    pub(crate) fn start_ms(&self) -> Option<u64> {
        let seconds: f64 = self.boot_id.as_ref()?.parse().ok()?;
        let start_ms = (seconds * 1e3) as u64;
        (start_ms >= START_MS_MIN).then_some(start_ms)
    }
}

impl CacheCounters {
    pub(crate) const fn plus(self, other: Self) -> Self {
        Self {
            queried_tokens: self.queried_tokens.saturating_add(other.queried_tokens),
            hit_tokens: self.hit_tokens.saturating_add(other.hit_tokens),
        }
    }

    pub(crate) fn hit_ratio(self) -> Option<f64> {
        fraction(self.hit_tokens, self.queried_tokens)
    }

    /// Returns the increase since an earlier reading, or `None` if the counters were reset.
    pub(crate) fn since(self, earlier: Self) -> Option<Self> {
        Some(Self {
            queried_tokens: self.queried_tokens.checked_sub(earlier.queried_tokens)?,
            hit_tokens: self.hit_tokens.checked_sub(earlier.hit_tokens)?,
        })
    }
}
