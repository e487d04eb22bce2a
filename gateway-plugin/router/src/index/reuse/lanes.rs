//! [`Lanes`]: the part of the index for workers that have a layout.

use std::ops::Range;
use std::sync::Arc;

use covey_crdt::change::RunId;
use covey_crdt::lane::{LaneId, LaneKind, Layout, Tier};
use covey_crdt::table::Table;

use super::marks::{Marks, Positions};
use super::rule::{Group, Rule};
use super::spans::{Span, Spans};
use crate::fleet::WorkerNo;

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

    pub(super) fn of(&self, worker: WorkerNo) -> Option<&WorkerLanes> {
        self.workers.get(&worker)
    }

    /// Sets the layout of a worker that has no blocks.
    pub(in crate::index) fn set_layout(&mut self, worker: WorkerNo, layout: Option<Arc<Layout>>) {
        self.workers.remove(&worker);
        if let Some(layout) = layout {
            let (rule, runs) = (Rule::new(&layout), Table::default());
            self.workers
                .insert(worker, WorkerLanes { layout, rule, runs });
        }
    }

    /// Adds or removes the blocks of a lane that end at `depths`. Their run starts after `run_start` positions.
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
        // Only a faulty publisher has blocks in a lane that it does not list.
        let Ok(nth) = layout.lanes().binary_search_by_key(&lane, |meta| meta.lane) else {
            return;
        };
        let (group, kind) = (Group::of(layout, nth), layout.lanes()[nth].kind);
        let blocks = depths.start / group.stride..depths.end / group.stride;
        let spans = runs.entry(run).or_default();
        let has_partial = depths.len() > blocks.len() || !is_held;
        if kind == LaneKind::Full && group.stride > 1 && has_partial {
            spans.set(group.track.partial(), depths, is_held, |_, _| {});
        }
        spans.set(group.track, blocks, is_held, |span, is_held| {
            let is_sparsest = rule.sparsest == Some(lane.group());
            let positions =
                is_sparsest.then(|| positions(rule, &group, lane.tier(), span, run_start));
            if let Some(positions) = positions.filter(|it| it.first <= it.last) {
                self.marks.set(run, worker, positions, is_held);
            }
        });
        if spans.is_empty() {
            runs.remove(&run);
        }
    }
}

/// Returns the positions in an interval at which its group can accept a prefix.
fn positions(rule: &Rule, group: &Group, tier: Tier, span: Span, run_start: u32) -> Positions {
    // Otherwise, the start of a window can be in the run before this one, or in a faster tier.
    let is_after_gap = tier == Tier::Device && span.start() > run_start / group.stride;
    let needed = if is_after_gap { group.window } else { 1 };
    let stage = rule.stages.iter().find(|stage| stage.tier == tier);
    // Blocks in host memory also continue a hit in storage, which can have another alignment.
    let is_shared = tier == Tier::Host && rule.stages.iter().any(|it| it.tier == Tier::Storage);
    Positions {
        tier,
        last: span.end * group.stride,
        first: span
            .start()
            .saturating_add(needed)
            .saturating_mul(group.stride),
        alignment: stage
            .filter(|_| !is_shared)
            .map_or(1, |stage| stage.alignment),
    }
}
