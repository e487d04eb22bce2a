//! Progress of feeds: the caches that replicas must contain, and the feeds that are not up to date.

use covey_mesh::feed::FeedHealth;
use covey_mesh::feed::Role;

use super::super::World;
use super::super::checks::INCARNATIONS_MAX;
use crate::check::invariants::{EngineStates, ExactClaim};

impl World {
    /// Returns the subscribers that report an exact state, and the caches of all engines.
    pub(in crate::world) fn claims_and_engines(&self) -> (Vec<ExactClaim>, EngineStates<'_>) {
        let Some(feeds) = &self.feeds else {
            return (Vec::new(), EngineStates::default());
        };
        let subscribers = feeds
            .subscribers
            .iter()
            .flat_map(|(worker, subscribers)| subscribers.iter().map(move |of| (*worker, of)));
        let claims = subscribers
            .filter(|(_, (_, subscriber))| subscriber.inner.state().health == FeedHealth::Exact);
        let claims = claims.filter_map(|(worker, (node, subscriber))| {
            let key = subscriber.inner.key()?;
            let blocks = subscriber
                .inner
                .cache()
                .contents()
                .iter()
                .flat_map(|net| net.added_blocks().map(|block| (net.lane, block)))
                .collect();
            let name = self.slots[*node].name.to_string();
            Some(ExactClaim {
                name,
                worker: self.worker_ids.get(worker),
                key,
                blocks,
            })
        });
        let engines = feeds
            .processes
            .iter()
            .map(|(worker, processes)| (worker.clone(), &processes[..]));
        (claims.collect(), EngineStates::new(engines))
    }

    /// Describes the subscribers of a worker.
    fn describe_subscribers(&self, worker: usize) -> Vec<String> {
        let id = self.worker_ids.get(worker);
        let subscribers = self
            .feeds
            .iter()
            .filter_map(|feeds| feeds.subscribers.get(&worker))
            .flatten();
        let describe = |(node, subscriber): (&usize, &super::SimSubscriber)| {
            let (slot, inner) = (&self.slots[*node], &subscriber.inner);
            let role = slot
                .node
                .as_ref()
                .map_or(Role::Off, |node| node.feed_role(&id));
            let (phase, key) = (
                inner.state().health,
                inner.key().map(|key| (key.generation, key.position)),
            );
            format!("{} {role:?} {phase:?} {key:?}", slot.name)
        };
        subscribers.map(describe).collect()
    }

    /// Returns a description of a feed that is not up to date after the faults, or an empty text.
    pub(in crate::world) fn outdated_feed(&self) -> String {
        let Some(feeds) = &self.feeds else {
            return String::new();
        };
        for (worker, engine) in self.engines.iter().enumerate() {
            // Gateways ignore boot IDs that change too often.
            if engine.is_disturbed || engine.incarnations() > INCARNATIONS_MAX {
                continue;
            }
            let id = self.worker_ids.get(worker);
            let cache = feeds.cache(&id).expect("every worker has an engine");
            let held = cache.at(cache.position()).expect("the present state");
            for (_, slot, node) in self.nodes().filter(|(nth, _, _)| self.is_healthy(*nth)) {
                let feed = node.replica().feed(&id);
                if feed.is_none_or(|feed| feed.key.position != cache.position() || !feed.is_last) {
                    let at =
                        feed.map(|feed| (feed.key.generation, feed.key.position, feed.is_last));
                    let (name, position, subscribers) = (
                        &slot.name,
                        cache.position(),
                        self.describe_subscribers(worker),
                    );
                    return format!(
                        "{name} has the feed of {id} at {at:?}, not at {position}; subscribers: {subscribers:?}"
                    );
                }
                let sets = feed.into_iter().flat_map(|feed| feed.lanes());
                if !sets
                    .flat_map(|((_, lane), set)| {
                        set.blocks(node.replica().chains())
                            .map(|block| (*lane, block))
                    })
                    .all(|block| held.contains(&block))
                {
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
