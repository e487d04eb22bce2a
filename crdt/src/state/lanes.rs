//! [`Lanes`]: a small sorted map with one entry for each of a worker's caches (its *holders*).
//!
//! Most workers have a single holder. A linear search finds it with fewer CPU cache misses than a tree would, and
//! without cloning the key.

use std::sync::Arc;

use crate::keyspace::Keyspace;
use crate::lane::LaneId;

/// Identifies a holder within one worker.
pub type LaneKey = (Arc<Keyspace>, LaneId);

/// One value per holder, sorted by keyspace and lane.
#[derive(Clone, Debug)]
pub(crate) struct Lanes<T>(Vec<(LaneKey, T)>);

impl<T> Lanes<T> {
    fn position(&self, keyspace: &Arc<Keyspace>, lane: LaneId) -> Option<usize> {
        self.0.iter().position(|((entry_keyspace, entry_lane), _)| {
            *entry_lane == lane && entry_keyspace == keyspace
        })
    }

    pub(crate) fn get(&self, keyspace: &Arc<Keyspace>, lane: LaneId) -> Option<&T> {
        self.position(keyspace, lane).map(|index| &self.0[index].1)
    }

    pub(crate) fn get_mut(&mut self, keyspace: &Arc<Keyspace>, lane: LaneId) -> Option<&mut T> {
        self.position(keyspace, lane)
            .map(|index| &mut self.0[index].1)
    }

    /// Inserts the value for a holder that is not in the map yet.
    pub(crate) fn insert(&mut self, key: LaneKey, value: T) -> &mut T {
        let index = self.0.partition_point(|(other, _)| *other < key);
        self.0.reserve_exact(1);
        &mut self.0.insert_mut(index, (key, value)).1
    }

    pub(crate) fn remove(&mut self, keyspace: &Arc<Keyspace>, lane: LaneId) -> Option<T> {
        self.position(keyspace, lane)
            .map(|index| self.0.remove(index).1)
    }

    /// Removes and returns all entries.
    pub(crate) fn take(&mut self) -> Vec<(LaneKey, T)> {
        std::mem::take(&mut self.0)
    }

    pub(crate) const fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (&LaneKey, &T)> {
        self.0.iter().map(|(key, value)| (key, value))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (&LaneKey, &mut T)> {
        self.0.iter_mut().map(|(key, value)| (&*key, value))
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|(_, value)| value)
    }
}

impl<T> Default for Lanes<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}
