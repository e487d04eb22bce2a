//! [`Model`]: one version of the index.
//!
//! Feeds contain only groups with full attention, so all groups are looked up. Their numbers depend on the model.
//! A worker has the largest of its placed and its stored coverages, because
//! placements are removed later than events arrive. Only coverage in device memory counts. Not here: the two copies of the
//! index (`publish`). Upholds I8: a published version does not change.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_crdt::change::{Coverage, FeedView, WorkerView};
use covey_crdt::hash::BlockHash;
use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::keyspace::Keyspace;
use covey_crdt::lane::{LaneId, Tier};
use covey_mesh::input::Load;

use super::op::Op;
use super::overlap::{Overlap, Step, Version};
use super::runs::{Run, Runs, SpaceNo};
use super::walk::{keep_deepest, walk};
use crate::bits::Bits;
use crate::fleet::{WorkerCell, WorkerNo};

/// The workers with one kind of coverage in a keyspace and lane.
#[derive(Clone, Debug)]
struct Space {
    keyspace: Arc<Keyspace>,
    lane: LaneId,
    coverage: Coverage,
    workers: Bits,
}

impl Space {
    /// Returns whether lookups read this space.
    fn is_read(&self) -> bool {
        match self.coverage {
            Coverage::Placed => self.lane == LaneId::PLAIN,
            Coverage::Stored => self.lane.tier() == Tier::Device,
        }
    }
}

/// A holder: worker, keyspace and lane.
#[derive(Clone, Copy, Debug)]
struct Holder {
    worker: WorkerNo,
    space: SpaceNo,
}

/// A worker in this version. The cell keeps the number of the worker valid.
#[derive(Clone, Debug)]
struct Known {
    cell: Arc<WorkerCell>,
    holders: u32,
    view: Option<Arc<WorkerView>>,
    feed: Option<Arc<FeedView>>,
    registers: BTreeMap<ReplicaId, Load>,
    others: Load,
}

/// A version of the index.
#[derive(Clone, Debug, Default)]
pub(super) struct Model {
    version: Version,
    runs: Runs,
    spaces: Vec<Option<Space>>,
    holders: Vec<Option<Holder>>,
    workers: Vec<Option<Known>>,
    /// Workers with a record that is not a tombstone. Lookups return only these.
    recorded: Bits,
}

impl Model {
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

    /// Returns the workers that have a prefix of `chain`.
    pub(super) fn lookup(&self, keyspace: &Arc<Keyspace>, chain: &[BlockHash]) -> Overlap {
        match self.runs.find(chain, 0) {
            Some(first) => self.follow(first, keyspace, chain),
            None => Overlap {
                version: self.version,
                ..Overlap::default()
            },
        }
    }

    /// Returns the steps of placed and stored coverage. If it were inlined, a prompt without coverage would pay for its stack frame.
    #[inline(never)]
    fn follow(&self, first: &Run, keyspace: &Arc<Keyspace>, chain: &[BlockHash]) -> Overlap {
        let mut overlap = Overlap {
            version: self.version,
            ..Overlap::default()
        };
        let Overlap {
            steps,
            is_partly_hidden,
            ..
        } = &mut overlap;
        for (no, space) in self.spaces(keyspace).filter(|(_, space)| space.is_read()) {
            let is_first = steps.is_empty();
            walk(&self.runs, first, no, &space.workers, chain, steps);
            if is_first {
                steps.reverse();
            } else {
                keep_deepest(steps);
            }
            if !space.workers.is_within(&self.recorded) {
                let mut hidden = space.workers.clone();
                hidden.subtract(&self.recorded);
                *is_partly_hidden |= steps
                    .iter()
                    .flat_map(Step::iter)
                    .any(|worker| hidden.contains(worker.0));
                steps.retain_mut(|step| step.subtract(&hidden));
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
        self.known(worker).map(|known| known.cell.id())
    }

    /// Returns all records, also tombstones.
    pub(super) fn views(&self) -> impl Iterator<Item = &WorkerView> {
        self.workers
            .iter()
            .flatten()
            .filter_map(|known| known.view.as_deref())
    }

    /// Returns the record of a worker, also a tombstone.
    pub(super) fn view(&self, worker: WorkerNo) -> Option<&WorkerView> {
        self.known(worker)?.view.as_deref()
    }

    /// Returns the load of all other live gateways at a worker.
    pub(super) fn others(&self, worker: WorkerNo) -> Load {
        self.known(worker)
            .map_or_else(Load::default, |known| known.others)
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
                cell,
                keyspace,
                lane,
                coverage,
            } => {
                self.holder(slot.0 as usize, &cell, (&keyspace, lane), coverage);
            }
            Op::Feed { cell, feed } => {
                self.known_mut(&cell).feed = feed;
                self.forget_unused(cell.no());
            }
            Op::HolderFreed { slot } => self.holder_freed(slot.0 as usize),
            Op::Reach {
                slot,
                run,
                before,
                after,
            } => {
                let holder = self
                    .holders
                    .get(slot.0 as usize)
                    .copied()
                    .flatten()
                    .expect("a reach names a live holder");
                self.runs
                    .get_mut(run)
                    .set_reach(holder.space, holder.worker, before, after);
            }
            Op::Worker { cell, view } => {
                if view.incarnation.is_removed() {
                    self.recorded.remove(cell.no().0);
                } else {
                    self.recorded.insert(cell.no().0);
                }
                self.known_mut(&cell).view = Some(view);
            }
            Op::WorkerFreed { cell } => {
                self.known_mut(&cell).view = None;
                self.recorded.remove(cell.no().0);
                self.forget_unused(cell.no());
            }
            Op::Load {
                replica_id,
                cell,
                load,
            } => self.load(replica_id, &cell, load),
        }
    }

    fn holder(
        &mut self,
        slot: usize,
        cell: &Arc<WorkerCell>,
        (keyspace, lane): (&Arc<Keyspace>, LaneId),
        coverage: Coverage,
    ) {
        let known = self
            .spaces(keyspace)
            .find(|(_, space)| (space.lane, space.coverage) == (lane, coverage))
            .map(|(no, _)| no);
        let space = known.unwrap_or_else(|| self.new_space(keyspace, lane, coverage));
        let entry = self.spaces[space.0 as usize]
            .as_mut()
            .expect("the space was just found or made");
        entry.workers.insert(cell.no().0);
        self.known_mut(cell).holders += 1;
        if slot >= self.holders.len() {
            self.holders.resize(slot + 1, None);
        }
        let before = self.holders[slot].replace(Holder {
            worker: cell.no(),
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
        entry.workers.remove(holder.worker.0);
        if entry.workers.is_empty() {
            *space = None;
        }
        let known = self.workers[holder.worker.0 as usize]
            .as_mut()
            .expect("a holder's worker is known");
        known.holders -= 1;
        self.forget_unused(holder.worker);
    }

    fn load(&mut self, replica_id: ReplicaId, cell: &Arc<WorkerCell>, load: Load) {
        let known = self.known_mut(cell);
        if load == Load::default() {
            known.registers.remove(&replica_id);
        } else {
            known.registers.insert(replica_id, load);
        }
        known.others = known
            .registers
            .values()
            .fold(Load::default(), |sum, register| Load {
                requests: sum.requests.saturating_add(register.requests),
                queued_tokens: sum.queued_tokens.saturating_add(register.queued_tokens),
            });
        self.forget_unused(cell.no());
    }

    /// Returns the spaces of a keyspace. There are few keyspaces, and most are equal by their address.
    fn spaces(&self, keyspace: &Arc<Keyspace>) -> impl Iterator<Item = (SpaceNo, &Space)> {
        let all = self
            .spaces
            .iter()
            .zip(0..)
            .filter_map(|(space, no)| Some((SpaceNo(no), space.as_ref()?)));
        all.filter(move |(_, space)| space.keyspace == *keyspace)
    }

    fn new_space(&mut self, keyspace: &Arc<Keyspace>, lane: LaneId, coverage: Coverage) -> SpaceNo {
        let at = self
            .spaces
            .iter()
            .position(Option::is_none)
            .unwrap_or(self.spaces.len());
        if at == self.spaces.len() {
            self.spaces.push(None);
        }
        self.spaces[at] = Some(Space {
            keyspace: Arc::clone(keyspace),
            lane,
            coverage,
            workers: Bits::default(),
        });
        SpaceNo(u32::try_from(at).expect("keyspaces are bounded"))
    }

    fn known(&self, worker: WorkerNo) -> Option<&Known> {
        self.workers.get(worker.0 as usize)?.as_ref()
    }

    fn known_mut(&mut self, cell: &Arc<WorkerCell>) -> &mut Known {
        let at = cell.no().0 as usize;
        if at >= self.workers.len() {
            self.workers.resize(at + 1, None);
        }
        self.workers[at].get_or_insert_with(|| Known {
            cell: Arc::clone(cell),
            holders: 0,
            view: None,
            feed: None,
            registers: BTreeMap::new(),
            others: Load::default(),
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
