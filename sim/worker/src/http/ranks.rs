//! [`Ranks`]: a worker's data-parallel ranks, each of which is a separate engine.
//!
//! As in vLLM, a request header selects the rank, and the default is the least loaded one. Unlike vLLM, this worker
//! rejects a non-numeric header, because that indicates a bug in the gateway.

use std::sync::Arc;

use axum::http::HeaderMap;

use super::driver::{Driver, Fault};
use super::error::ApiError;

/// Header that selects a rank.
const RANK_HEADER: &str = "x-data-parallel-rank";
/// How many running requests a waiting request counts as when comparing load.
const WAITING_WEIGHT: usize = 4;

/// The engines, indexed by rank. Never empty.
pub(super) struct Ranks(Vec<Arc<Driver>>);

impl Ranks {
    pub(super) const fn new(drivers: Vec<Arc<Driver>>) -> Self {
        Self(drivers)
    }

    pub(super) fn all(&self) -> &[Arc<Driver>] {
        &self.0
    }

    pub(super) fn first(&self) -> &Driver {
        &self.0[0]
    }

    pub(super) fn are_idle(&self) -> bool {
        (0..self.0.len()).all(|rank| self.load(rank) == 0)
    }

    /// Injects a fault into every rank, even if it fails for some. Returns whether it succeeded for all of them.
    pub(super) fn apply_to_all(&self, fault: Fault) -> bool {
        let mut succeeded = true;
        for driver in &self.0 {
            succeeded &= driver.apply(fault);
        }
        succeeded
    }

    /// Returns the rank that the request header asks for, if any. Fails with status 400 if there is no such rank.
    pub(super) fn requested(&self, headers: &HeaderMap) -> Result<Option<usize>, ApiError> {
        let Some(value) = headers.get(RANK_HEADER) else {
            return Ok(None);
        };

        if let Ok(text) = value.to_str()
            && let Ok(rank) = text.trim().parse::<usize>()
            && rank < self.0.len()
        {
            return Ok(Some(rank));
        }

        let last = self.0.len() - 1;
        let message = format!("{RANK_HEADER} is {value:?}: the rank must be between 0 and {last}");
        Err(ApiError::bad_request(RANK_HEADER, &message))
    }

    /// Returns the [requested](Self::requested) rank, or else the least loaded one, together with its engine.
    pub(super) fn select(&self, headers: &HeaderMap) -> Result<(usize, &Arc<Driver>), ApiError> {
        let rank = match self.requested(headers)? {
            Some(rank) => rank,
            None => (0..self.0.len())
                .min_by_key(|rank| self.load(*rank))
                .unwrap_or(0),
        };
        Ok((rank, &self.0[rank]))
    }

    fn load(&self, rank: usize) -> usize {
        let stats = self.0[rank].stats();
        stats.waiting * WAITING_WEIGHT + stats.running
    }
}
