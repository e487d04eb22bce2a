//! [`Tables`] is one copy of the prefix index. A published copy never changes, so lookups are consistent (I8).
//!
//! - *Coverage* is the knowledge of which blocks a worker has. It is *placed* if inferred from routed prompts, and
//!   *stored* if reported by KV events.
//! - A *keyspace* is a set of comparable block hashes, for one model and block size. Each of its workers has a *local
//!   ID*, a compact number for use in bitsets.
//! - A *lane* is one independently evicted cache of a worker.
//! - A *space* is one kind of coverage in one keyspace and lane, and a *holder* is one worker in a space.
//! - A *run* is an unbranched stretch of the prefix tree.
//!
//! The stored coverage of workers with several lanes is kept separately, in the `reuse` module.

mod entries;

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::change::{AgeProfile, Coverage, FeedView, HolderSlot, WorkerView};
use covey_crdt::hash::BlockHash;
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::keyspace::Keyspace;
use covey_crdt::lane::LaneId;
use covey_mesh::input::{Load, Register};
use smallvec::SmallVec;

use self::entries::{Ages, Holder, Members, Space, WorkerEntry};
use super::op::Op;
use super::overlap::{Overlap, Version};
use super::pending::Pending;
use super::reuse::{Lanes, ReuseLookup};
use super::reuse_ages::ReuseAges;
use super::runs::{Run, Runs, SpaceId};
use super::walk::{keep_deepest, walk};
use crate::bits::Bits;
use crate::config::ReuseSettings;
use crate::workers::{Drain, Worker, WorkerNo};

/// One copy of the index. Its vectors are slabs, in which `None` marks a free slot.
#[derive(Clone, Debug, Default)]
pub(super) struct Tables {
    version: Version,
    runs: Runs,
    members: Vec<Option<Members>>,
    spaces: Vec<Option<Space>>,
    holders: Vec<Option<Holder>>,
    workers: Vec<Option<WorkerEntry>>,
    /// The records of removed workers. There can be thousands, so they must not keep a [`Worker`] alive (I9: memory is
    /// bounded).
    tombstones: BTreeMap<WorkerId, Arc<WorkerView>>,
    lanes: Lanes,
    pub(super) pending: Pending,
    /// The named registers of the other live gateways. Entries are never empty.
    pub(super) registers: BTreeMap<String, BTreeMap<ReplicaId, Arc<[u8]>>>,
}

impl Tables {
    /// Creates an empty index for the writer with the given epoch.
    pub(super) fn new(writer_epoch: u64) -> Self {
        Self {
            version: Version {
                replica_id: writer_epoch,
                changes: 0,
            },
            ..Self::default()
        }
    }

    pub(super) const fn version(&self) -> Version {
        self.version
    }

    /// Returns the workers that have a prefix of `chain`. `coverage_filter` restricts the lookup to one kind of
    /// coverage. Without it, each worker gets the longer of its two prefixes.
    pub(super) fn lookup(
        &self,
        coverage_filter: Option<Coverage>,
        keyspace: &Arc<Keyspace>,
        chain: &[BlockHash],
    ) -> Overlap {
        match self.runs.find(chain, 0) {
            Some(first) => self.lookup_from_run(first, coverage_filter, keyspace, chain),
            None => Overlap {
                version: self.version,
                ..Overlap::default()
            },
        }
    }

    /// Starts a cache hit prediction that uses the stored coverage of all workers.
    pub(super) fn reuse(
        &self,
        keyspace: &Arc<Keyspace>,
        chain: &[BlockHash],
        prompt_tokens: u64,
        settings: &ReuseSettings,
    ) -> ReuseLookup<'_> {
        let holders = self.lookup(Some(Coverage::Stored), keyspace, chain);
        ReuseLookup::new(
            &self.lanes,
            holders,
            || self.runs.path(chain),
            keyspace,
            prompt_tokens,
            settings,
        )
    }

    /// Completes a [`Self::lookup`] whose first block matched the run `first`. Walks the prefix tree once per relevant
    /// space, and merges the results.
    ///
    /// This is never inlined, so that a lookup without any match does not pay for the large stack frame.
    #[inline(never)]
    fn lookup_from_run(
        &self,
        first: &Run,
        coverage_filter: Option<Coverage>,
        keyspace: &Arc<Keyspace>,
        chain: &[BlockHash],
    ) -> Overlap {
        let mut overlap = Overlap {
            version: self.version,
            ..Overlap::default()
        };
        let Overlap {
            steps,
            is_partly_hidden,
            ..
        } = &mut overlap;

        let mut matched = None;
        // Only spaces that have the first block can match, so unrelated keyspaces cost nothing.
        for prefix_groups in first
            .prefix_groups
            .chunk_by(|group, next| group.space == next.space)
        {
            let space_id = prefix_groups[0].space;
            let Some(space) = self.spaces[space_id.0 as usize].as_ref().filter(|space| {
                space.is_searched()
                    && coverage_filter
                        .is_none_or(|coverage_filter| coverage_filter == space.coverage)
            }) else {
                continue;
            };
            let members = self.members[space.members].as_ref();
            let Some(members) = members.filter(|members| members.keyspace == *keyspace) else {
                continue;
            };

            // A walk yields the shortest prefix first, but the result lists the longest first.
            let is_first = steps.is_empty();
            walk(&self.runs, first, space_id, &space.local_ids, chain, steps);
            if is_first {
                steps.reverse();
            } else {
                keep_deepest(steps);
            }
            matched = Some(members);
        }

        // Leave out removed workers, and translate local IDs into worker numbers.
        if let Some(Members {
            local_ids, hidden, ..
        }) = matched
        {
            if !hidden.is_empty() {
                steps.retain_mut(|step| {
                    let count_before = step.len();
                    let has_workers = step.subtract(hidden);
                    *is_partly_hidden |= !has_workers || step.len() < count_before;
                    has_workers
                });
            }
            if local_ids.needs_translation() {
                steps.iter_mut().for_each(|step| step.resolve(local_ids));
            }
        }
        overlap
    }

    /// Returns the state of a worker's KV event feed.
    pub(super) fn feed(&self, worker: WorkerNo) -> Option<&FeedView> {
        self.worker_entry(worker)?.feed.as_deref()
    }

    /// Returns a worker's ID.
    pub(super) fn id(&self, worker: WorkerNo) -> Option<&WorkerId> {
        self.worker_entry(worker).map(|entry| entry.worker.id())
    }

    /// Returns the records of all workers, including removed ones.
    pub(super) fn views(&self) -> impl Iterator<Item = &WorkerView> {
        let entry = self.workers.iter().flatten();
        let views = entry.filter_map(|entry| entry.view.as_ref());
        views.chain(self.tombstones.values()).map(Arc::as_ref)
    }

    /// Returns the record of a removed worker.
    pub(super) fn tombstone(&self, worker: &WorkerId) -> Option<&WorkerView> {
        self.tombstones.get(worker).map(Arc::as_ref)
    }

    /// Returns a worker's record, unless the worker was removed.
    pub(super) fn view(&self, worker: WorkerNo) -> Option<&WorkerView> {
        self.worker_entry(worker)?.view.as_deref()
    }

    pub(super) fn drain(&self, worker: WorkerNo) -> Option<Drain> {
        let entry = self.worker_entry(worker)?;
        entry.worker.operator_drain(entry.view.as_deref())
    }

    /// Returns the total load that the other live gateways put on a worker.
    pub(super) fn peer_load(&self, worker: WorkerNo) -> Load {
        self.worker_entry(worker)
            .map_or_else(Load::default, |entry| entry.peer_load)
    }

    /// Returns the age profile of a worker's blocks in `keyspace`, and that keyspace's reuse statistics.
    pub(super) fn ages(
        &self,
        worker: WorkerNo,
        keyspace: &Arc<Keyspace>,
    ) -> Option<(&AgeProfile, &ReuseAges)> {
        self.worker_entry(worker)?.ages.iter().find_map(|ages| {
            let members = self.members[ages.members].as_ref()?;
            (members.keyspace == *keyspace).then(|| (&*ages.profile, &members.reuse_ages))
        })
    }

    /// Returns the age profile of a worker's blocks in each keyspace.
    pub(super) fn profiles(
        &self,
        worker: WorkerNo,
    ) -> impl Iterator<Item = (&Keyspace, &AgeProfile)> {
        self.worker_entry(worker)
            .into_iter()
            .flat_map(|entry| &entry.ages)
            .filter_map(|ages| {
                let members = self.members[ages.members].as_ref()?;
                Some((&*members.keyspace, &*ages.profile))
            })
    }

    /// Returns the numbers of runs and holders.
    pub(super) fn size(&self) -> (usize, usize) {
        (self.runs.len(), self.holders.iter().flatten().count())
    }

    /// Applies one update and advances the version.
    pub(super) fn apply(&mut self, op: Op) {
        self.version.changes += 1;

        match op {
            Op::Run { run, start, hashes } => self.runs.set(run, start, hashes),
            Op::RunFreed { run } => self.runs.free(run),

            Op::Holder {
                slot,
                worker,
                keyspace,
                lane,
                coverage,
            } => {
                self.add_holder(slot.0 as usize, &worker, &keyspace, lane, coverage);
            }
            Op::Feed { worker, feed } => {
                self.worker_entry_mut(&worker).feed = feed;
                self.forget_unused(worker.no());
            }
            Op::HolderFreed { slot } => {
                self.set_ages(self.holder_in(slot), None);
                self.remove_holder(slot.0 as usize);
            }

            // Changes to a holder's cached blocks.
            Op::Reach {
                slot,
                run,
                before,
                after,
            } => {
                let holder = self.holder_in(slot);
                self.runs
                    .get_mut(run)
                    .set_prefix_len(holder.space, holder.local_id, before, after);
            }
            Op::Ages { slot, profile } => self.set_ages(self.holder_in(slot), Some(profile)),
            Op::Span {
                slot,
                run,
                run_start,
                depths,
                is_held,
            } => {
                let Holder { worker, lane, .. } = self.holder_in(slot);
                self.lanes
                    .set(worker, lane, run, run_start, depths, is_held);
            }

            // Changes to a worker.
            Op::Layout { worker, layout } => self.lanes.set_layout(worker.no(), layout),
            Op::Worker { worker, view } => {
                self.tombstones.remove(worker.id());
                self.set_hidden(worker.no(), false);
                self.worker_entry_mut(&worker).view = Some(view);
            }
            Op::WorkerGone {
                id,
                worker,
                tombstone,
            } => self.remove_worker(id, worker.as_ref(), tombstone),

            // Soft state from the other gateways.
            Op::Load {
                replica_id,
                worker,
                load,
            } => self.set_peer_load(replica_id, &worker, load),
            Op::Pending {
                replica_id,
                worker,
                hashes,
            } => self.pending.set(replica_id, worker, hashes),
            Op::Register {
                replica_id,
                register,
            } => self.set_register(replica_id, register),
        }
    }

    /// Hides a removed worker from lookups. Stores its `tombstone`, or drops the stored one if that is `None`.
    fn remove_worker(
        &mut self,
        id: WorkerId,
        worker: Option<&Arc<Worker>>,
        tombstone: Option<Arc<WorkerView>>,
    ) {
        match tombstone {
            Some(tombstone) => self.tombstones.insert(id, tombstone),
            None => self.tombstones.remove(&id),
        };

        if let Some(worker) = worker {
            self.worker_entry_mut(worker).view = None;
            self.set_hidden(worker.no(), true);
            self.forget_unused(worker.no());
        }
    }

    /// Stores a peer's register value. An empty value removes the register.
    fn set_register(&mut self, replica_id: ReplicaId, Register { name, value }: Register) {
        let values = self.registers.entry(name.to_string()).or_default();
        if !value.is_empty() {
            values.insert(replica_id, value);
            return;
        }

        values.remove(&replica_id);
        if values.is_empty() {
            self.registers.remove(name.as_str());
        }
    }

    fn holder_in(&self, slot: HolderSlot) -> Holder {
        let holder = self.holders.get(slot.0 as usize).copied().flatten();
        holder.expect("coverage should refer to a live holder")
    }

    /// Adds a holder in `slot`, and creates its keyspace entry, local ID and space if they do not exist yet.
    fn add_holder(
        &mut self,
        slot: usize,
        worker: &Arc<Worker>,
        keyspace: &Arc<Keyspace>,
        lane: LaneId,
        coverage: Coverage,
    ) {
        // A worker stays hidden from lookups until its record arrives.
        let is_hidden = self.view(worker.no()).is_none();
        let (members_index, members) = find_or_insert(
            &mut self.members,
            |members| members.keyspace == *keyspace,
            || Members {
                keyspace: Arc::clone(keyspace),
                local_ids: Arc::default(),
                hidden: Bits::default(),
                reuse_ages: ReuseAges::NONE,
            },
        );
        let local_id = Arc::make_mut(&mut members.local_ids).assign(worker.no());
        if is_hidden {
            members.hidden.insert(local_id.0);
        }

        let (space_index, space) = find_or_insert(
            &mut self.spaces,
            |space| (space.members, space.lane, space.coverage) == (members_index, lane, coverage),
            || Space {
                members: members_index,
                lane,
                coverage,
                local_ids: Bits::default(),
            },
        );
        space.local_ids.insert(local_id.0);
        let space =
            SpaceId(u32::try_from(space_index).expect("the number of spaces should fit in a u32"));

        self.worker_entry_mut(worker).holders += 1;
        if slot >= self.holders.len() {
            self.holders.resize(slot + 1, None);
        }
        let previous = self.holders[slot].replace(Holder {
            worker: worker.no(),
            lane,
            local_id,
            space,
        });
        assert!(
            previous.is_none(),
            "a holder slot should be freed before it is reused"
        );
    }

    /// Removes the holder in `slot`, along with any space, local ID or worker entry that only this holder used.
    fn remove_holder(&mut self, slot: usize) {
        let holder = self
            .holders
            .get_mut(slot)
            .and_then(Option::take)
            .expect("the holder being removed should exist");

        let space = &mut self.spaces[holder.space.0 as usize];
        let entry = space.as_mut().expect("a space should outlive its holders");
        let members_index = entry.members;
        entry.local_ids.remove(holder.local_id.0);
        if entry.local_ids.is_empty() {
            *space = None;
        }
        self.free_unused_local_id(members_index, holder);

        let entry = self.workers[holder.worker.0 as usize]
            .as_mut()
            .expect("a holder's worker should have an entry");
        entry.holders -= 1;
        self.forget_unused(holder.worker);
    }

    /// Replaces or removes the age profile of a holder's blocks, and updates the keyspace's reuse statistics. Only
    /// placed coverage has ages.
    fn set_ages(&mut self, holder: Holder, profile: Option<Arc<AgeProfile>>) {
        let space = self.spaces[holder.space.0 as usize].as_ref();
        let Some(&Space { members, .. }) = space.filter(|space| space.coverage == Coverage::Placed)
        else {
            return;
        };

        let entry = self.workers[holder.worker.0 as usize].as_mut();
        let ages = &mut entry.expect("a holder's worker should have an entry").ages;
        ages.retain(|ages| ages.members != members);

        if let Some(profile) = profile
            && let Some(keyspace_members) = &mut self.members[members]
        {
            keyspace_members.reuse_ages.record(&profile);
            ages.push(Ages { members, profile });
        }
    }

    /// Sets the load that one peer puts on a worker, and recomputes the total over all peers.
    fn set_peer_load(&mut self, replica_id: ReplicaId, worker: &Arc<Worker>, load: Load) {
        let entry = self.worker_entry_mut(worker);
        if load == Load::default() {
            entry.load_by_peer.remove(&replica_id);
        } else {
            entry.load_by_peer.insert(replica_id, load);
        }

        entry.peer_load = entry
            .load_by_peer
            .values()
            .copied()
            .fold(Load::default(), Load::plus);
        self.forget_unused(worker.no());
    }

    /// Frees the local ID of a former holder, unless its worker has other coverage in the keyspace.
    fn free_unused_local_id(&mut self, members_index: usize, holder: Holder) {
        let mut spaces = self.spaces.iter().flatten();
        if spaces.any(|space| {
            space.members == members_index && space.local_ids.contains(holder.local_id.0)
        }) {
            return;
        }

        let slot = &mut self.members[members_index];
        let members = slot
            .as_mut()
            .expect("a keyspace should outlive its holders");
        Arc::make_mut(&mut members.local_ids).free(holder.worker);
        members.hidden.remove(holder.local_id.0);
        if members.local_ids.is_empty() {
            *slot = None;
        }
    }

    /// Hides a worker from lookups in all keyspaces, or makes it visible again.
    fn set_hidden(&mut self, worker: WorkerNo, is_hidden: bool) {
        for members in self.members.iter_mut().flatten() {
            match members.local_ids.get(worker) {
                Some(local_id) if is_hidden => members.hidden.insert(local_id.0),
                Some(local_id) => members.hidden.remove(local_id.0),
                None => {}
            }
        }
    }

    fn worker_entry(&self, worker: WorkerNo) -> Option<&WorkerEntry> {
        self.workers.get(worker.0 as usize)?.as_ref()
    }

    /// Returns a worker's entry, creating an empty one if necessary.
    fn worker_entry_mut(&mut self, worker: &Arc<Worker>) -> &mut WorkerEntry {
        let index = worker.no().0 as usize;
        if index >= self.workers.len() {
            self.workers.resize(index + 1, None);
        }

        self.workers[index].get_or_insert_with(|| WorkerEntry {
            worker: Arc::clone(worker),
            holders: 0,
            view: None,
            feed: None,
            load_by_peer: BTreeMap::new(),
            peer_load: Load::default(),
            ages: SmallVec::new(),
        })
    }

    /// Drops a worker's entry if it is empty, which releases the index's reference to the [`Worker`].
    fn forget_unused(&mut self, worker: WorkerNo) {
        let slot = &mut self.workers[worker.0 as usize];
        if slot.as_ref().is_some_and(WorkerEntry::is_empty) {
            *slot = None;
        }
    }
}

/// Returns the index of the matching entry, and the entry. If none matches, creates one in the first free slot.
fn find_or_insert<T>(
    slots: &mut Vec<Option<T>>,
    matches: impl Fn(&T) -> bool,
    new: impl FnOnce() -> T,
) -> (usize, &mut T) {
    let found = slots
        .iter()
        .position(|slot| slot.as_ref().is_some_and(&matches));
    let index = found
        .or_else(|| slots.iter().position(Option::is_none))
        .unwrap_or(slots.len());

    if index == slots.len() {
        slots.push(None);
    }
    (index, slots[index].get_or_insert_with(new))
}
