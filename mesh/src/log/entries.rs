//! [`LogSet`]: the bookkeeping for a collection of op logs. Gateway logs and KV event feeds both use it.
//!
//! A log is a numbered sequence of ops with one writer at a time. The caller applies ops strictly in order, and the
//! *head* is the position of the last applied op. For each log, the set tracks:
//!
//! - *Retained* ops, which were applied and are kept for a while so that peers can pull them.
//! - *Held* ops, which were received but cannot be applied yet, for example because they follow a gap.
//! - *Claims*, which are peers' reports that they are ahead of this node. Claims say where to pull from.
//!
//! Retained ops are limited by size and age, and held ops by size (I9). A retained op does not keep the block hashes
//! that it refers to. A peer that needs hashes which were already freed falls back to a repair session.

use std::collections::{BTreeMap, VecDeque};
use std::hash::Hash;
use std::time::Duration;

use bytes::Bytes;
use covey_crdt::id::ReplicaId;
use covey_crdt::mutant;
use covey_crdt::table::{SortedTable, Table};

use crate::limits::{HELD_AGE_MAX, LOGS_MAX, PULL_GRACE};
use crate::time::MonoTime;

/// An applied op that is kept to serve pulls.
#[derive(Clone, Debug)]
pub(crate) struct Retained<P> {
    /// The log's position after this op.
    pub(crate) position: P,
    /// The encoded op.
    pub(crate) bytes: Bytes,
    /// Whether the op resets the log's state, and can therefore be applied without the ops before it.
    pub(crate) resets_state: bool,
    /// For a placement, how many blocks at the end of its chain were new to its writer.
    pub(crate) new_blocks: u32,
    pub(crate) applied_at: MonoTime,
}

#[derive(Clone, Debug)]
struct Held<T> {
    op: T,
    encoded_len: usize,
}

#[derive(Clone, Debug)]
struct Log<P, T> {
    /// Consecutive applied ops, each with its serial number in [`LogSet::eviction_order`].
    retained: VecDeque<(u64, Retained<P>)>,
    /// The position just before the first retained op.
    base: Option<P>,
    held: BTreeMap<P, Held<T>>,
    /// The position of each peer that is ahead of this node.
    claims: BTreeMap<ReplicaId, P>,
    /// When this node fell behind. Set if and only if there are claims.
    behind_since: Option<MonoTime>,
    /// When the log was last pulled. Cleared when the pull turns out to have helped.
    pulled_at: Option<MonoTime>,
    /// When the head last advanced or `held` last became non-empty.
    progress_at: MonoTime,
}

impl<P: Ord, T> Log<P, T> {
    fn is_empty(&self) -> bool {
        self.retained.is_empty() && self.held.is_empty() && self.claims.is_empty()
    }

    /// Drops the claims that `head` has reached. Returns whether the log has just caught up with all peers.
    fn advance(&mut self, head: Option<&P>, now: MonoTime) -> bool {
        debug_assert_eq!(self.claims.is_empty(), self.behind_since.is_none());

        self.pulled_at = None;
        self.progress_at = now;
        if self.claims.is_empty() {
            return false;
        }

        if let Some(head) = head {
            self.claims.retain(|_, claimed| *claimed > *head);
        }

        let has_caught_up = self.claims.is_empty();
        if has_caught_up {
            self.behind_since = None;
        }
        has_caught_up
    }

    fn retained_index(&self, position: &P) -> Option<usize> {
        self.retained
            .binary_search_by(|(_, op)| op.position.cmp(position))
            .ok()
    }

    /// Returns the index of the first retained op to send to a peer at `peer_head`, or `None` if the retained ops
    /// cannot bring the peer up to date.
    fn resume_index(&self, peer_head: Option<&P>) -> Option<usize> {
        if let Some(index) = peer_head.and_then(|head| self.retained_index(head)) {
            return Some(index + 1);
        }
        if !self.retained.is_empty() && self.base.as_ref() == peer_head {
            return Some(0);
        }

        // The peer's next op is gone, but the peer can skip ahead to a later op that resets the state.
        self.retained.iter().rposition(|(_, op)| {
            op.resets_state && peer_head.is_none_or(|head| op.position > *head)
        })
    }

    /// Returns whether it is time to pull the ops that this log is missing.
    fn is_pull_due(&self, now: MonoTime, retry_timeout: Duration) -> bool {
        let push_may_still_arrive = self
            .behind_since
            .is_some_and(|since| now.since(since) < PULL_GRACE);
        let was_just_pulled = self
            .pulled_at
            .is_some_and(|at| now.since(at) < retry_timeout);
        !push_may_still_arrive && !was_just_pulled
    }
}

/// All logs of one kind. `Id` identifies a log, `P` is a position in it, and `T` is a held op.
#[derive(Clone, Debug)]
pub(crate) struct LogSet<Id, P, T> {
    logs: Table<Id, Log<P, T>>,
    /// The serial number and log of every retained op, oldest first. Entries for discarded ops are removed lazily.
    eviction_order: VecDeque<(u64, Id)>,
    last_serial: u64,
    retained_bytes: usize,
    held_bytes: usize,
    held_ops: u64,
    /// The logs that have claims.
    behind: SortedTable<Id, ()>,
    /// Whether a log may have become empty, in which case the next trim scans all logs to remove it.
    may_have_empty_logs: bool,
}

impl<Id, P, T> Default for LogSet<Id, P, T> {
    fn default() -> Self {
        Self {
            logs: Table::default(),
            eviction_order: VecDeque::new(),
            last_serial: 0,
            retained_bytes: 0,
            held_bytes: 0,
            held_ops: 0,
            behind: SortedTable::default(),
            may_have_empty_logs: false,
        }
    }
}

impl<Id: Clone + Hash + Ord, P: Ord + Clone, T> LogSet<Id, P, T> {
    fn get_or_create(&mut self, id: &Id, now: MonoTime) -> &mut Log<P, T> {
        self.logs.entry(id.clone()).or_insert_with(|| Log {
            retained: VecDeque::new(),
            base: None,
            held: BTreeMap::new(),
            claims: BTreeMap::new(),
            behind_since: None,
            pulled_at: None,
            progress_at: now,
        })
    }

    /// Retains an op that was just applied, and drops the claims that it satisfies.
    pub(crate) fn retain(&mut self, id: &Id, previous_head: Option<P>, op: Retained<P>) {
        self.last_serial += 1;
        let serial = self.last_serial;
        self.retained_bytes += op.bytes.len();
        self.eviction_order.push_back((serial, id.clone()));

        let log = self.get_or_create(id, op.applied_at);
        let has_caught_up = log.advance(Some(&op.position), op.applied_at);
        if log.retained.is_empty() {
            log.base = previous_head;
        }
        log.retained.push_back((serial, op));

        if has_caught_up {
            self.behind.remove(id);
        }
    }

    /// Records that a log skipped ahead to `head`, and drops the claims that this satisfies.
    pub(crate) fn advance(&mut self, id: &Id, head: Option<&P>, now: MonoTime) {
        let Some(log) = self.logs.get_mut(id) else {
            return;
        };

        let has_caught_up = log.advance(head, now);
        if has_caught_up {
            self.behind.remove(id);
            self.may_have_empty_logs = true;
        }
    }

    /// Returns the ops that bring a peer at `peer_head` up to date, or `None` if they are no longer retained.
    pub(crate) fn retained_after(
        &self,
        id: &Id,
        peer_head: Option<&P>,
    ) -> Option<impl Iterator<Item = &Retained<P>> + use<'_, Id, P, T>> {
        let log = self.logs.get(id)?;
        let start = log.resume_index(peer_head)?;
        Some(log.retained.iter().skip(start).map(|(_, op)| op))
    }

    /// Returns the IDs of all logs up to and including `last`.
    pub(crate) fn ids_up_to(&self, last: &Id) -> Vec<Id> {
        self.select(|id, _| id <= last)
    }

    /// Returns the IDs of the logs that match `predicate`, in ascending order.
    fn select(&self, predicate: impl Fn(&Id, &Log<P, T>) -> bool) -> Vec<Id> {
        let mut ids: Vec<Id> = self
            .logs
            .iter()
            .filter(|(id, log)| predicate(id, log))
            .map(|(id, _)| id.clone())
            .collect();
        ids.sort_unstable();
        ids
    }

    /// Returns whether `id` is a new log and the set is already full.
    fn exceeds_log_limit(&self, id: &Id) -> bool {
        self.logs.len() >= LOGS_MAX && !self.logs.contains_key(id)
    }

    /// Returns a log's retained ops at or after `position`.
    pub(crate) fn retained_from(
        &self,
        id: &Id,
        position: P,
    ) -> impl Iterator<Item = &Retained<P>> + use<'_, Id, P, T> {
        self.logs.get(id).into_iter().flat_map(move |log| {
            let start = log
                .retained
                .partition_point(|(_, op)| op.position < position);
            log.retained.range(start..).map(|(_, op)| op)
        })
    }

    /// Returns the last applied op, unless it is no longer retained.
    pub(crate) fn last_retained(&self, id: &Id) -> Option<&Retained<P>> {
        let (_, op) = self.logs.get(id)?.retained.back()?;
        Some(op)
    }

    pub(crate) fn retained_at(&self, id: &Id, position: &P) -> Option<&Retained<P>> {
        let log = self.logs.get(id)?;
        let (_, op) = &log.retained[log.retained_index(position)?];
        Some(op)
    }

    /// Discards a log's retained ops. Required when the log skips ahead, because retained ops must be consecutive.
    pub(crate) fn clear_retained(&mut self, id: &Id) {
        let Some(log) = self.logs.get_mut(id) else {
            return;
        };

        let ops = std::mem::take(&mut log.retained);
        log.base = None;
        self.may_have_empty_logs |= log.is_empty();
        self.retained_bytes -= ops.iter().map(|(_, op)| op.bytes.len()).sum::<usize>();
    }

    /// Removes a log with all its ops and claims.
    pub(crate) fn remove(&mut self, id: &Id) {
        self.clear_retained(id);
        self.remove_held_while(id, |_| true);
        self.behind.remove(id);
        self.logs.remove(id);
    }

    /// Holds a received op until it can be applied. Returns how many ops had to be dropped to stay within the limits,
    /// possibly including this one.
    pub(crate) fn hold(
        &mut self,
        now: MonoTime,
        id: &Id,
        position: P,
        op: T,
        encoded_len: usize,
        held_bytes_max: usize,
    ) -> u32 {
        if self.exceeds_log_limit(id) {
            return 1;
        }

        let log = self.get_or_create(id, now);
        if log.held.is_empty() {
            log.progress_at = now;
        }
        match log.held.insert(position, Held { op, encoded_len }) {
            Some(replaced) => self.held_bytes -= replaced.encoded_len,
            None => self.held_ops += 1,
        }
        self.held_bytes += encoded_len;

        // If the buffer overflowed, drop this log's newest ops, which are the furthest from being applied.
        let mut dropped = 0;
        while self.held_bytes > held_bytes_max && !mutant::is_active("held-ops-unbounded") {
            let Some((_, newest)) = self.logs.get_mut(id).and_then(|log| log.held.pop_last())
            else {
                break;
            };
            self.held_bytes -= newest.encoded_len;
            self.held_ops -= 1;
            self.may_have_empty_logs = true;
            dropped += 1;
        }
        dropped
    }

    pub(crate) fn held_at(&self, id: &Id, position: &P) -> Option<&T> {
        self.logs.get(id)?.held.get(position).map(|held| &held.op)
    }

    pub(crate) fn is_held(&self, id: &Id, position: &P) -> bool {
        self.held_at(id, position).is_some()
    }

    /// Discards any held ops up to and including `head`, and returns a copy of the first one that remains.
    pub(crate) fn next_held(&mut self, id: &Id, head: Option<&P>) -> Option<(P, T)>
    where
        T: Clone,
    {
        if self.logs.get(id)?.held.is_empty() {
            return None;
        }

        if let Some(head) = head {
            self.remove_held_while(id, |position| position <= head);
        }

        let (position, held) = self.logs.get(id)?.held.first_key_value()?;
        Some((position.clone(), held.op.clone()))
    }

    pub(crate) fn remove_held(&mut self, id: &Id, position: &P) {
        if let Some(log) = self.logs.get_mut(id)
            && let Some(held) = log.held.remove(position)
        {
            self.held_bytes -= held.encoded_len;
            self.held_ops -= 1;
            self.may_have_empty_logs = true;
        }
    }

    /// Removes a log's held ops in order, for as long as their position matches `predicate`.
    fn remove_held_while(&mut self, id: &Id, predicate: impl Fn(&P) -> bool) {
        let Some(log) = self.logs.get_mut(id) else {
            return;
        };

        while let Some(entry) = log.held.first_entry()
            && predicate(entry.key())
        {
            self.held_bytes -= entry.remove().encoded_len;
            self.held_ops -= 1;
        }
        self.may_have_empty_logs |= log.is_empty();
    }

    /// Records that `peer` has a log up to `position`, which is ahead of this node. An existing claim is never lowered.
    pub(crate) fn record_claim(&mut self, now: MonoTime, peer: ReplicaId, id: &Id, position: P) {
        if self.exceeds_log_limit(id) {
            return;
        }

        let log = self.get_or_create(id, now);
        let is_first_claim = log.claims.is_empty();
        log.behind_since.get_or_insert(now);

        let claimed = log.claims.entry(peer).or_insert_with(|| position.clone());
        if position > *claimed {
            *claimed = position;
        }

        if is_first_claim {
            self.behind.insert(id.clone(), ());
        }
    }

    /// Returns a peer's position in a log, if the peer is ahead of this node.
    pub(crate) fn claimed_position(&self, peer: ReplicaId, id: &Id) -> Option<&P> {
        self.logs.get(id)?.claims.get(&peer)
    }

    /// Returns whether any peer is ahead of this node in a log.
    pub(crate) fn is_behind(&self, id: &Id) -> bool {
        self.behind.get(id).is_some()
    }

    /// Returns the peers that are ahead of this node in a log, with their positions.
    pub(crate) fn claims(&self, id: &Id) -> impl Iterator<Item = (ReplicaId, &P)> {
        let claims = self.logs.get(id).into_iter().flat_map(|log| &log.claims);
        claims.map(|(peer, position)| (*peer, position))
    }

    /// Discards all of a peer's claims.
    pub(crate) fn forget_peer(&mut self, peer: ReplicaId) {
        let behind: Vec<Id> = self.behind.keys().cloned().collect();
        for id in behind {
            self.forget_claim(peer, &id);
        }
    }

    /// Discards a peer's claim for one log.
    pub(crate) fn forget_claim(&mut self, peer: ReplicaId, id: &Id) {
        // Only logs that are behind have claims.
        if self.behind.get(id).is_none() {
            return;
        }
        let Some(log) = self.logs.get_mut(id) else {
            return;
        };

        log.claims.remove(&peer);
        if log.claims.is_empty() {
            log.behind_since = None;
            self.may_have_empty_logs |= log.is_empty();
            self.behind.remove(id);
        }
    }

    /// Returns the logs to pull now. A pull that brought no progress is retried after `retry_timeout`.
    pub(crate) fn due_for_pull(&self, now: MonoTime, retry_timeout: Duration) -> Vec<Id> {
        let mut due = Vec::new();
        for id in self.behind.keys() {
            if let Some(log) = self.logs.get(id)
                && log.is_pull_due(now, retry_timeout)
            {
                due.push(id.clone());
            }
        }
        due
    }

    /// Starts the retry timer for a log that was just pulled, or stops it if `pulled_at` is `None`.
    pub(crate) fn set_pulled_at(&mut self, id: &Id, pulled_at: Option<MonoTime>) {
        if let Some(log) = self.logs.get_mut(id) {
            log.pulled_at = pulled_at;
        }
    }

    /// Frees retained ops that exceed the size or age limit, and empty logs.
    pub(crate) fn trim(&mut self, now: MonoTime, bytes_max: usize, age_max: Duration) {
        self.evict_retained(now, bytes_max, age_max);

        // Give back the memory that a burst of ops allocated.
        if self.eviction_order.capacity() > 4 * self.eviction_order.len() {
            self.eviction_order.shrink_to(2 * self.eviction_order.len());
        }

        if std::mem::take(&mut self.may_have_empty_logs) {
            self.logs.retain(|_, log| !log.is_empty());
        }
    }

    /// Evicts the oldest retained ops across all logs, until the rest are within the size and age limits.
    fn evict_retained(&mut self, now: MonoTime, bytes_max: usize, age_max: Duration) {
        while let Some((serial, id)) = self.eviction_order.front() {
            // An entry that does not match its log's oldest op refers to an op that was already discarded.
            if let Some(log) = self.logs.get_mut(id)
                && let Some((oldest_serial, op)) = log.retained.front()
                && oldest_serial == serial
            {
                if self.retained_bytes <= bytes_max && now.since(op.applied_at) < age_max {
                    break;
                }

                self.retained_bytes -= op.bytes.len();
                log.base = Some(op.position.clone());
                log.retained.pop_front();
                if log.is_empty() {
                    self.logs.remove(id);
                }
            }

            self.eviction_order.pop_front();
        }
    }

    /// Drops the held ops of logs that have made no progress for [`HELD_AGE_MAX`], if no peer can supply the log, or if
    /// its first held op `is_early`.
    ///
    /// An early op may come from a mesh time that its writer has abandoned, and peers may have skipped it in a repair.
    /// Only a new pull reveals that, and a log is never pulled for ops that it holds.
    pub(crate) fn drop_stalled_held_ops(&mut self, now: MonoTime, is_early: impl Fn(&T) -> bool) {
        if self.held_ops == 0 {
            return;
        }

        let stalled = self.select(|_, log| {
            let Some(first) = log.held.values().next() else {
                return false;
            };
            let is_stalled = now.since(log.progress_at) >= HELD_AGE_MAX;
            is_stalled && (log.claims.is_empty() || is_early(&first.op))
        });
        for id in stalled {
            self.remove_held_while(&id, |_| true);
        }
    }

    pub(crate) fn ids_with_held_ops(&self) -> Vec<Id> {
        if self.held_ops == 0 {
            return Vec::new();
        }
        self.select(|_, log| !log.held.is_empty())
    }

    /// Returns how many ops are held for one log.
    pub(crate) fn held_ops_in(&self, id: &Id) -> u64 {
        self.logs.get(id).map_or(0, |log| log.held.len() as u64)
    }

    /// Returns how long a log has been behind some peer, or `None` if it is up to date.
    pub(crate) fn behind_for(&self, now: MonoTime, id: &Id) -> Option<Duration> {
        let since = self.logs.get(id)?.behind_since?;
        Some(now.since(since))
    }

    /// Returns each log in which `peer` is ahead, with the peer's position and the time since this node fell
    /// behind.
    pub(crate) fn claims_by(
        &self,
        now: MonoTime,
        peer: ReplicaId,
    ) -> impl Iterator<Item = (&Id, &P, Duration)> {
        self.behind.keys().filter_map(move |id| {
            let log = self.logs.get(id)?;
            let position = log.claims.get(&peer)?;
            let behind_for = log
                .behind_since
                .map_or(Duration::ZERO, |since| now.since(since));
            Some((id, position, behind_for))
        })
    }

    pub(crate) const fn retained_bytes(&self) -> usize {
        self.retained_bytes
    }

    pub(crate) const fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    pub(crate) const fn held_ops(&self) -> u64 {
        self.held_ops
    }

    /// Returns whether any log has held ops or is behind a peer.
    pub(crate) fn is_incomplete(&self) -> bool {
        self.held_ops > 0 || self.behind.keys().len() > 0
    }
}
