//! [`ReuseLookup`]: one prompt in the stored coverage of all workers.

use covey_crdt::keyspace::Keyspace;
use covey_crdt::lane::Tier;
use smallvec::SmallVec;

use super::lanes::{Lanes, WorkerLanes};
use super::marks::Path;
use super::rule::Search;
use super::spans::OnPath;
use super::{Reuse, ReuseSettings};
use crate::bits::Bits;
use crate::fleet::WorkerNo;
use crate::index::Overlap;
use crate::random::mix;

/// Maximum number of evaluations of the rule in a search: of workers with equal bounds, and of all. A holder is missed
/// only behind this many workers whose sparsest group promises as much, and whose other groups do not have it.
const EQUAL_PROBES_MAX: usize = 32;
const PROBES_MAX: usize = 2 * EQUAL_PROBES_MAX;
/// Savings are whole multiples of this part of a token, so that a bound and the result that reaches it are equal.
const PARTS: u64 = 1_024;

/// Workers with equal upper bounds.
#[derive(Clone, Debug)]
struct Class {
    depth: u32,
    /// Saved positions, in [`PARTS`].
    saved: u64,
    workers: Bits,
}

/// A prompt in one version of the index.
#[derive(Debug)]
pub struct ReuseLookup<'a> {
    pub(super) lanes: &'a Lanes,
    /// The holders among the workers with one cache. [`Self::find_holders`] adds others.
    holders: Overlap,
    path: Path,
    unit_tokens: u32,
    /// The position before the last token, which engines always compute.
    limit: u32,
    settings: ReuseSettings,
    evaluated: SmallVec<[(WorkerNo, Reuse); 3]>,
}

impl<'a> ReuseLookup<'a> {
    /// Creates a lookup. `path` returns the runs of the prompt. It is not called in a fleet without layouts.
    pub(in crate::index) fn new(
        lanes: &'a Lanes,
        holders: Overlap,
        path: impl FnOnce() -> Path,
        keyspace: &Keyspace,
        prompt_tokens: u64,
        settings: &ReuseSettings,
    ) -> Self {
        let unit_tokens = keyspace.block_units;
        let limit = prompt_tokens.saturating_sub(1) / u64::from(unit_tokens);
        Self {
            lanes,
            holders,
            path: if lanes.is_empty() {
                Path::new()
            } else {
                path()
            },
            unit_tokens,
            limit: u32::try_from(limit).unwrap_or(u32::MAX / 2),
            settings: *settings,
            evaluated: SmallVec::new(),
        }
    }

    /// Returns the tokens that a worker reuses.
    #[must_use]
    pub fn at(&self, worker: WorkerNo) -> Reuse {
        let Some(lanes) = self.lanes.of(worker) else {
            let depth = self.holders.depth_of(worker).min(self.limit);
            let tokens = self.tokens(depth);
            return Reuse {
                tokens,
                saved_tokens: tokens,
                prefix_tokens: tokens,
                is_whole: depth == self.limit,
                ..Reuse::default()
            };
        };
        let known = self.evaluated.iter().find(|(no, _)| *no == worker);
        known.map_or_else(|| self.evaluate(lanes), |(_, reuse)| *reuse)
    }

    /// Returns the holders by the blocks that they save: all workers with one cache, and those of
    /// [`Self::find_holders`].
    #[must_use]
    pub const fn holders(&self) -> &Overlap {
        &self.holders
    }

    /// Finds the `count` eligible workers with a layout that save the most. `random` selects among equal ones.
    ///
    /// Workers are evaluated in the order of their upper bounds, until `count` of them have reached the next bound.
    pub fn find_holders(
        &mut self,
        count: usize,
        is_eligible: impl Fn(WorkerNo) -> bool,
        mut random: u64,
    ) {
        if self.path.is_empty() {
            return;
        }
        for mut class in self.classes() {
            let bound = class.saved * u64::from(self.unit_tokens) / PARTS;
            let probes_max = PROBES_MAX.min(self.evaluated.len() + EQUAL_PROBES_MAX);
            let reaches = |(_, reuse): &&(WorkerNo, Reuse)| reuse.saved_tokens >= bound;
            while self.evaluated.len() < probes_max
                && self.evaluated.iter().filter(reaches).count() < count
            {
                random = mix(random.wrapping_add(1));
                let Some(worker) = class.workers.take_any(random).map(WorkerNo) else {
                    break;
                };
                if let Some(lanes) = self.lanes.of(worker).filter(|_| is_eligible(worker)) {
                    self.evaluated.push((worker, self.evaluate(lanes)));
                }
            }
        }
        for (worker, reuse) in &self.evaluated {
            let blocks = reuse.saved_tokens.div_ceil(self.unit_tokens.into());
            self.holders.insert(blocks as u32, *worker);
        }
    }

    /// Returns the workers by the most that they can save, in descending order.
    fn classes(&self) -> SmallVec<[Class; 4]> {
        let mut classes: SmallVec<[Class; 4]> = SmallVec::new();
        let steps = self.lanes.marks.deepest(&self.path, self.limit);
        for (tier, steps) in Tier::ALL.into_iter().zip(steps) {
            let (value, faster) = (self.value(tier), classes.len());
            for (depth, mut workers) in steps {
                for nth in 0..faster {
                    let mut both = classes[nth].clone();
                    both.workers.keep(&workers);
                    workers.subtract(&both.workers);
                    if depth > both.depth && !both.workers.is_empty() {
                        classes[nth].workers.subtract(&both.workers);
                        both.saved += u64::from(depth - both.depth) * value;
                        classes.push(Class { depth, ..both });
                    }
                }
                let saved = u64::from(depth) * value;
                classes.extend((!workers.is_empty()).then_some(Class {
                    depth,
                    saved,
                    workers,
                }));
            }
        }
        classes.sort_unstable_by_key(|class| std::cmp::Reverse(class.saved));
        classes
    }

    /// Returns the [`PARTS`] of a token that are saved by loading it from a tier.
    fn value(&self, tier: Tier) -> u64 {
        let cost = match tier {
            Tier::Device => return PARTS,
            Tier::Host => self.settings.host_cost,
            // The bounds rely on this order.
            Tier::Storage => self.settings.storage_cost.max(self.settings.host_cost),
        };
        ((1.0 - cost.clamp(0.0, 1.0)) * PARTS as f64) as u64
    }

    fn tokens(&self, depth: u32) -> u64 {
        u64::from(depth) * u64::from(self.unit_tokens)
    }

    fn evaluate(&self, WorkerLanes { layout, rule, runs }: &WorkerLanes) -> Reuse {
        let mut reuse = Reuse {
            unknown: if rule.is_known {
                None
            } else {
                self.settings.lacks(layout)
            },
            ..Reuse::default()
        };
        if reuse.unknown.is_some() || layout.unit_tokens() != self.unit_tokens {
            return reuse;
        }
        let in_run = |(run, depth): &(_, u32)| Some((*depth, runs.get(run)?));
        let runs: SmallVec<[_; 4]> = self.path.iter().filter_map(in_run).collect();
        let held = OnPath(&runs);
        let chunk = self
            .settings
            .chunk_tokens
            .map_or(1, |tokens| tokens.get().div_ceil(self.unit_tokens));
        let (mut from, mut prefix, mut saved) = (0, 0, 0);
        for stage in &rule.stages {
            let hit = stage.hit(
                Search {
                    held: &held,
                    from,
                    chunk,
                },
                self.limit,
            );
            let tokens = self.tokens(hit.depth - from);
            match stage.tier {
                Tier::Device => {}
                Tier::Host => reuse.host_tokens = tokens,
                Tier::Storage => reuse.storage_tokens = tokens,
            }
            if hit.prefix >= prefix {
                (prefix, reuse.limited_by) = (hit.prefix, hit.limited_by);
            }
            (from, saved) = (hit.depth, saved + tokens * self.value(stage.tier));
        }
        Reuse {
            tokens: self.tokens(from),
            saved_tokens: saved / PARTS,
            prefix_tokens: self.tokens(prefix),
            is_whole: prefix >= self.limit - self.limit % rule.whole,
            ..reuse
        }
    }
}
