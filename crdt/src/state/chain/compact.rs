//! Compaction: removing blocks that have no holder, and merging a run into the run that ends before it.
//!
//! Unused blocks wait in a short queue before they are removed. An op that is in transit, or that a peer pulls a moment later, therefore
//! still finds its chain. The queue has a small share of all blocks, however many ops are retained.
//!
//! Compaction runs when the changes are taken. The queue has room for 16,384 blocks plus 3 % of
//! all, a million at most. A run that continues the end of its parent is merged into it only if
//! both have few holders and the run has few branches.
//!
//! Not here: moving the coverage of a merged run (`replica`). Upholds I9.

use std::collections::VecDeque;

use super::Chains;
use super::run::Run;
use crate::change::{Change, HolderSlot};
use crate::state::address::{BlockRef, RunId, Tip};

/// The queue has room for this number of blocks, and for one more per [`BLOCKS_PER_UNUSED`] stored ones.
const UNUSED_BLOCKS_MIN: u64 = 16_384;
const BLOCKS_PER_UNUSED: u64 = 32;
/// Number of holders and branches up to which a run is merged. Each of them has to be moved.
const MOVED_USERS_MAX: usize = 64;

/// Work that is due.
#[derive(Clone, Debug, Default)]
pub(super) struct Compaction {
    /// Runs that have changed.
    due: Vec<RunId>,
    /// Runs with unused blocks, oldest first. An entry can be obsolete. It then shortens the wait of its run.
    queue: VecDeque<RunId>,
    /// Unused blocks of the runs in the queue.
    unused: u64,
    unused_max: u64,
    is_flushing: bool,
}

/// The blocks of `from` were appended to `into`. The holders must move their coverage, then `from` is freed.
#[derive(Debug)]
pub(crate) struct Merge {
    pub(crate) from: RunId,
    pub(crate) into: RunId,
    pub(crate) holders: Vec<HolderSlot>,
}

impl Chains {
    /// Sets an upper bound on the number of unused blocks that wait.
    pub(crate) const fn set_unused_max(&mut self, blocks: u64) {
        self.compaction.unused_max = blocks;
    }

    /// Makes the next compaction remove all unused blocks.
    pub(crate) const fn flush(&mut self) {
        self.compaction.is_flushing = true;
    }

    pub(super) fn examine_later(&mut self, id: RunId) {
        if id != RunId::ROOT && !std::mem::replace(&mut self.run_mut(id).is_due, true) {
            self.compaction.due.push(id);
        }
    }

    /// Compacts the runs that have changed, up to the next merge. The caller completes the merge and calls this again.
    pub(crate) fn compact(&mut self, changes: &mut Vec<Change>) -> Option<Merge> {
        loop {
            while let Some(id) = self.compaction.due.pop() {
                // A run that was freed in the meantime is not due.
                if !std::mem::take(&mut self.run_mut(id).is_due) {
                    continue;
                }
                if self.can_merge(id) {
                    return Some(self.merge(id, changes));
                }
                self.count_unused(id, changes);
            }
            let Compaction {
                queue,
                unused,
                unused_max,
                is_flushing,
                ..
            } = &mut self.compaction;
            let room = (UNUSED_BLOCKS_MIN + self.blocks / BLOCKS_PER_UNUSED).min(*unused_max);
            *is_flushing &= !queue.is_empty();
            if !*is_flushing && *unused <= room && queue.len() as u64 <= room {
                return None;
            }
            let oldest = queue.pop_front()?;
            self.set_unused(oldest, 0);
            self.trim(oldest, changes);
        }
    }

    fn count_unused(&mut self, id: RunId, changes: &mut Vec<Change>) {
        let run = self.run_mut(id);
        if std::mem::take(&mut run.has_lost) && run.covered() < run.end() {
            changes.push(Change::Unused {
                run: id,
                after: run.covered(),
            });
        }
        let unused = if run.pins > 0 {
            0
        } else {
            run.end() - run.covered()
        };
        if unused > 0 && run.unused == 0 {
            self.compaction.queue.push_back(id);
        }
        self.set_unused(id, unused);
    }

    fn set_unused(&mut self, id: RunId, blocks: u32) {
        let before = std::mem::replace(&mut self.run_mut(id).unused, blocks);
        self.compaction.unused = self.compaction.unused + u64::from(blocks) - u64::from(before);
    }

    /// Removes the blocks of a run that nothing needs, and those of its ancestors that only this run needed.
    fn trim(&mut self, mut id: RunId, changes: &mut Vec<Change>) {
        loop {
            let run = self.run(id);
            if run.pins > 0 || run.unused > 0 || needed(run) == run.end() {
                return;
            }
            if needed(run) > run.start() {
                return self.cut(id, needed(run), changes);
            }
            let parent = run.parent.run;
            self.free(id, changes);
            id = parent;
        }
    }

    fn cut(&mut self, id: RunId, depth: u32, changes: &mut Vec<Change>) {
        self.unlist(id, depth);
        let run = self.run_mut(id);
        run.hashes.truncate((depth - run.start()) as usize);
        run.paths.truncate(run.anchors(depth));
        run.paths.shrink_to(2 * run.paths.len());
        changes.push(Change::Unused {
            run: id,
            after: run.covered(),
        });
        changes.push(Change::Run {
            run: id,
            start: run.start(),
            hashes: run.hashes.clone(),
        });
        self.examine_last_child(id);
    }

    /// Frees a run that has no users.
    pub(crate) fn free(&mut self, id: RunId, changes: &mut Vec<Change>) {
        self.unlist(id, self.start(id));
        self.set_unused(id, 0);
        let Run {
            parent,
            holders,
            children,
            ..
        } = std::mem::take(self.run_mut(id));
        assert_eq!(
            holders.len() + children.len(),
            0,
            "a freed run has no users"
        );
        self.run_mut(parent.run).children.remove(parent.depth, id);
        self.free.push(id);
        changes.push(Change::RunFreed { run: id });
    }

    /// Forgets the blocks of a run that are deeper than `after`.
    fn unlist(&mut self, id: RunId, after: u32) {
        let run = &self.runs[id.0 as usize];
        self.directory.remove(id, run.listed(after));
        self.blocks -= u64::from(run.end() - after);
        self.prepared = (BlockRef::ROOT, Tip::ROOT);
    }

    /// A run has a new end, at which another one may start.
    fn examine_last_child(&mut self, id: RunId) {
        if let Some((_, child)) = self.run(id).children.deepest() {
            self.examine_later(child);
        }
    }

    fn can_merge(&self, id: RunId) -> bool {
        let (run, parent) = (self.run(id), self.run(self.parent(id).run));
        let fits = run.start() == parent.end() && run.hashes.len() <= parent.room();
        fits && run.pins == 0
            && run.holders.len() > 0
            && run.holders.len() + run.children.len() <= MOVED_USERS_MAX
    }

    fn merge(&mut self, from: RunId, changes: &mut Vec<Change>) -> Merge {
        let run = self.run(from);
        let (into, hashes) = (
            run.parent.run,
            self.since(
                run.start(),
                BlockRef {
                    run: from,
                    depth: run.end(),
                },
            ),
        );
        self.grow(into, &hashes, changes);
        changes.push(Change::RunMerged {
            run: from,
            after: self.parent(from),
        });
        self.run_mut(into).has_lost |= self.run(from).has_lost;
        // If a run has path ids, all anchors before it have them, too.
        let paths = std::mem::take(&mut self.run_mut(from).paths);
        self.run_mut(into).paths.extend(paths);
        for (depth, child) in std::mem::take(&mut self.run_mut(from).children).to_vec() {
            self.run_mut(child).parent.run = into;
            self.run_mut(into).children.insert(depth, child);
        }
        self.examine_last_child(into);
        Merge {
            from,
            into,
            holders: self
                .run(from)
                .holders
                .to_vec()
                .into_iter()
                .map(|(_, slot)| slot)
                .collect(),
        }
    }

    /// Returns whether all counts are right and each block is needed or will be removed (I9). For tests and the simulator.
    pub(crate) fn is_consistent(&self) -> bool {
        let sum = |of: fn(&Run) -> usize| self.runs.iter().map(of).sum::<usize>() as u64;
        self.runs
            .iter()
            .all(|run| run.is_due || run.pins > 0 || run.unused > 0 || needed(run) == run.end())
            && sum(|run| run.hashes.len()) == self.blocks
            && sum(|run| run.unused as usize) == self.compaction.unused
            && sum(|run| run.children.len()) == self.runs() as u64
            && sum(|run| run.listed(run.start()).count()) == self.directory.len() as u64
    }
}

/// Returns the depth of the last block that a holder or another run needs.
fn needed(run: &Run) -> u32 {
    run.covered()
        .max(run.children.deepest().map_or(0, |(depth, _)| depth))
}
