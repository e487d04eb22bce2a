//! [`Lookups`] draws the prompts with which the gateways' prefix indexes are checked (I8). This file also compares KV event
//! feeds with the engines' real caches (I7).
//!
//! A *feed* is a worker's cache content as replicated from its KV events. A *lane* is one attention group in one memory tier.

use covey_crdt::hash::BlockHash;
use covey_mesh::node::Node;
use covey_mesh::subscriber::FeedHealth;

use super::scene::Scene;
use crate::caches::{self, Prompt};
use crate::check::invariants::{EngineStates, ExactClaim, IndexedFeed, Query, ReadIndex};
use crate::kernel::Random;
use crate::scenario::Plan;
use crate::workload::Source;
use crate::world::findings::Findings;
use crate::world::hosts::Host;
use crate::world::traffic::RandomOps;

/// The number of lookups of each kind per index and check.
const QUERIES: usize = 4;
/// The number of prompts that a check looks up at each worker.
const PROMPTS: usize = 8;

/// The sources of random lookups.
pub(crate) struct Lookups {
    placements: RandomOps,
    feed_random: Random,
}

impl Lookups {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self {
            placements: RandomOps::for_lookups(plan),
            feed_random: Random::new(plan.seed, "event lookups"),
        }
    }

    /// Draws chains that may have been placed, requested or cached by an engine. Every second placed chain gets an unknown
    /// block appended, to test partial matches. Chains are cut off before any hash collision.
    pub(crate) fn queries(&mut self, scene: Scene) -> Vec<Query> {
        let mut queries = Vec::new();
        for index in 0..QUERIES {
            let placement = self.placements.placement();
            let mut chain = placement.chain.to_vec();
            if index % 2 == 1 {
                chain.push(BlockHash(index as u64));
            }
            chain.truncate(self.placements.collision_free_len(&chain));
            queries.push((placement.keyspace, chain));
        }

        queries.extend(scene.recent_queries.iter().cloned());
        if scene.feeds.is_some() {
            let chains = (0..QUERIES).map(|_| caches::random_chain(&mut self.feed_random));
            queries.extend(chains.map(|chain| (caches::keyspace(), chain)));
        }
        queries
    }

    /// Draws prompts that the engines may have computed. Returns `None` if the plan's workload has no such prompts.
    pub(crate) fn prompts(&mut self, plan: &Plan) -> Option<[Prompt; PROMPTS]> {
        let workload = plan.serving.as_ref().map(|serving| &serving.workload);
        let is_short = workload.is_none_or(|source| matches!(source, Source::Short { .. }));
        is_short.then(|| [(); PROMPTS].map(|()| caches::random_prompt(&mut self.feed_random)))
    }
}

/// Checks that the cache hits that a gateway's index predicts from each feed match those that the engine would really get.
pub(crate) fn check_predictions(
    (host, node): (&Host, &Node),
    index: &mut ReadIndex,
    engines: &EngineStates,
    prompts: &[Prompt],
) -> Findings {
    let mut findings = Findings::default();
    let mut hits = Vec::new();
    for (worker, feed) in node.replica().feeds() {
        let indexed = IndexedFeed {
            name: host.name.as_str(),
            worker,
            feed: &feed.expand(node.replica().chains()),
        };
        match index.check_reuse(indexed, engines, prompts) {
            Ok(found) => hits.extend(found),
            Err(violation) => findings.violations.push(violation),
        }
    }

    let is_limited = hits
        .iter()
        .any(|hit| (1..hit.shared_tokens).contains(&hit.device_tokens));
    let has_two_tiers = hits
        .iter()
        .any(|hit| hit.device_tokens > 0 && hit.host_tokens > 0);
    findings.count_if(is_limited, "hit-limited-by-lane");
    findings.count_if(has_two_tiers, "hit-in-two-tiers");
    findings
}

/// Returns the cache contents of every subscriber that claims to mirror its engine exactly.
pub(crate) fn exact_claims(scene: Scene) -> Vec<ExactClaim> {
    let mut claims = Vec::new();
    for host in scene.hosts {
        for (worker, subscription) in &host.subscriptions {
            let subscriber = &subscription.subscriber;
            if subscriber.state().health == FeedHealth::Exact
                && let Some(key) = subscriber.key()
            {
                let contents = subscriber.cache().contents();
                let blocks = contents
                    .iter()
                    .flat_map(|content| content.added_blocks().map(|block| (content.lane, block)));
                claims.push(ExactClaim {
                    name: host.name.to_string(),
                    worker: scene.fleet.ids.get(*worker),
                    key,
                    blocks: blocks.collect(),
                });
            }
        }
    }
    claims
}
