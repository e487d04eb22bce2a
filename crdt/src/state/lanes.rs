//! [`Lanes`]: the holders of one worker, by keyspace and lane.
//!
//! Most workers have one holder. A list finds it with fewer cache misses than a tree, and without a copy of its key.

use std::sync::Arc;

use crate::keyspace::Keyspace;
use crate::lane::LaneId;

/// A holder within one worker.
pub type LaneKey = (Arc<Keyspace>, LaneId);

/// A value for each holder of a worker, in canonical order.
#[derive(Clone, Debug)]
pub(crate) struct Lanes<T>(Vec<(LaneKey, T)>);

impl<T> Lanes<T> {
    fn position(&self, keyspace: &Arc<Keyspace>, lane: LaneId) -> Option<usize> {
        self.0
            .iter()
            .position(|(key, _)| key.1 == lane && key.0 == *keyspace)
    }

    pub(crate) fn get(&self, keyspace: &Arc<Keyspace>, lane: LaneId) -> Option<&T> {
        self.position(keyspace, lane).map(|nth| &self.0[nth].1)
    }

    pub(crate) fn get_mut(&mut self, keyspace: &Arc<Keyspace>, lane: LaneId) -> Option<&mut T> {
        self.position(keyspace, lane).map(|nth| &mut self.0[nth].1)
    }

    /// Adds the value of a new holder.
    pub(crate) fn insert(&mut self, key: LaneKey, value: T) -> &mut T {
        let nth = self.0.partition_point(|(other, _)| *other < key);
        self.0.reserve_exact(1);
        &mut self.0.insert_mut(nth, (key, value)).1
    }

    pub(crate) fn remove(&mut self, keyspace: &Arc<Keyspace>, lane: LaneId) -> Option<T> {
        self.position(keyspace, lane)
            .map(|nth| self.0.remove(nth).1)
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
