//! The feeds of a replica. A feed belongs to one incarnation of its worker: a higher one removes it (P1).
//!
//! Not here: the state of one feed (`feed`), logs of feeds (`covey-mesh`).

use super::replica::Replica;
use super::stored::{FeedGap, FeedState, StoredOp};
use crate::id::WorkerId;
use crate::lattice::Merged;
use crate::mutant;

impl Replica {
    /// Applies one op of a worker's feed. An op of an older incarnation or generation, or of a state that is already
    /// reached, has no effect (R1).
    ///
    /// # Errors
    /// [`FeedGap`] if the op before it is missing. Nothing changed.
    pub fn apply_feed(&mut self, op: &StoredOp) -> Result<Merged, FeedGap> {
        let worker = self.workers.get_mut(&op.worker);
        let is_replaced = worker
            .as_ref()
            .is_some_and(|worker| worker.has_replaced(&op.key.incarnation));
        if is_replaced || op.key.incarnation.is_removed() {
            return Ok(Merged::Unchanged);
        }
        let state = worker.and_then(|worker| worker.feed.as_mut());
        match state.filter(|state| state.key.incarnation == op.key.incarnation) {
            Some(state) if op.key <= state.key => Ok(Merged::Unchanged),
            Some(state)
                if !op.begins
                    && (state.precedes(&op.key) || mutant::is_active("feed-gap-applied")) =>
            {
                state.apply(&mut self.shared, op);
                Ok(Merged::Changed)
            }
            Some(state) if op.key.generation == state.key.generation => Err(FeedGap),
            _ if op.begins => Ok(self.install_feed(op)),
            _ => Err(FeedGap),
        }
    }

    /// Joins the whole state of a feed, which `op` begins: the state with the larger key remains.
    pub fn install_feed(&mut self, op: &StoredOp) -> Merged {
        let StoredOp { worker, key, .. } = op;
        if key.incarnation.is_removed() || self.is_replaced(worker, &key.incarnation) {
            return Merged::Unchanged;
        }
        let adopted = self.adopt(worker, &key.incarnation);
        let is_present = self
            .record(worker)
            .is_some_and(|record| record.incarnation == key.incarnation);
        if !is_present || self.feed(worker).is_some_and(|present| present.key >= *key) {
            return adopted;
        }
        let feed = &mut self
            .workers
            .get_mut(worker)
            .expect("the worker is present")
            .feed;
        *feed = Some(FeedState::begin(feed.take(), &mut self.shared, op));
        Merged::Changed
    }

    /// Returns a worker's feed, if its present incarnation has one.
    #[must_use]
    pub fn feed(&self, worker: &WorkerId) -> Option<&FeedState> {
        self.worker(worker)?.feed.as_ref()
    }

    /// Returns an op that begins the present state of a worker's feed, for another replica.
    #[must_use]
    pub fn whole_feed(&self, worker: &WorkerId) -> Option<StoredOp> {
        self.worker(worker)?
            .feed
            .as_ref()
            .map(|feed| feed.whole(worker, self.chains()))
    }

    /// Returns all feeds, in canonical order.
    pub fn feeds(&self) -> impl Iterator<Item = (&WorkerId, &FeedState)> {
        self.entries(None)
            .filter_map(|(id, worker)| Some((id, worker.feed.as_ref()?)))
    }

    /// Returns a feed that changed since it was last returned, with its state; `None` as its state if it has ended.
    pub fn next_changed_feed(&mut self) -> Option<(WorkerId, Option<&FeedState>)> {
        let id = self.shared.changed_feeds.pop_front()?;
        let state = self.feed(&id);
        Some((id, state))
    }
}
