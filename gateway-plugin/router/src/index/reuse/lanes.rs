//! [`Lanes`] indexes the KV caches of workers that have several attention groups or memory tiers.
//!
//! A *lane* is one attention group in one memory tier, and is evicted independently. A worker's *layout* lists its
//! lanes. Lanes can have different block sizes, so offsets into a prompt are given in *positions*, a unit that divides
//! all of them. A block is `stride` positions long. A *run* is an unbranched stretch of the prefix tree.
//!
//! The index stores each lane's cached blocks as intervals. For each worker's sparsest attention group, it also
//! maintains [`Marks`], which give a fast upper bound on the worker's cache hit.

use std::ops::Range;
use std::sync::Arc;

use covey_crdt::change::RunId;
use covey_crdt::lane::{LaneId, LaneKind, Layout, Tier};
use covey_crdt::table::Table;

use super::marks::{Marks, Positions};
use super::rule::{Group, Rule};
use super::spans::{Span, Spans};
use crate::workers::WorkerNo;

/// The lanes of one worker.
#[derive(Clone, Debug)]
pub(super) struct WorkerLanes {
    pub(super) layout: Arc<Layout>,
    pub(super) rule: Rule,
    pub(super) runs: Table<RunId, Spans>,
}

/// The lanes of all workers that have a layout.
#[derive(Clone, Debug, Default)]
pub(in crate::index) struct Lanes {
    workers: Table<WorkerNo, WorkerLanes>,
    pub(super) marks: Marks,
}

impl Lanes {
    pub(super) fn is_empty(&self) -> bool {
        self.workers.is_empty()
    }

    pub(super) fn get(&self, worker: WorkerNo) -> Option<&WorkerLanes> {
        self.workers.get(&worker)
    }

    /// Sets or removes a worker's layout. The worker must not have any blocks in the index.
    pub(in crate::index) fn set_layout(&mut self, worker: WorkerNo, layout: Option<Arc<Layout>>) {
        self.workers.remove(&worker);
        if let Some(layout) = layout {
            let rule = Rule::new(&layout);
            let runs = Table::default();
            self.workers
                .insert(worker, WorkerLanes { layout, rule, runs });
        }
    }

    /// Adds (`is_held`) or removes a lane's blocks that end within the position range `depths`, and updates the marks.
    /// The blocks lie in `run`, which starts at position `run_start`.
    pub(in crate::index) fn set(
        &mut self,
        worker: WorkerNo,
        lane: LaneId,
        run: RunId,
        run_start: u32,
        depths: Range<u32>,
        is_held: bool,
    ) {
        let Some(WorkerLanes { layout, rule, runs }) = self.workers.get_mut(&worker) else {
            return;
        };
        // Only a faulty publisher reports blocks in a lane that is missing from its layout.
        let Ok(lane_index) = layout.lanes().binary_search_by_key(&lane, |meta| meta.lane) else {
            return;
        };

        let group = Group::new(layout, lane_index);
        let kind = layout.lanes()[lane_index].kind;
        let blocks = depths.start / group.stride..depths.end / group.stride;
        let spans = runs.entry(run).or_default();

        // Full attention can also cache partial blocks, which end between block boundaries and are tracked separately.
        let has_partial = depths.len() > blocks.len() || !is_held;
        if kind == LaneKind::Full && group.stride > 1 && has_partial {
            spans.set(group.track.partial(), depths, is_held, |_, _| {});
        }

        spans.set(group.track, blocks, is_held, |span, is_held| {
            if rule.sparsest != Some(lane.group()) {
                return;
            }

            let positions = hit_positions(rule, &group, lane.tier(), span, run_start);
            if positions.first <= positions.last {
                self.marks.set(run, worker, positions, is_held);
            }
        });

        if spans.is_empty() {
            runs.remove(&run);
        }
    }
}

/// Returns the positions within `span`, an interval of cached blocks, at which a cache hit could end for `group`.
fn hit_positions(rule: &Rule, group: &Group, tier: Tier, span: Span, run_start: u32) -> Positions {
    // After a gap, a hit needs a whole attention window inside the span. Otherwise, the start of the window may be
    // cached in the previous run or in a faster tier, so one block can be enough.
    let is_after_gap = tier == Tier::Device && span.start() > run_start / group.stride;
    let needed_blocks = if is_after_gap { group.window } else { 1 };

    // Host blocks can also extend a hit in storage, which may have a different alignment.
    let may_extend_storage_hit =
        tier == Tier::Host && rule.stages.iter().any(|stage| stage.tier == Tier::Storage);
    let alignment = match rule.stages.iter().find(|stage| stage.tier == tier) {
        Some(stage) if !may_extend_storage_hit => stage.alignment,
        Some(_) | None => 1,
    };

    Positions {
        tier,
        last: span.end * group.stride,
        first: span
            .start()
            .saturating_add(needed_blocks)
            .saturating_mul(group.stride),
        alignment,
    }
}
