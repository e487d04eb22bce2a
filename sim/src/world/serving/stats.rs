//! The results, settings and problems that each gateway sends to its peers. The dashboard shows them.

use std::sync::Arc;
use std::time::Duration;

use covey_crdt::id::{ModelName, WorkerId};
use covey_mesh::input::{RoutingStats, short_text};
use covey_router::Router;
use covey_status::own::{Ended, OwnProblems, OwnResults, shared_settings};

use super::super::World;

/// The counters and problems of one gateway.
#[derive(Default)]
pub(super) struct Stats {
    /// The sums over all pools.
    sums: RoutingStats,
    results: OwnResults,
    problems: OwnProblems,
}

impl Stats {
    /// Counts a request that has ended. `worker` has generated its response.
    pub(super) fn count(
        &mut self,
        router: &Router,
        model: &str,
        worker: Option<&WorkerId>,
        mut ended: Ended<'_>,
    ) {
        let model = ModelName::new(model).expect("the plan is checked");
        ended.slo = router.config().slo_of(&model);
        self.results.count(Some(&model), &ended);
        let Some((decision, worker)) = ended.decision.zip(worker) else {
            return;
        };
        let attempt = Ended {
            waited: Duration::ZERO,
            first_token: ended.first_token.map(|it| it.saturating_sub(ended.waited)),
            duration: ended.duration.saturating_sub(ended.waited),
            ..ended
        };
        self.results.count_attempt(worker, &attempt);
        let (sums, name) = (&mut self.sums, decision.outcome.name());
        match sums.outcomes.iter_mut().find(|(known, _)| known == name) {
            Some((_, count)) => *count += 1,
            None => sums.outcomes.push((name.to_owned(), 1)),
        }
        if let Some(cached_tokens) = ended.cached_tokens {
            sums.measured += 1;
            sums.prompt_tokens += ended.prompt_tokens.unwrap_or(0);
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
            batches: stats.results.batches(router),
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
