//! The data-parallel ranks of a worker, each with its own engine.
//!
//! As in vLLM, a header selects the rank of a request, and the least busy one is the default. In contrast to vLLM, a
//! header that is not a number is rejected, because the gateway that sends it has an error.

use std::sync::Arc;

use axum::http::HeaderMap;

use super::error::ApiError;
use super::host::Host;

/// Header that selects a rank.
const RANK_HEADER: &str = "x-data-parallel-rank";
/// Weight of a waiting request compared with a running one.
const WAITING_WEIGHT: usize = 4;

/// The engines in the order of their ranks, at least one.
pub(super) struct Ranks(Vec<Arc<Host>>);

impl Ranks {
    pub(super) const fn new(hosts: Vec<Arc<Host>>) -> Self {
        Self(hosts)
    }

    pub(super) fn all(&self) -> &[Arc<Host>] {
        &self.0
    }

    pub(super) fn first(&self) -> &Host {
        &self.0[0]
    }

    pub(super) fn are_idle(&self) -> bool {
        let mut all = self.0.iter().map(|host| host.stats());
        all.all(|stats| stats.running + stats.waiting == 0)
    }

    /// Returns the rank in the header; `None` without a header.
    ///
    /// # Errors
    /// If the rank does not exist.
    pub(super) fn named(&self, headers: &HeaderMap) -> Result<Option<usize>, ApiError> {
        let Some(given) = headers.get(RANK_HEADER) else {
            return Ok(None);
        };
        let rank = given
            .to_str()
            .ok()
            .and_then(|text| text.trim().parse().ok())
            .filter(|rank| *rank < self.0.len());
        let message = || {
            format!(
                "{RANK_HEADER} is {given:?}: this worker has the ranks 0 to {}",
                self.0.len() - 1
            )
        };
        rank.map(Some)
            .ok_or_else(|| ApiError::bad(RANK_HEADER, &message()))
    }

    /// Returns the rank for a request: the one in the header or the least busy one.
    ///
    /// # Errors
    /// If the rank in the header does not exist.
    pub(super) fn select(&self, headers: &HeaderMap) -> Result<(usize, &Arc<Host>), ApiError> {
        let load = |rank: &usize| {
            let stats = self.0[*rank].stats();
            stats.waiting * WAITING_WEIGHT + stats.running
        };
        let least_busy = || (0..self.0.len()).min_by_key(load).unwrap_or_default();
        let rank = self.named(headers)?.unwrap_or_else(least_busy);
        Ok((rank, &self.0[rank]))
    }
}
