//! Logs: numbered sequences of ops, each by one writer at a time. Gateways' ops and engines' feeds share this code.
//!
//! For each log, a [`LogSet`] retains applied ops for peers that missed them, holds received ops that follow a gap, and
//! records which peers have more. Ops are applied strictly in order by the caller.
//!
//! Retained ops keep no chains. If a pulled op needs a chain that was evicted and freed, a repair
//! session follows.
//!
//! Upholds I9: retained ops are bounded in bytes and age, held ops in bytes.

use std::collections::{BTreeMap, VecDeque};
use std::hash::Hash;

use bytes::Bytes;
use covey_crdt::id::ReplicaId;
use covey_crdt::mutant;
use covey_crdt::table::{SortedTable, Table};

use crate::input::MonoTime;
use crate::limits::{HELD_AGE_MS, LOGS_MAX, PULL_GRACE_MS};

/// An applied op.
#[derive(Clone, Debug)]
pub(crate) struct Retained<P> {
    /// Position of the log after the op.
    pub(crate) position: P,
    /// The encoded op.
    pub(crate) bytes: Bytes,
    /// Whether the op is complete without the ops before it.
    pub(crate) starts: bool,
    pub(crate) at: MonoTime,
}

/// One log.
#[derive(Clone, Debug)]
struct Log<P, T> {
    /// Applied ops without a gap, and the position before the first of them.
    retained: VecDeque<(u64, Retained<P>)>,
    base: Option<P>,
    /// Received ops that cannot be applied yet, and their encoded sizes.
    held: BTreeMap<P, (T, usize)>,
    /// Peers that have more of the log than this node.
    ahead: BTreeMap<ReplicaId, P>,
    /// Time since which some peer has more.
    missing_since: Option<MonoTime>,
    /// Time of the last pull without progress since.
    pulled_at: Option<MonoTime>,
    /// Time of the last progress, or of the first op that was held.
    progress_at: MonoTime,
}

impl<P: Ord, T> Log<P, T> {
    fn is_empty(&self) -> bool {
        self.retained.is_empty() && self.held.is_empty() && self.ahead.is_empty()
    }

    /// Records progress up to `head`. Returns whether this has removed the last claim of a peer.
    fn advance(&mut self, head: Option<&P>, now: MonoTime) -> bool {
        (self.pulled_at, self.progress_at) = (None, now);
        if self.ahead.is_empty() {
            return false;
        }
        self.ahead
            .retain(|_, claim| head.is_none_or(|head| *claim > *head));
        self.missing_since
            .take_if(|_| self.ahead.is_empty())
            .is_some()
    }
}

/// All logs of one kind. `Id` identifies a log, `P` is its position, `T` its op.
#[derive(Clone, Debug)]
pub(crate) struct LogSet<Id, P, T> {
    logs: Table<Id, Log<P, T>>,
    /// Retained ops of all logs, oldest first, by serial number.
    order: VecDeque<(u64, Id)>,
    serial: u64,
    retained_bytes: usize,
    held_bytes: usize,
    held_ops: u64,
    /// Logs of which some peer has more.
    behind: SortedTable<Id, ()>,
    /// Whether a log can have become empty since the last trim, which then visits all logs.
    may_have_empty: bool,
}

impl<Id, P, T> Default for LogSet<Id, P, T> {
    fn default() -> Self {
        Self {
            logs: Table::default(),
            order: VecDeque::new(),
            serial: 0,
            retained_bytes: 0,
            held_bytes: 0,
            held_ops: 0,
            behind: SortedTable::default(),
            may_have_empty: false,
        }
    }
}

impl<Id: Clone + Hash + Ord, P: Ord + Clone, T> LogSet<Id, P, T> {
    fn log(&mut self, id: &Id, now: MonoTime) -> &mut Log<P, T> {
        self.logs.entry(id.clone()).or_insert_with(|| Log {
            retained: VecDeque::new(),
            base: None,
            held: BTreeMap::new(),
            ahead: BTreeMap::new(),
            missing_since: None,
            pulled_at: None,
            progress_at: now,
        })
    }

    /// Retains an op that was just applied. `before` is the position before it.
    pub(crate) fn retain(&mut self, id: &Id, before: Option<P>, op: Retained<P>) {
        self.serial += 1;
        let serial = self.serial;
        self.retained_bytes += op.bytes.len();
        self.order.push_back((serial, id.clone()));
        let log = self.log(id, op.at);
        let has_caught_up = log.advance(Some(&op.position), op.at);
        if log.retained.is_empty() {
            log.base = before;
        }
        log.retained.push_back((serial, op));
        if has_caught_up {
            self.behind.remove(id);
        }
    }

    /// Removes claims that the log has reached.
    pub(crate) fn advanced(&mut self, id: &Id, head: Option<&P>, now: MonoTime) {
        if self
            .logs
            .get_mut(id)
            .is_some_and(|log| log.advance(head, now))
        {
            self.behind.remove(id);
            self.may_have_empty = true;
        }
    }

    /// Returns the retained ops that follow `after`, or the last start of the log if it is later. `None` if they are no
    /// longer retained.
    pub(crate) fn after(
        &self,
        id: &Id,
        after: Option<&P>,
    ) -> Option<impl Iterator<Item = &Retained<P>> + use<'_, Id, P, T>> {
        let log = self.logs.get(id)?;
        let ops = &log.retained;
        let known = after.and_then(|after| {
            ops.binary_search_by(|(_, op)| op.position.cmp(after))
                .ok()
                .map(|nth| nth + 1)
        });
        let start = || {
            ops.iter()
                .rposition(|(_, op)| op.starts && after.is_none_or(|after| op.position > *after))
        };
        let first = || (!ops.is_empty() && log.base.as_ref() == after).then_some(0);
        let from = known.or_else(first).or_else(start)?;
        Some(ops.iter().skip(from).map(|(_, op)| op))
    }

    /// Returns the logs up to `last`.
    pub(crate) fn through(&self, last: &Id) -> Vec<Id> {
        self.select(|id, _| id <= last)
    }

    /// Returns the logs for which `is_selected` holds, in ascending order.
    fn select(&self, is_selected: impl Fn(&Id, &Log<P, T>) -> bool) -> Vec<Id> {
        let mut ids: Vec<Id> = self
            .logs
            .iter()
            .filter(|(id, log)| is_selected(id, log))
            .map(|(id, _)| id.clone())
            .collect();
        ids.sort_unstable();
        ids
    }

    /// Returns whether there is no room for a log that only peers have named.
    fn is_full_for(&self, id: &Id) -> bool {
        self.logs.len() >= LOGS_MAX && !self.logs.contains_key(id)
    }

    /// Returns the retained ops of a log from `position` on.
    pub(crate) fn retained_from(
        &self,
        id: &Id,
        position: P,
    ) -> impl Iterator<Item = &Retained<P>> + use<'_, Id, P, T> {
        self.logs.get(id).into_iter().flat_map(move |log| {
            let from = log
                .retained
                .partition_point(|(_, op)| op.position < position);
            log.retained.range(from..).map(|(_, op)| op)
        })
    }

    /// Returns the retained op at `position`.
    pub(crate) fn at(&self, id: &Id, position: &P) -> Option<&Retained<P>> {
        let ops = &self.logs.get(id)?.retained;
        ops.binary_search_by(|(_, op)| op.position.cmp(position))
            .ok()
            .map(|nth| &ops[nth].1)
    }

    /// Discards the retained ops: the log has jumped and they no longer lead to its position.
    pub(crate) fn jump(&mut self, id: &Id) {
        let Some(log) = self.logs.get_mut(id) else {
            return;
        };
        let ops = std::mem::take(&mut log.retained);
        log.base = None;
        self.may_have_empty |= log.is_empty();
        self.retained_bytes -= ops.iter().map(|(_, op)| op.bytes.len()).sum::<usize>();
    }

    /// Removes a log.
    pub(crate) fn remove(&mut self, id: &Id) {
        self.jump(id);
        self.release_held(id, |_| true);
        self.behind.remove(id);
        self.logs.remove(id);
    }

    /// Holds a received op until the ops before it are applied. If there is no room, the ops with the highest positions
    /// are dropped. Returns the number of dropped ops.
    pub(crate) fn hold(
        &mut self,
        now: MonoTime,
        id: &Id,
        position: P,
        op: T,
        bytes: usize,
        bytes_max: usize,
    ) -> u32 {
        if self.is_full_for(id) {
            return 1;
        }
        let log = self.log(id, now);
        if log.held.is_empty() {
            log.progress_at = now;
        }
        let before = log
            .held
            .insert(position, (op, bytes))
            .map(|(_, bytes)| bytes);
        self.held_ops += u64::from(before.is_none());
        self.held_bytes = self.held_bytes + bytes - before.unwrap_or(0);
        let mut dropped = 0;
        while self.held_bytes > bytes_max && !mutant::is_active("held-ops-unbounded") {
            // The next op of a log is applied at once, so the log that grows is the one with a gap.
            let Some((_, (_, bytes))) = self.logs.get_mut(id).and_then(|log| log.held.pop_last())
            else {
                break;
            };
            self.held_bytes -= bytes;
            self.held_ops -= 1;
            self.may_have_empty = true;
            dropped += 1;
        }
        dropped
    }

    /// Returns a held op.
    pub(crate) fn held(&self, id: &Id, position: &P) -> Option<&T> {
        self.logs.get(id)?.held.get(position).map(|(op, _)| op)
    }

    /// Returns whether an op is held.
    pub(crate) fn holds(&self, id: &Id, position: &P) -> bool {
        self.held(id, position).is_some()
    }

    /// Returns the first held op after `head`. Discards the ops up to `head`.
    pub(crate) fn next_held(&mut self, id: &Id, head: Option<&P>) -> Option<(P, T)>
    where
        T: Clone,
    {
        if self.logs.get(id).is_none_or(|log| log.held.is_empty()) {
            return None;
        }
        if let Some(head) = head {
            self.release_held(id, |position| position <= head);
        }
        let (position, (op, _)) = self.logs.get(id)?.held.first_key_value()?;
        Some((position.clone(), op.clone()))
    }

    /// Removes a held op.
    pub(crate) fn release(&mut self, id: &Id, position: &P) {
        if let Some((_, bytes)) = self
            .logs
            .get_mut(id)
            .and_then(|log| log.held.remove(position))
        {
            self.held_bytes -= bytes;
            self.held_ops -= 1;
            self.may_have_empty = true;
        }
    }

    fn release_held(&mut self, id: &Id, is_released: impl Fn(&P) -> bool) {
        let Some(log) = self.logs.get_mut(id) else {
            return;
        };
        while let Some(entry) = log
            .held
            .first_entry()
            .filter(|entry| is_released(entry.key()))
        {
            self.held_bytes -= entry.remove().1;
            self.held_ops -= 1;
        }
        self.may_have_empty |= log.is_empty();
    }

    /// Records that a peer has a log up to `position`, which is more than this node has.
    pub(crate) fn claim(&mut self, now: MonoTime, peer: ReplicaId, id: &Id, position: P) {
        if self.is_full_for(id) {
            return;
        }
        let log = self.log(id, now);
        let is_first = log.ahead.is_empty();
        log.missing_since.get_or_insert(now);
        let claim = log.ahead.entry(peer).or_insert_with(|| position.clone());
        *claim = position.max(claim.clone());
        if is_first {
            self.behind.insert(id.clone(), ());
        }
    }

    /// Returns the position that a peer has reported, if this node has less.
    pub(crate) fn claimed(&self, peer: ReplicaId, id: &Id) -> Option<&P> {
        self.logs.get(id)?.ahead.get(&peer)
    }

    /// Returns the peers that have more of a log than this node, with the positions that they have reported.
    pub(crate) fn claims(&self, id: &Id) -> impl Iterator<Item = (ReplicaId, &P)> {
        let claims = self.logs.get(id).into_iter().flat_map(|log| &log.ahead);
        claims.map(|(peer, position)| (*peer, position))
    }

    /// Discards the positions that a peer has reported: its link is down, or it cannot send the ops.
    pub(crate) fn forget_peer(&mut self, peer: ReplicaId) {
        let behind: Vec<Id> = self.behind.keys().cloned().collect();
        for id in behind {
            self.forget_claim(peer, &id);
        }
    }

    /// Discards the position that a peer has reported for one log.
    pub(crate) fn forget_claim(&mut self, peer: ReplicaId, id: &Id) {
        // Only logs that are behind have claims.
        if self.behind.get(id).is_none() {
            return;
        }
        let Some(log) = self.logs.get_mut(id) else {
            return;
        };
        log.ahead.remove(&peer);
        if log.ahead.is_empty() {
            log.missing_since = None;
            self.may_have_empty |= log.is_empty();
            self.behind.remove(id);
        }
    }

    /// Returns the logs to pull now. An unanswered pull is repeated after `retry_ms`.
    pub(crate) fn due(&self, now: MonoTime, retry_ms: u64) -> Vec<Id> {
        let mut due = Vec::new();
        for id in self.behind.keys() {
            let Some(log) = self.logs.get(id) else {
                continue;
            };
            let is_new = log
                .missing_since
                .is_some_and(|since| now.since_ms(since) < PULL_GRACE_MS);
            if is_new || log.pulled_at.is_some_and(|at| now.since_ms(at) < retry_ms) {
                continue;
            }
            due.push(id.clone());
        }
        due
    }

    /// Records a pull.
    pub(crate) fn pulled(&mut self, now: MonoTime, id: &Id) {
        if let Some(log) = self.logs.get_mut(id) {
            log.pulled_at = Some(now);
        }
    }

    /// Discards retained ops that are too old or do not fit, and held ops without progress.
    pub(crate) fn trim(&mut self, now: MonoTime, bytes_max: usize, age_ms: u64) {
        while let Some((serial, id)) = self.order.front() {
            let log = self.logs.get_mut(id);
            if let Some(log) = log
                && let Some((first, op)) = log.retained.front()
                && first == serial
            {
                if self.retained_bytes <= bytes_max && now.since_ms(op.at) < age_ms {
                    break;
                }
                self.retained_bytes -= op.bytes.len();
                log.base = Some(op.position.clone());
                log.retained.pop_front();
                if log.is_empty() {
                    self.logs.remove(id);
                }
            }
            self.order.pop_front();
        }
        // A burst of ops does not keep its memory.
        if self.order.capacity() > 4 * self.order.len() {
            self.order.shrink_to(2 * self.order.len());
        }
        if self.held_bytes > 0 {
            self.drop_stale_held(now);
        }
        if std::mem::take(&mut self.may_have_empty) {
            self.logs.retain(|_, log| !log.is_empty());
        }
    }

    fn drop_stale_held(&mut self, now: MonoTime) {
        let stale =
            |log: &Log<P, T>| !log.held.is_empty() && now.since_ms(log.progress_at) >= HELD_AGE_MS;
        for id in self.select(|_, log| stale(log)) {
            self.release_held(&id, |_| true);
        }
    }

    /// Returns the logs with held ops.
    pub(crate) fn with_held(&self) -> Vec<Id> {
        if self.held_ops == 0 {
            return Vec::new();
        }
        self.select(|_, log| !log.held.is_empty())
    }

    /// Returns the number of held ops of one log, and the milliseconds for which ops have been missing.
    pub(crate) fn gap(&self, now: MonoTime, id: &Id) -> (u64, Option<u64>) {
        let log = self.logs.get(id);
        let missing_ms = log
            .and_then(|log| log.missing_since)
            .map(|since| now.since_ms(since));
        (log.map_or(0, |log| log.held.len() as u64), missing_ms)
    }

    /// Returns the logs of which a peer has more, with its position and the milliseconds since its first report.
    pub(crate) fn missing_from(
        &self,
        now: MonoTime,
        peer: ReplicaId,
    ) -> impl Iterator<Item = (&Id, &P, u64)> {
        self.behind.keys().filter_map(move |id| {
            let log = self.logs.get(id)?;
            Some((
                id,
                log.ahead.get(&peer)?,
                log.missing_since.map_or(0, |since| now.since_ms(since)),
            ))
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

    /// Returns whether ops are missing or wait.
    pub(crate) fn is_incomplete(&self) -> bool {
        self.held_ops > 0 || self.behind.keys().len() > 0
    }
}
