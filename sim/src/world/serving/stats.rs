//! The results, settings and problems that each gateway sends to its peers. The dashboard shows them.

use std::sync::Arc;
use std::time::Duration;

use covey_mesh::input::{RoutingStats, short_text};
use covey_router::{Decision, Router};
use covey_status::own::{Ended, OwnProblems, PoolCounters, shared_settings};

use super::super::{Served, World};

/// The counters and problems of one gateway.
#[derive(Default)]
pub(super) struct Stats {
    /// The sums over all pools.
    sums: RoutingStats,
    pools: PoolCounters,
    problems: OwnProblems,
}

impl Stats {
    /// Counts a request that has ended. `decision` is `None` if it has found no worker.
    pub(super) fn count(&mut self, router: &Router, decision: Option<&Decision>, served: &Served) {
        // These are the names that a real gateway has for the two faults.
        let fault = decision.map_or("no_worker", |_| "broken");
        let ended = Ended {
            decision,
            error: served.has_failed().then_some(fault),
            first_token: served.first_token_us.map(Duration::from_micros),
            prompt_tokens: Some(u64::from(served.prompt_tokens)),
            // Only a complete response reports its cached tokens.
            cached_tokens: (!served.has_failed()).then_some(u64::from(served.cached_tokens)),
        };
        let Some(decision) = decision else {
            return self.pools.count(router.config().models.first(), &ended);
        };
        self.pools.count(Some(&decision.model), &ended);
        let (sums, name) = (&mut self.sums, decision.outcome.name());
        match sums.outcomes.iter_mut().find(|(known, _)| known == name) {
            Some((_, count)) => *count += 1,
            None => sums.outcomes.push((name.to_owned(), 1)),
        }
        if let Some(cached_tokens) = ended.cached_tokens {
            sums.measured += 1;
            sums.prompt_tokens += u64::from(served.prompt_tokens);
            sums.predicted_tokens += decision.chosen.predicted_tokens;
            sums.cached_tokens += cached_tokens;
        }
    }
}

impl World {
    /// Returns the report of a gateway that has a router.
    pub(super) fn routing_stats(&mut self, node: usize) -> Option<RoutingStats> {
        let in_flight = self.requests_at(node) as u64;
        let gateway = self.slots[node].gateway.as_mut()?;
        let (router, stats) = (&gateway.router, &mut gateway.stats);
        let settings = shared_settings(&router.config()).into_iter();
        Some(RoutingStats {
            in_flight,
            models: stats.pools.stats(),
            settings: settings
                .map(|(name, value)| (name.into(), short_text(&value)))
                .collect(),
            problems: stats.problems.report(router, true, Vec::new()),
            ..stats.sums.clone()
        })
    }

    /// Returns the router of a gateway; for `None`, that of the first gateway that is not suspended.
    pub(in crate::world) fn router_of(&self, viewer: Option<usize>) -> Option<Arc<Router>> {
        let mut nodes =
            (0..self.slots.len()).filter(|node| viewer.is_none_or(|viewer| viewer == *node));
        nodes.find_map(|node| self.router(node))
    }
}
