//! [`PoolCounters`]: the results of a gateway's requests by pool, as it sends them to the other gateways.
//!
//! Readers subtract successive reports, so a counter never shrinks and never moves to another name. The metrics by
//! model cannot serve here: they drop the series of removed adapters, and have coarser buckets.

use std::time::Duration;

use covey_crdt::id::ModelName;
use covey_mesh::input::{FIRST_TOKEN_BOUNDS_MS, ModelStats, short_text};
use covey_mesh::limits::SUMMARY_MODELS_MAX;
use covey_router::fleet::ModelCard;
use covey_router::{ANY_MODEL, Decision};

use crate::results::OTHER_MODELS;

/// Largest length of a prompt. A worker that reports any number must not saturate the sums.
const PROMPT_TOKENS_MAX: u64 = 1 << 30;

/// A request that has ended.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ended<'a> {
    /// The decision for the worker that has computed its prompt.
    pub decision: Option<&'a Decision>,
    /// The cause, if it has failed without a fault of its client.
    pub error: Option<&'a str>,
    /// Time to the first token of a stream.
    pub first_token: Option<Duration>,
    /// Length of its prompt in tokens.
    pub prompt_tokens: Option<u64>,
    /// The part of it that the worker has reported as cached.
    pub cached_tokens: Option<u64>,
}

impl Ended<'_> {
    /// Returns the cached tokens that the gateway knew of only through other gateways.
    #[must_use]
    pub fn through_mesh_tokens(&self) -> u64 {
        let predicted = self.decision.map_or(0, |it| it.through_mesh_tokens);
        predicted.min(self.cached_tokens.unwrap_or(0))
    }

    fn stats(&self) -> ModelStats {
        let mut stats = ModelStats {
            requests: 1,
            failed: u64::from(self.error.is_some()),
            last_error: self.error.map(short_text).unwrap_or_default(),
            ..ModelStats::default()
        };
        if let Some(time) = self.first_token {
            let is_exceeded = |ms: &u64| Duration::from_millis(*ms) < time;
            stats.first_token[FIRST_TOKEN_BOUNDS_MS.partition_point(is_exceeded)] = 1;
        }
        if let Some((prompt, cached)) = self.prompt_tokens.zip(self.cached_tokens) {
            stats.prompt_tokens = prompt.min(PROMPT_TOKENS_MAX);
            stats.cached_tokens = cached.min(stats.prompt_tokens);
            stats.through_mesh_tokens = self.through_mesh_tokens().min(stats.cached_tokens);
        }
        if let Some(decision) = self.decision
            && let Some(shadow) = &decision.shadow
        {
            stats.shadow_prompt_tokens = decision.prompt_tokens;
            stats.shadow_selected_tokens = shadow.selected_tokens.min(decision.prompt_tokens);
            stats.shadow_mesh_tokens = shadow.predicted_tokens.min(decision.prompt_tokens);
        }
        stats
    }
}

/// The counters of the first pools that had requests, and one sum for all others.
#[derive(Debug, Default)]
pub struct PoolCounters {
    pools: Vec<(Option<ModelName>, ModelStats)>,
    /// Index of the pool of the last request.
    last: usize,
}

impl PoolCounters {
    /// Counts a request for the pool of a base model. `None` stands for a gateway without pools.
    pub fn count(&mut self, pool: Option<&ModelName>, ended: &Ended<'_>) {
        let known = (self.pools.iter()).position(|(name, _)| name.as_ref() == pool);
        self.last = known.unwrap_or_else(|| self.insert(pool));
        self.pools[self.last].1.add(&ended.stats());
    }

    /// Counts a request that was rejected before its model was read. It counts for the pool of the previous request, so
    /// each pool gets its share of an overload.
    pub fn count_unread(&mut self, ended: &Ended<'_>) {
        match self.pools.get_mut(self.last) {
            Some((_, stats)) => stats.add(&ended.stats()),
            None => self.count(None, ended),
        }
    }

    /// Returns all counters.
    #[must_use]
    pub fn stats(&self) -> Vec<ModelStats> {
        self.pools.iter().map(|(_, stats)| stats.clone()).collect()
    }

    /// Returns the index of the counters for a pool without its own ones.
    fn insert(&mut self, pool: Option<&ModelName>) -> usize {
        if self.pools.len() < SUMMARY_MODELS_MAX {
            let name = match pool {
                _ if self.pools.len() + 1 == SUMMARY_MODELS_MAX => OTHER_MODELS.to_owned(),
                Some(pool) => ModelCard::base(pool).id(),
                None => ANY_MODEL.to_owned(),
            };
            let model = short_text(&name);
            // Readers find the earlier counters by name. A gateway without pools and the pool of any model have the
            // same one.
            if let Some(nth) = self.pools.iter().position(|(_, it)| it.model == model) {
                self.pools[nth].0 = pool.cloned();
                return nth;
            }
            let stats = ModelStats {
                model,
                ..ModelStats::default()
            };
            self.pools.push((pool.cloned(), stats));
        }
        self.pools.len() - 1
    }
}

#[cfg(test)]
mod tests {
    use covey_mesh::input::RoutingStats;

    use super::*;

    #[test]
    fn many_pools_and_absurd_reports_give_valid_counters_that_lose_no_request() {
        let mut counters = PoolCounters::default();
        let ended = Ended {
            error: Some("a\nb"),
            first_token: Some(Duration::MAX),
            prompt_tokens: Some(u64::MAX),
            cached_tokens: Some(u64::MAX),
            ..Ended::default()
        };
        for nth in (0..100).chain(0..100) {
            let name = ModelCard::name_of(&format!("model-{nth}"));
            counters.count(name.as_ref(), &ended);
        }
        let stats = RoutingStats {
            models: counters.stats(),
            ..RoutingStats::default()
        };
        assert!(stats.is_valid());
        let (other, named) = stats.models.split_last().expect("some pools");
        assert!(named.iter().all(|pool| pool.requests == 2));
        assert_eq!(
            (other.model.as_str(), other.requests),
            (OTHER_MODELS, 2 * (100 - named.len() as u64))
        );
    }

    /// Hazard: readers subtract the counters of two equal names, and count old failures again each second.
    #[test]
    fn requests_before_and_after_the_pool_of_any_model_exists_have_one_name() {
        let mut counters = PoolCounters::default();
        let any = ModelCard::name_of(ANY_MODEL).expect("a name");
        for pool in [None, Some(&any), None, Some(&any)] {
            counters.count(pool, &Ended::default());
        }
        let stats = counters.stats();
        assert_eq!((stats.len(), stats[0].requests), (1, 4));
    }
}
