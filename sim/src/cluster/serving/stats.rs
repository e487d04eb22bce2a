//! The results of routing that each gateway counts and sends to its peers. The dashboard shows them.

use std::sync::Arc;

use covey::{Decision, Router};
use covey_mesh::input::RoutingStats;

use super::super::{Served, World};

/// Counts a request that has ended.
pub(super) fn count(stats: &mut RoutingStats, decision: &Decision, served: &Served) {
    let name = decision.outcome.name();
    match stats.outcomes.iter_mut().find(|(known, _)| known == name) {
        Some((_, count)) => *count += 1,
        None => stats.outcomes.push((name.to_owned(), 1)),
    }
    // Only a complete response reports its cached tokens.
    if !served.has_failed {
        stats.measured += 1;
        stats.prompt_tokens += u64::from(served.prompt_tokens);
        stats.predicted_tokens += decision.chosen.predicted_tokens;
        stats.cached_tokens += u64::from(served.cached_tokens);
    }
}

impl World {
    /// Returns the counters of a gateway that has a router.
    pub(super) fn routing_stats(&self, node: usize) -> Option<RoutingStats> {
        Some(RoutingStats {
            in_flight: self.requests_at(node) as u64,
            ..self.slots[node].gateway.as_ref()?.stats.clone()
        })
    }

    /// Returns the router of a gateway; for `None`, that of the first gateway that is not suspended.
    pub(in crate::cluster) fn router_of(&self, viewer: Option<usize>) -> Option<Arc<Router>> {
        let mut nodes =
            (0..self.slots.len()).filter(|node| viewer.is_none_or(|viewer| viewer == *node));
        nodes.find_map(|node| self.router(node))
    }
}
