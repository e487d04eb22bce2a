//! Load registers: the outstanding work of each gateway on each worker. Each register has a single writer, and only
//! changed registers are sent.
//!
//! Registers also show which gateway lists which worker, so that workers that no live gateway lists can be removed
//! (R5). Only gateways that list a worker and can read its events own its feed.
//!
//! Pending prompts ([`crate::pending`]) and [`crate::registers`] are sent, withdrawn and restored with the load.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::limits::WORKERS_MAX;
use covey_crdt::mutant;
use covey_crdt::table::Table;

use crate::context::Context;
use crate::input::{Load, PendingHashes, Register};
use crate::limits::LOADS_PER_FRAME;
use crate::listings::{Listing, Listings};
use crate::output::Output;
use crate::pending::PendingSets;
use crate::registers::Registers;
use crate::wire::{LoadRow, PendingRow, RegisterRow};

/// Value of a register.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct LoadRegister {
    load: Load,
    listing: Listing,
}

/// Registers of this gateway.
#[derive(Clone, Debug, Default)]
pub(crate) struct OwnLoads {
    registers: Table<WorkerId, (LoadRegister, u64)>,
    /// Worker by the version of its last change.
    changed: BTreeMap<u64, WorkerId>,
    version: u64,
    /// The cursors of peers share earlier values, so it is replaced and never changed.
    pending: Arc<PendingSets>,
    pub(crate) named: Registers,
}

impl OwnLoads {
    /// Replaces all pending prompts. Returns whether they changed.
    pub(crate) fn set_pending(&mut self, sets: Vec<(WorkerId, PendingHashes)>) -> bool {
        let pending = PendingSets::bounded(sets);
        let has_changed = pending != *self.pending;
        if has_changed {
            self.pending = Arc::new(pending);
        }
        has_changed
    }

    pub(crate) const fn pending(&self) -> &Arc<PendingSets> {
        &self.pending
    }

    /// Sets the load of a worker. Returns whether it changed.
    pub(crate) fn set_load(&mut self, worker: WorkerId, load: Load) -> bool {
        self.update(worker, |register| register.load = load)
    }

    /// Records whether this gateway lists a worker. Returns whether it changed.
    pub(crate) fn set_listed(&mut self, worker: WorkerId, is_listed: bool) -> bool {
        self.update(worker, |register| register.listing.is_listed = is_listed)
    }

    /// Records whether this gateway can read the events of a worker. Returns whether it changed.
    pub(crate) fn set_can_read_events(&mut self, worker: WorkerId, can: bool) -> bool {
        self.update(worker, |register| register.listing.can_read_events = can)
    }

    fn update(&mut self, worker: WorkerId, change: impl FnOnce(&mut LoadRegister)) -> bool {
        let known = self.registers.get(&worker).copied();
        let mut register = known.map(|(register, _)| register).unwrap_or_default();
        let before = register;
        change(&mut register);
        if register == before {
            return false;
        }
        if known.is_none() && self.registers.len() >= WORKERS_MAX && !self.remove_unused() {
            return false;
        }
        if let Some((_, version)) = known {
            self.changed.remove(&version);
        }
        self.version += 1;
        self.changed.insert(self.version, worker.clone());
        self.registers.insert(worker, (register, self.version));
        true
    }

    /// Removes the register that has been unused for the longest time: that of a worker that was replaced. Returns
    /// `false` if all registers are used.
    fn remove_unused(&mut self) -> bool {
        let is_unused = |worker: &&WorkerId| {
            self.registers
                .get(*worker)
                .is_some_and(|(it, _)| *it == LoadRegister::default())
        };
        let Some(worker) = self.changed.values().find(is_unused).cloned() else {
            return false;
        };
        let removed = self.registers.remove(&worker);
        removed.is_some_and(|(_, version)| self.changed.remove(&version).is_some())
    }

    pub(crate) const fn version(&self) -> u64 {
        self.version
    }

    pub(crate) fn is_listed(&self, worker: &WorkerId) -> bool {
        self.registers
            .get(worker)
            .is_some_and(|(register, _)| register.listing.is_listed)
    }

    /// Returns whether this gateway lists a worker and can read its events.
    pub(crate) fn can_own_feed(&self, worker: &WorkerId) -> bool {
        self.registers
            .get(worker)
            .is_some_and(|(register, _)| register.listing.can_own_feed())
    }

    /// Returns registers that changed after version `since`, at most one frame of them, and the version that they
    /// reach.
    pub(crate) fn rows_since(&self, since: u64) -> (Vec<LoadRow>, u64) {
        if mutant::is_active("loads-dropped") {
            return (Vec::new(), self.version);
        }
        let mut changed = self.changed.range((Excluded(since), Unbounded));
        let some: Vec<_> = changed.by_ref().take(LOADS_PER_FRAME).collect();
        let last = if changed.next().is_none() {
            self.version
        } else {
            some.last().map_or(since, |(version, _)| **version)
        };
        let rows = some
            .into_iter()
            .filter_map(|(_, worker)| Some(row(worker, self.registers.get(worker)?.0)));
        (rows.collect(), last)
    }
}

fn row(worker: &WorkerId, register: LoadRegister) -> LoadRow {
    LoadRow {
        worker: worker.name().into(),
        rank: worker.rank(),
        requests: register.load.requests,
        queued_tokens: register.load.queued_tokens,
        context_tokens: register.load.context_tokens,
        pinned_tokens: register.load.pinned_tokens,
        non_streaming_tokens: register.load.non_streaming_tokens,
        is_listed: register.listing.is_listed,
        can_read_events: register.listing.can_read_events,
        #[cfg(feature = "next-wire")]
        added: crate::wire::added(),
    }
}

/// Registers of this gateway and its peers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Loads {
    pub(crate) own: OwnLoads,
    /// The loads of peers that are not zero.
    peers: BTreeMap<ReplicaId, Table<WorkerId, Load>>,
    listings: Listings,
    pending: BTreeMap<ReplicaId, PendingSets>,
    named: BTreeMap<ReplicaId, Registers>,
}

impl Loads {
    /// Stores registers received from a peer. The host receives those of live peers only.
    pub(crate) fn on_rows(
        &mut self,
        ctx: &mut Context,
        from: ReplicaId,
        rows: &[LoadRow],
        is_live: bool,
    ) {
        if rows.is_empty() {
            return;
        }
        let loads = self.peers.entry(from).or_default();
        let mut listings = Vec::with_capacity(rows.len());
        for row in rows {
            let Ok(worker) = WorkerId::new(&row.worker, row.rank) else {
                continue;
            };
            let load = Load {
                requests: row.requests,
                queued_tokens: row.queued_tokens,
                context_tokens: row.context_tokens,
                pinned_tokens: row.pinned_tokens,
                non_streaming_tokens: row.non_streaming_tokens,
            };
            if set_load(loads, &worker, load) && is_live {
                ctx.output(Output::Load {
                    replica_id: from,
                    worker: worker.clone(),
                    load: Some(load),
                });
            }
            let listing = Listing {
                is_listed: row.is_listed,
                can_read_events: row.can_read_events,
            };
            listings.push((worker, listing));
        }
        self.listings.set(from, listings.into_iter());
    }

    /// Applies changes of a peer's pending prompts. The host receives those of live peers only. Returns `false` at the
    /// first row that is invalid or exceeds a bound.
    pub(crate) fn on_pending(
        &mut self,
        ctx: &mut Context,
        from: ReplicaId,
        rows: &[PendingRow],
        is_live: bool,
    ) -> bool {
        for row in rows {
            let Some((worker, hashes)) = self.pending.entry(from).or_default().apply(row) else {
                return false;
            };
            if is_live {
                ctx.output(Output::Pending {
                    replica_id: from,
                    worker,
                    hashes,
                });
            }
        }
        true
    }

    /// Stores named registers of a peer. The host receives those of live peers only.
    pub(crate) fn on_registers(
        &mut self,
        ctx: &mut Context,
        replica_id: ReplicaId,
        rows: &[RegisterRow],
        is_live: bool,
    ) {
        for row in rows {
            let register = Register {
                name: row.name.clone(),
                value: row.value.as_slice().into(),
            };
            if self
                .named
                .entry(replica_id)
                .or_default()
                .receive(register.clone())
                && is_live
            {
                ctx.output(Output::Register {
                    replica_id,
                    register,
                });
            }
        }
    }

    /// Passes all named registers of a peer to the host, or removes them there if the peer is not live.
    fn output_registers(&self, ctx: &mut Context, replica_id: ReplicaId, is_live: bool) {
        for register in self
            .named
            .get(&replica_id)
            .into_iter()
            .flat_map(Registers::iter)
        {
            let register = if is_live {
                register
            } else {
                register.removed()
            };
            ctx.output(Output::Register {
                replica_id,
                register,
            });
        }
    }

    /// Passes all pending prompts of a peer to the host, or empty sets in their place if the peer is not live.
    fn output_pending(&self, ctx: &mut Context, peer: ReplicaId, is_live: bool) {
        for (worker, hashes) in self
            .pending
            .get(&peer)
            .into_iter()
            .flat_map(PendingSets::iter)
        {
            ctx.output(Output::Pending {
                replica_id: peer,
                worker: worker.clone(),
                hashes: if is_live {
                    Arc::clone(hashes)
                } else {
                    Arc::default()
                },
            });
        }
    }

    /// Withdraws the registers of a peer that is no longer live. They are kept until the link is down.
    pub(crate) fn clear_peer_load(&self, ctx: &mut Context, peer: ReplicaId) {
        self.output_registers(ctx, peer, false);
        if !mutant::is_active("pending-kept") {
            self.output_pending(ctx, peer, false);
        }
        for (worker, _) in self.non_zero(peer) {
            ctx.output(Output::Load {
                replica_id: peer,
                worker: worker.clone(),
                load: None,
            });
        }
    }

    /// Restores the registers of a peer that is live again.
    pub(crate) fn restore_peer_load(&self, ctx: &mut Context, peer: ReplicaId) {
        self.output_registers(ctx, peer, true);
        self.output_pending(ctx, peer, true);
        for (worker, load) in self.non_zero(peer) {
            ctx.output(Output::Load {
                replica_id: peer,
                worker: worker.clone(),
                load: Some(load),
            });
        }
    }

    /// Discards the registers of a peer without a link.
    pub(crate) fn forget_peer(&mut self, peer: ReplicaId) {
        self.peers.remove(&peer);
        self.listings.forget_peer(peer);
        self.pending.remove(&peer);
        self.named.remove(&peer);
    }

    /// Returns the load of a peer at the workers at which it has any.
    fn non_zero(&self, peer: ReplicaId) -> BTreeMap<&WorkerId, Load> {
        let loads = self.peers.get(&peer).into_iter().flatten();
        loads.map(|(worker, load)| (worker, *load)).collect()
    }

    /// Returns whether this gateway or one of these peers lists a worker.
    pub(crate) fn is_listed(&self, worker: &WorkerId, live: &[ReplicaId]) -> bool {
        let lists = |peer: &ReplicaId| self.listings.of(worker, *peer).is_listed;
        self.own.is_listed(worker) || live.iter().any(lists)
    }

    /// Returns whether a peer lists a worker and can read its events.
    pub(crate) fn can_own_feed(&self, worker: &WorkerId, peer: ReplicaId) -> bool {
        self.listings.of(worker, peer).can_own_feed()
    }

    /// Returns the load per worker, summed over this gateway and these peers.
    pub(crate) fn total(&self, live: &[ReplicaId]) -> BTreeMap<WorkerId, Load> {
        let own = self
            .own
            .registers
            .iter()
            .map(|(worker, (register, _))| (worker, register.load));
        let own = own.filter(|(_, load)| *load != Load::default());
        let mut total: BTreeMap<WorkerId, Load> = BTreeMap::new();
        for (worker, load) in own.chain(live.iter().flat_map(|peer| self.non_zero(*peer))) {
            let sum = total.entry(worker.clone()).or_default();
            *sum = sum.plus(load);
        }
        total
    }
}

/// Stores the load of a peer at a worker, if there is room. Returns whether it changed.
fn set_load(loads: &mut Table<WorkerId, Load>, worker: &WorkerId, load: Load) -> bool {
    if load == Load::default() {
        return loads.remove(worker).is_some();
    }
    let has_room = loads.len() < WORKERS_MAX || loads.contains_key(worker);
    has_room && loads.insert(worker.clone(), load) != Some(load)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn worker(rank: u16) -> WorkerId {
        WorkerId::new("w", rank).expect("a name")
    }

    #[test]
    fn a_peer_that_was_blocked_receives_the_latest_value_of_each_register_once() {
        let mut own = OwnLoads::default();
        let load = |requests| Load {
            requests,
            queued_tokens: 0,
            ..Load::default()
        };
        for requests in 1..=5 {
            assert!(
                own.set_load(worker(0), load(requests)) && own.set_load(worker(1), load(requests))
            );
        }
        assert!(!own.set_load(worker(1), load(5)));
        let (rows, version) = own.rows_since(0);
        assert_eq!(
            rows.iter().map(|row| row.requests).collect::<Vec<_>>(),
            [5, 5]
        );
        assert!(own.set_listed(worker(2), true));
        assert_eq!(own.rows_since(version).0.len(), 1);
    }

    /// Hazard: after many deployments, registers of workers that were replaced leave no space for new workers. No
    /// gateway lists those, so they are removed.
    #[test]
    fn registers_of_replaced_workers_leave_space_for_new_ones() {
        let mut own = OwnLoads::default();
        let name = |nth: usize| WorkerId::new(&format!("w{nth}"), 0).expect("a name");
        for nth in 0..2 * WORKERS_MAX {
            assert!(own.set_listed(name(nth), true));
            if nth > 0 {
                assert!(own.set_listed(name(nth - 1), false));
            }
        }
        assert!(own.is_listed(&name(2 * WORKERS_MAX - 1)) && own.registers.len() <= WORKERS_MAX);
        (0..WORKERS_MAX - 1).for_each(|nth| assert!(own.set_listed(name(nth), true)));
        assert!(
            !own.set_listed(name(WORKERS_MAX), true),
            "all registers are used"
        );
    }

    #[test]
    fn many_registers_take_several_frames() {
        let mut own = OwnLoads::default();
        let count = LOADS_PER_FRAME + 3;
        (0..count).for_each(|rank| assert!(own.set_listed(worker(rank as u16), true)));
        let (first, version) = own.rows_since(0);
        let (rest, end) = own.rows_since(version);
        assert_eq!(
            (first.len(), rest.len(), end),
            (LOADS_PER_FRAME, 3, own.version())
        );
    }
}
