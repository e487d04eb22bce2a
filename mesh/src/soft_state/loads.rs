//! The soft state that gateways send each other: load, pending prompts and named registers.
//!
//! A *load register* holds the work that one gateway has outstanding on one worker. Only that gateway writes it, and it
//! is sent to peers only when it changes. The register also says whether the gateway *lists* the worker (has it in its
//! worker list) and can read its KV events. Listings determine who can own the worker's event feed, and keep a worker from
//! being removed as [unlisted](crate::workers::unlisted).
//!
//! A peer's soft state only counts while the peer is *live*, meaning that the failure detector does not suspect it. The
//! state is withdrawn from the host when the peer is suspected, and restored if the peer recovers. This also applies to
//! [pending prompts](crate::soft_state::pending) and [named registers](crate::soft_state::registers).

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::limits::WORKERS_MAX;
use covey_crdt::mutant;
use covey_crdt::replica::Replica;
use covey_crdt::table::Table;

use crate::context::Context;
use crate::input::{Load, PendingHashes, Register};
use crate::limits::LOADS_PER_FRAME;
use crate::output::Output;
use crate::soft_state::listings::{Listing, Listings};
use crate::soft_state::pending::PendingSets;
use crate::soft_state::registers::Registers;
use crate::wire::{LoadRow, PendingRow, RegisterRow};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct LoadRegister {
    load: Load,
    listing: Listing,
}

impl LoadRegister {
    /// Converts the register to its wire representation.
    fn to_row(self, worker: &WorkerId) -> LoadRow {
        LoadRow {
            worker: worker.name().into(),
            rank: worker.rank(),
            requests: self.load.requests,
            queued_tokens: self.load.queued_tokens,
            pinned_tokens: self.load.pinned_tokens,
            non_streaming_tokens: self.load.non_streaming_tokens,
            is_listed: self.listing.is_listed,
            can_read_events: self.listing.can_read_events,
            is_remote: self.listing.is_remote,
        }
    }

    /// Reads a register from its wire representation.
    const fn from_row(row: &LoadRow) -> Self {
        Self {
            load: Load {
                requests: row.requests,
                queued_tokens: row.queued_tokens,
                pinned_tokens: row.pinned_tokens,
                non_streaming_tokens: row.non_streaming_tokens,
            },
            listing: Listing {
                is_listed: row.is_listed,
                can_read_events: row.can_read_events,
                is_remote: row.is_remote,
            },
        }
    }
}

/// A local load register, with the version at which it last changed.
#[derive(Clone, Copy, Debug)]
struct VersionedRegister {
    value: LoadRegister,
    version: u64,
}

/// The soft state that this gateway writes.
#[derive(Clone, Debug, Default)]
pub(crate) struct LocalLoads {
    registers: Table<WorkerId, VersionedRegister>,
    /// An index of `registers` by version, for finding the changes that a peer has not received.
    by_version: BTreeMap<u64, WorkerId>,
    /// Incremented whenever a load register changes.
    version: u64,
    /// Replaced instead of mutated, because each peer's push cursor refers to the value that it last received.
    pending: Arc<PendingSets>,
    pub(crate) named_registers: Registers,
}

impl LocalLoads {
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

    /// Sets this gateway's load on a worker. Returns whether the register changed.
    pub(crate) fn set_load(&mut self, worker: WorkerId, load: Load) -> bool {
        self.update(worker, |register| register.load = load)
    }

    /// Records whether this gateway lists a worker. Returns whether the register changed.
    pub(crate) fn set_listed(&mut self, worker: WorkerId, is_listed: bool) -> bool {
        self.update(worker, |register| register.listing.is_listed = is_listed)
    }

    /// Records whether a worker is in another zone than this gateway. Returns whether the register changed.
    pub(crate) fn set_remote(&mut self, worker: WorkerId, is_remote: bool) -> bool {
        self.update(worker, |register| register.listing.is_remote = is_remote)
    }

    /// Records whether this gateway can read a worker's KV events. Returns whether the register changed.
    pub(crate) fn set_can_read_events(&mut self, worker: WorkerId, can_read: bool) -> bool {
        self.update(worker, |register| {
            register.listing.can_read_events = can_read
        })
    }

    /// Applies `change` to a worker's register and gives it a new version. Returns `false` if the value is unchanged or
    /// the table is full.
    fn update(&mut self, worker: WorkerId, change: impl FnOnce(&mut LoadRegister)) -> bool {
        let existing = self.registers.get(&worker).copied();
        let old_value = existing.map(|register| register.value).unwrap_or_default();
        let mut value = old_value;
        change(&mut value);
        if value == old_value {
            return false;
        }

        if let Some(existing) = existing {
            self.by_version.remove(&existing.version);
        } else if self.registers.len() >= WORKERS_MAX && !self.evict_unused() {
            return false;
        }

        self.version += 1;
        let version = self.version;
        self.by_version.insert(version, worker.clone());
        self.registers
            .insert(worker, VersionedRegister { value, version });
        debug_assert_eq!(self.registers.len(), self.by_version.len());
        true
    }

    /// Evicts the register that has been empty the longest, which typically belongs to a replaced worker. Returns
    /// `false` if all registers are in use.
    fn evict_unused(&mut self) -> bool {
        let oldest_unused = self
            .by_version
            .iter()
            .find(|(_, worker)| self.get(worker) == LoadRegister::default());
        let Some((&version, worker)) = oldest_unused else {
            return false;
        };

        self.registers.remove(worker);
        self.by_version.remove(&version);
        true
    }

    /// Returns a worker's register, which is empty if the worker is unknown.
    fn get(&self, worker: &WorkerId) -> LoadRegister {
        self.registers
            .get(worker)
            .map(|register| register.value)
            .unwrap_or_default()
    }

    pub(crate) const fn version(&self) -> u64 {
        self.version
    }

    pub(crate) fn is_listed(&self, worker: &WorkerId) -> bool {
        self.get(worker).listing.is_listed
    }

    /// Returns this gateway's relationship to a worker.
    pub(crate) fn listing(&self, worker: &WorkerId) -> Listing {
        self.get(worker).listing
    }

    /// Returns up to one frame's worth of the registers that changed after version `since`, and the version to resume
    /// from.
    pub(crate) fn rows_since(&self, since: u64) -> (Vec<LoadRow>, u64) {
        if mutant::is_active("loads-dropped") {
            return (Vec::new(), self.version);
        }

        let mut rows = Vec::new();
        let mut last_version = since;
        for (version, worker) in self.by_version.range((Excluded(since), Unbounded)) {
            if rows.len() == LOADS_PER_FRAME {
                return (rows, last_version);
            }
            rows.push(self.get(worker).to_row(worker));
            last_version = *version;
        }
        (rows, self.version)
    }
}

/// The soft state of this gateway and all linked peers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Loads {
    pub(crate) local: LocalLoads,
    /// Each peer's load by worker. Zero loads are not stored.
    peers: BTreeMap<ReplicaId, Table<WorkerId, Load>>,
    listings: Listings,
    pending: BTreeMap<ReplicaId, PendingSets>,
    named_registers: BTreeMap<ReplicaId, Registers>,
}

impl Loads {
    /// Stores load registers from a peer, and forwards load changes to the host if the peer is live.
    pub(crate) fn on_loads(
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
            let LoadRegister { load, listing } = LoadRegister::from_row(row);

            let has_changed = set_peer_load(loads, &worker, load);
            if has_changed && is_live {
                ctx.output(Output::Load {
                    replica_id: from,
                    worker: worker.clone(),
                    load: Some(load),
                });
            }
            listings.push((worker, listing));
        }

        self.listings.set(from, listings.into_iter());
    }

    /// Updates a peer's pending prompts, and forwards the new sets to the host if the peer is live. Stops and returns
    /// `false` if a row is invalid or exceeds a limit.
    pub(crate) fn on_pending(
        &mut self,
        ctx: &mut Context,
        from: ReplicaId,
        rows: &[PendingRow],
        is_live: bool,
    ) -> bool {
        for row in rows {
            let sets = self.pending.entry(from).or_default();
            let Some((worker, hashes)) = sets.apply(row) else {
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

    /// Stores a peer's named registers, and forwards changes to the host if the peer is live.
    pub(crate) fn on_registers(
        &mut self,
        ctx: &mut Context,
        from: ReplicaId,
        rows: &[RegisterRow],
        is_live: bool,
    ) {
        for row in rows {
            let register = Register {
                name: row.name.clone(),
                value: row.value.as_slice().into(),
            };

            let registers = self.named_registers.entry(from).or_default();
            let has_changed = registers.set_or_remove(register.clone());
            if has_changed && is_live {
                ctx.output(Output::Register {
                    replica_id: from,
                    register,
                });
            }
        }
    }

    /// Tells the host to drop the soft state of a peer that is no longer live. The node keeps its copy until the link
    /// goes down, in case the peer recovers.
    pub(crate) fn withdraw_peer(&self, ctx: &mut Context, peer: ReplicaId) {
        let is_live = false;
        self.output_registers(ctx, peer, is_live);
        if !mutant::is_active("pending-kept") {
            self.output_pending(ctx, peer, is_live);
        }
        self.output_loads(ctx, peer, is_live);
    }

    /// Gives the host back the soft state of a peer that is live again.
    pub(crate) fn restore_peer(&self, ctx: &mut Context, peer: ReplicaId) {
        let is_live = true;
        self.output_registers(ctx, peer, is_live);
        self.output_pending(ctx, peer, is_live);
        self.output_loads(ctx, peer, is_live);
    }

    /// Sends the host all of a peer's named registers, or a removal for each one if the peer is not live.
    fn output_registers(&self, ctx: &mut Context, peer: ReplicaId, is_live: bool) {
        let Some(registers) = self.named_registers.get(&peer) else {
            return;
        };

        for register in registers.iter() {
            let register = if is_live {
                register
            } else {
                register.removed()
            };
            ctx.output(Output::Register {
                replica_id: peer,
                register,
            });
        }
    }

    /// Sends the host all of a peer's pending prompts, or empty sets if the peer is not live.
    fn output_pending(&self, ctx: &mut Context, peer: ReplicaId, is_live: bool) {
        let Some(sets) = self.pending.get(&peer) else {
            return;
        };

        for (worker, hashes) in sets.iter() {
            let hashes = if is_live {
                Arc::clone(hashes)
            } else {
                Arc::default()
            };
            ctx.output(Output::Pending {
                replica_id: peer,
                worker: worker.clone(),
                hashes,
            });
        }
    }

    /// Sends the host all of a peer's loads, or marks them as unknown if the peer is not live.
    fn output_loads(&self, ctx: &mut Context, peer: ReplicaId, is_live: bool) {
        for (worker, load) in self.peer_loads(peer) {
            ctx.output(Output::Load {
                replica_id: peer,
                worker: worker.clone(),
                load: is_live.then_some(load),
            });
        }
    }

    /// Discards a peer's soft state after its link goes down.
    pub(crate) fn forget_peer(&mut self, peer: ReplicaId) {
        self.peers.remove(&peer);
        self.listings.forget_peer(peer);
        self.pending.remove(&peer);
        self.named_registers.remove(&peer);
    }

    /// Returns a peer's nonzero loads, sorted by worker.
    fn peer_loads(&self, peer: ReplicaId) -> BTreeMap<&WorkerId, Load> {
        let loads = self.peers.get(&peer).into_iter().flatten();
        loads.map(|(worker, load)| (worker, *load)).collect()
    }

    /// Returns whether this gateway or any linked peer lists a worker. A suspected peer counts too, because the failure
    /// detector can be wrong.
    pub(crate) fn is_listed(&self, worker: &WorkerId) -> bool {
        self.local.is_listed(worker) || self.listings.is_listed(worker)
    }

    /// Returns the workers in a replica that are not [listed](Self::is_listed).
    pub(crate) fn unlisted<'a>(&self, replica: &'a Replica) -> impl Iterator<Item = &'a WorkerId> {
        let workers = replica.records().map(|(worker, _)| worker);
        workers.filter(|worker| !self.is_listed(worker))
    }

    /// Returns a peer's relationship to a worker.
    pub(crate) fn listing(&self, worker: &WorkerId, peer: ReplicaId) -> Listing {
        self.listings.get(worker, peer)
    }

    /// Returns each worker's load, summed over this gateway and `peers`. Workers with no load are omitted.
    pub(crate) fn total(&self, peers: &[ReplicaId]) -> BTreeMap<WorkerId, Load> {
        let local_loads = self
            .local
            .registers
            .iter()
            .map(|(worker, register)| (worker, register.value.load))
            .filter(|(_, load)| *load != Load::default());
        let peer_loads = peers.iter().flat_map(|peer| self.peer_loads(*peer));

        let mut total: BTreeMap<WorkerId, Load> = BTreeMap::new();
        for (worker, load) in local_loads.chain(peer_loads) {
            let sum = total.entry(worker.clone()).or_default();
            *sum = sum.plus(load);
        }
        total
    }
}

/// Updates one entry in a peer's load table, unless that would exceed the worker limit. Returns whether the table
/// changed.
fn set_peer_load(loads: &mut Table<WorkerId, Load>, worker: &WorkerId, load: Load) -> bool {
    if load == Load::default() {
        return loads.remove(worker).is_some();
    }
    if loads.len() >= WORKERS_MAX && !loads.contains_key(worker) {
        return false;
    }

    let previous = loads.insert(worker.clone(), load);
    previous != Some(load)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn worker(rank: u16) -> WorkerId {
        WorkerId::new("w", rank).expect("a name")
    }

    #[test]
    fn a_peer_that_was_blocked_receives_the_latest_value_of_each_register_once() {
        let mut own = LocalLoads::default();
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
        let mut own = LocalLoads::default();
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
        let mut own = LocalLoads::default();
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
