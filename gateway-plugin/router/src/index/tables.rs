//! [`Tables`]: one version of the index.
//!
//! Placed and stored coverage are looked up together or separately. Workers with several groups or tiers have their
//! stored coverage in `reuse` instead. Upholds I8: a published version does not change.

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

use self::entries::{Ages, Holder, Known, Members, Space};
use super::op::Op;
use super::overlap::{Overlap, Version};
use super::pending::Pending;
use super::reuse::{Lanes, ReuseLookup, ReuseSettings};
use super::reuse_ages::ReuseAges;
use super::runs::{Run, Runs, SpaceNo};
use super::walk::{keep_deepest, walk};
use crate::bits::Bits;
use crate::fleet::{Worker, WorkerNo};

/// A version of the index.
#[derive(Clone, Debug, Default)]
pub(super) struct Tables {
    version: Version,
    runs: Runs,
    members: Vec<Option<Members>>,
    spaces: Vec<Option<Space>>,
    holders: Vec<Option<Holder>>,
    workers: Vec<Option<Known>>,
    /// The records of removed workers. The replica keeps thousands, so they must not keep a [`Worker`] alive (I9).
    tombstones: BTreeMap<WorkerId, Arc<WorkerView>>,
    lanes: Lanes,
    pub(super) pending: Pending,
    /// The named registers of the other live gateways. Entries are never empty.
    pub(super) registers: BTreeMap<String, BTreeMap<ReplicaId, Arc<[u8]>>>,
}

impl Tables {
    /// Creates an empty version for a new replica ID.
    pub(super) fn new(replica_id: u64) -> Self {
        Self {
            version: Version {
                replica_id,
                changes: 0,
            },
            ..Self::default()
        }
    }

    pub(super) const fn version(&self) -> Version {
        self.version
    }

    /// Returns the workers that have a prefix of `chain`, by one kind of coverage or by the deeper of both.
    pub(super) fn lookup(
        &self,
        only: Option<Coverage>,
        keyspace: &Arc<Keyspace>,
        chain: &[BlockHash],
    ) -> Overlap {
        match self.runs.find(chain, 0) {
            Some(first) => self.follow(first, only, keyspace, chain),
            None => Overlap {
                version: self.version,
                ..Overlap::default()
            },
        }
    }

    /// Looks a prompt up in the stored coverage of all workers.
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

    /// Returns the steps of placed and stored coverage. If it were inlined, a prompt without coverage would pay for its
    /// stack frame.
    #[inline(never)]
    fn follow(
        &self,
        first: &Run,
        only: Option<Coverage>,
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
        let mut found = None;
        // Only spaces with the first block can have a prefix, so other keyspaces cost nothing.
        for reaches in first.reaches.chunk_by(|a, b| a.space == b.space) {
            let no = reaches[0].space;
            let Some(space) = self.spaces[no.0 as usize]
                .as_ref()
                .filter(|space| space.is_read() && only.is_none_or(|only| only == space.coverage))
            else {
                continue;
            };
            let members = self.members[space.members].as_ref();
            let Some(members) = members.filter(|members| members.keyspace == *keyspace) else {
                continue;
            };
            let is_first = steps.is_empty();
            walk(&self.runs, first, no, &space.seats, chain, steps);
            if is_first {
                steps.reverse();
            } else {
                keep_deepest(steps);
            }
            found = Some(members);
        }
        if let Some(Members { seats, hidden, .. }) = found {
            if !hidden.is_empty() {
                steps.retain_mut(|step| {
                    let before = step.len();
                    let has_any = step.subtract(hidden);
                    *is_partly_hidden |= !has_any || step.len() < before;
                    has_any
                });
            }
            if seats.has_moved() {
                steps.iter_mut().for_each(|step| step.resolve(seats));
            }
        }
        overlap
    }

    /// Returns the feed of a worker.
    pub(super) fn feed(&self, worker: WorkerNo) -> Option<&FeedView> {
        self.known(worker)?.feed.as_deref()
    }

    /// Returns the ID of a worker.
    pub(super) fn id(&self, worker: WorkerNo) -> Option<&WorkerId> {
        self.known(worker).map(|known| known.worker.id())
    }

    /// Returns all records, also tombstones.
    pub(super) fn views(&self) -> impl Iterator<Item = &WorkerView> {
        let known = self.workers.iter().flatten();
        let views = known.filter_map(|known| known.view.as_ref());
        views.chain(self.tombstones.values()).map(Arc::as_ref)
    }

    /// Returns the record of a removed worker.
    pub(super) fn tombstone(&self, worker: &WorkerId) -> Option<&WorkerView> {
        self.tombstones.get(worker).map(Arc::as_ref)
    }

    /// Returns the record of a worker, unless it is removed.
    pub(super) fn view(&self, worker: WorkerNo) -> Option<&WorkerView> {
        self.known(worker)?.view.as_deref()
    }

    /// Returns the load of all other live gateways at a worker.
    pub(super) fn others(&self, worker: WorkerNo) -> Load {
        self.known(worker)
            .map_or_else(Load::default, |known| known.others)
    }

    pub(super) fn ages(
        &self,
        worker: WorkerNo,
        keyspace: &Arc<Keyspace>,
    ) -> Option<(&AgeProfile, &ReuseAges)> {
        self.known(worker)?.ages.iter().find_map(|ages| {
            let members = self.members[ages.members].as_ref()?;
            (members.keyspace == *keyspace).then(|| (&*ages.profile, &members.reuse_ages))
        })
    }

    pub(super) fn profiles(
        &self,
        worker: WorkerNo,
    ) -> impl Iterator<Item = (&Keyspace, &AgeProfile)> {
        let all = self.known(worker).into_iter().flat_map(|known| &known.ages);
        all.filter_map(|ages| {
            Some((
                &*self.members[ages.members].as_ref()?.keyspace,
                &*ages.profile,
            ))
        })
    }

    /// Returns the numbers of runs and holders.
    pub(super) fn size(&self) -> (usize, usize) {
        (self.runs.len(), self.holders.iter().flatten().count())
    }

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
                self.holder(slot.0 as usize, &worker, &keyspace, lane, coverage);
            }
            Op::Feed { worker, feed } => {
                self.known_mut(&worker).feed = feed;
                self.forget_unused(worker.no());
            }
            Op::HolderFreed { slot } => {
                self.set_ages(self.holder_in(slot), None);
                self.holder_freed(slot.0 as usize);
            }
            Op::Reach {
                slot,
                run,
                before,
                after,
            } => {
                let holder = self.holder_in(slot);
                self.runs
                    .get_mut(run)
                    .set_reach(holder.space, holder.seat, before, after);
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
            Op::Layout { worker, layout } => self.lanes.set_layout(worker.no(), layout),
            Op::Worker { worker, view } => {
                self.tombstones.remove(worker.id());
                self.set_hidden(worker.no(), false);
                self.known_mut(&worker).view = Some(view);
            }
            Op::WorkerGone {
                id,
                worker,
                tombstone,
            } => self.worker_gone(id, worker.as_ref(), tombstone),
            Op::Load {
                replica_id,
                worker,
                load,
            } => self.load(replica_id, &worker, load),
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

    fn worker_gone(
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
            self.known_mut(worker).view = None;
            self.set_hidden(worker.no(), true);
            self.forget_unused(worker.no());
        }
    }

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
        holder.expect("only a live holder has coverage")
    }

    fn holder(
        &mut self,
        slot: usize,
        worker: &Arc<Worker>,
        keyspace: &Arc<Keyspace>,
        lane: LaneId,
        coverage: Coverage,
    ) {
        let is_hidden = self.view(worker.no()).is_none();
        let (members_at, members) = find_or_insert(
            &mut self.members,
            |members| members.keyspace == *keyspace,
            || Members {
                keyspace: Arc::clone(keyspace),
                seats: Arc::default(),
                hidden: Bits::default(),
                reuse_ages: ReuseAges::NONE,
            },
        );
        let seat = Arc::make_mut(&mut members.seats).take(worker.no());
        if is_hidden {
            members.hidden.insert(seat.0);
        }
        let (space_at, space) = find_or_insert(
            &mut self.spaces,
            |space| (space.members, space.lane, space.coverage) == (members_at, lane, coverage),
            || Space {
                members: members_at,
                lane,
                coverage,
                seats: Bits::default(),
            },
        );
        space.seats.insert(seat.0);
        let space = SpaceNo(u32::try_from(space_at).expect("keyspaces are bounded"));
        self.known_mut(worker).holders += 1;
        if slot >= self.holders.len() {
            self.holders.resize(slot + 1, None);
        }
        let before = self.holders[slot].replace(Holder {
            worker: worker.no(),
            lane,
            seat,
            space,
        });
        assert!(
            before.is_none(),
            "a holder slot is reused only after it was freed"
        );
    }

    fn holder_freed(&mut self, slot: usize) {
        let holder = self
            .holders
            .get_mut(slot)
            .and_then(Option::take)
            .expect("a holder is freed once, after it was made");
        let space = &mut self.spaces[holder.space.0 as usize];
        let entry = space
            .as_mut()
            .expect("a holder's space exists as long as the holder");
        let members_at = entry.members;
        entry.seats.remove(holder.seat.0);
        if entry.seats.is_empty() {
            *space = None;
        }
        self.free_unused_seat(members_at, holder);
        let known = self.workers[holder.worker.0 as usize]
            .as_mut()
            .expect("a holder's worker is known");
        known.holders -= 1;
        self.forget_unused(holder.worker);
    }

    /// Replaces or removes the profile of a holder.
    fn set_ages(&mut self, holder: Holder, profile: Option<Arc<AgeProfile>>) {
        let space = self.spaces[holder.space.0 as usize].as_ref();
        let Some(&Space { members, .. }) = space.filter(|it| it.coverage == Coverage::Placed)
        else {
            return;
        };
        let known = self.workers[holder.worker.0 as usize].as_mut();
        let ages = &mut known.expect("a holder's worker is known").ages;
        ages.retain(|ages| ages.members != members);
        if let (Some(profile), Some(all)) = (profile, &mut self.members[members]) {
            all.reuse_ages.record(&profile);
            ages.push(Ages { members, profile });
        }
    }

    fn load(&mut self, replica_id: ReplicaId, worker: &Arc<Worker>, load: Load) {
        let known = self.known_mut(worker);
        if load == Load::default() {
            known.registers.remove(&replica_id);
        } else {
            known.registers.insert(replica_id, load);
        }
        known.others = known
            .registers
            .values()
            .copied()
            .fold(Load::default(), Load::plus);
        self.forget_unused(worker.no());
    }

    /// Frees the seat of a former holder, unless its worker has other coverage in the keyspace.
    fn free_unused_seat(&mut self, members_at: usize, holder: Holder) {
        let mut spaces = self.spaces.iter().flatten();
        if spaces.any(|space| space.members == members_at && space.seats.contains(holder.seat.0)) {
            return;
        }
        let slot = &mut self.members[members_at];
        let members = slot
            .as_mut()
            .expect("a holder's keyspace exists as long as the holder");
        Arc::make_mut(&mut members.seats).free(holder.worker);
        members.hidden.remove(holder.seat.0);
        if members.seats.is_empty() {
            *slot = None;
        }
    }

    fn set_hidden(&mut self, worker: WorkerNo, is_hidden: bool) {
        for members in self.members.iter_mut().flatten() {
            match members.seats.of(worker) {
                Some(seat) if is_hidden => members.hidden.insert(seat.0),
                Some(seat) => members.hidden.remove(seat.0),
                None => {}
            }
        }
    }

    fn known(&self, worker: WorkerNo) -> Option<&Known> {
        self.workers.get(worker.0 as usize)?.as_ref()
    }

    fn known_mut(&mut self, worker: &Arc<Worker>) -> &mut Known {
        let at = worker.no().0 as usize;
        if at >= self.workers.len() {
            self.workers.resize(at + 1, None);
        }
        self.workers[at].get_or_insert_with(|| Known {
            worker: Arc::clone(worker),
            holders: 0,
            view: None,
            feed: None,
            registers: BTreeMap::new(),
            others: Load::default(),
            ages: SmallVec::new(),
        })
    }

    fn forget_unused(&mut self, worker: WorkerNo) {
        let slot = &mut self.workers[worker.0 as usize];
        if slot.as_ref().is_some_and(|k| {
            k.holders == 0 && k.view.is_none() && k.feed.is_none() && k.registers.is_empty()
        }) {
            *slot = None;
        }
    }
}

/// Returns the matching entry with its position. If there is none, a new one takes the first free slot.
fn find_or_insert<T>(
    slots: &mut Vec<Option<T>>,
    matches: impl Fn(&T) -> bool,
    new: impl FnOnce() -> T,
) -> (usize, &mut T) {
    let found = slots
        .iter()
        .position(|slot| slot.as_ref().is_some_and(&matches));
    let at = found
        .or_else(|| slots.iter().position(Option::is_none))
        .unwrap_or(slots.len());
    if at == slots.len() {
        slots.push(None);
    }
    (at, slots[at].get_or_insert_with(new))
}
