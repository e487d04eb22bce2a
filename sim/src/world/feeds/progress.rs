//! Compares KV event feeds with the engines' real caches, for the invariant and convergence checks.
//!
//! A *feed* is a worker's cache content as replicated from its KV events, and its *position* counts the event batches
//! applied. A *subscriber* is the part of a gateway that receives those events. A *lane* is one attention group in one
//! memory tier.

use covey_crdt::stored::StoredKey;
use covey_mesh::subscriber::FeedHealth;
use covey_mesh::subscriber::Role;

use super::super::World;
use super::super::checks::INCARNATIONS_MAX;
use crate::check::invariants::{EngineStates, ExactClaim};

impl World {
    /// Returns the cache contents of every subscriber that claims to mirror its engine exactly, and the engines' cache
    /// histories to verify those claims against.
    pub(in crate::world) fn claims_and_engines(&self) -> (Vec<ExactClaim>, EngineStates<'_>) {
        let Some(feeds) = &self.feeds else {
            return (Vec::new(), EngineStates::default());
        };

        let mut claims = Vec::new();
        for (&worker, subscribers) in &feeds.subscribers {
            for (node, subscriber) in subscribers {
                if subscriber.inner.state().health != FeedHealth::Exact {
                    continue;
                }
                let Some(key) = subscriber.inner.key() else {
                    continue;
                };

                let blocks = subscriber
                    .inner
                    .cache()
                    .contents()
                    .iter()
                    .flat_map(|content| content.added_blocks().map(|block| (content.lane, block)))
                    .collect();
                let name = self.slots[*node].name.to_string();
                claims.push(ExactClaim {
                    name,
                    worker: self.worker_ids.get(worker),
                    key,
                    blocks,
                });
            }
        }

        let engines = feeds
            .processes
            .iter()
            .map(|(worker, processes)| (worker.clone(), &processes[..]));
        (claims, EngineStates::new(engines))
    }

    /// Describes the role, health and position of each of a worker's subscribers, for failure messages.
    fn describe_subscribers(&self, worker: usize) -> Vec<String> {
        let id = self.worker_ids.get(worker);
        let subscribers = self
            .feeds
            .iter()
            .filter_map(|feeds| feeds.subscribers.get(&worker))
            .flatten();

        let mut descriptions = Vec::new();
        for (node, subscriber) in subscribers {
            let slot = &self.slots[*node];
            let role = slot
                .node
                .as_ref()
                .map_or(Role::Off, |node| node.feed_role(&id));
            let health = subscriber.inner.state().health;
            let key = subscriber
                .inner
                .key()
                .map(|key| (key.generation, key.position));
            descriptions.push(format!("{} {role:?} {health:?} {key:?}", slot.name));
        }
        descriptions
    }

    /// Returns whether a healthy gateway's subscriber has started a generation that has not reached `feed` yet. A standby
    /// publishes it only after a delay, and the feed then starts over.
    fn has_unpublished_generation(&self, worker: usize, feed: &StoredKey) -> bool {
        let subscribers = self
            .feeds
            .iter()
            .filter_map(|feeds| feeds.subscribers.get(&worker))
            .flatten();

        subscribers
            .filter(|(node, _)| self.is_healthy(**node))
            .filter_map(|(_, subscriber)| subscriber.inner.key())
            .filter(|key| key.incarnation == feed.incarnation && !key.generation.is_first())
            .any(|key| key.generation > feed.generation)
    }

    /// Describes the first feed on a healthy gateway that has not caught up with its engine, or that contains blocks
    /// the engine does not have. Returns an empty string if all feeds are up to date.
    pub(in crate::world) fn outdated_feed(&self) -> String {
        let Some(feeds) = &self.feeds else {
            return String::new();
        };

        for (worker, engine) in self.engines.iter().enumerate() {
            // Gateways need not track an engine that flapped, was removed, or restarted too often.
            if engine.is_disturbed || engine.incarnations() > INCARNATIONS_MAX {
                continue;
            }
            let id = self.worker_ids.get(worker);
            let cache = feeds
                .cache(&id)
                .expect("every worker should have an engine");
            let cached = cache
                .at(cache.position())
                .expect("the cache should retain its current state");

            for (_, slot, node) in self.nodes().filter(|(index, _, _)| self.is_healthy(*index)) {
                let feed = node.replica().feed(&id);
                let is_up_to_date = feed.is_some_and(|feed| {
                    feed.key.position == cache.position()
                        && feed.is_last
                        && !self.has_unpublished_generation(worker, &feed.key)
                });
                if !is_up_to_date {
                    let progress =
                        feed.map(|feed| (feed.key.generation, feed.key.position, feed.is_last));
                    let name = &slot.name;
                    let position = cache.position();
                    let subscribers = self.describe_subscribers(worker);
                    return format!(
                        "{name}: the feed of {id} is at {progress:?}, not at {position}; subscribers: {subscribers:?}"
                    );
                }

                let mut lanes = feed.into_iter().flat_map(|feed| feed.lanes());
                let has_stale_block = lanes.any(|((_, lane), set)| {
                    set.blocks(node.replica().chains())
                        .any(|block| !cached.contains(&(*lane, block)))
                });
                if has_stale_block {
                    return format!(
                        "{} has blocks of {id} that the engine does not hold",
                        slot.name
                    );
                }
            }
        }
        String::new()
    }
}
