//! [`ReuseLookup`] predicts one prompt's cache hit at each worker, based on KV events.
//!
//! For a worker with a single cache, the hit is simply the longest cached prefix. A worker with several attention
//! groups or memory tiers has a *layout*, and its hit has to be computed with the engine's rule. That is too expensive
//! to do for every worker, so a branch-and-bound search evaluates only the most promising ones.
//!
//! A *holder* is a worker that has part of the prompt. Depths are measured in *positions* of `unit_tokens` tokens.

use covey_crdt::keyspace::Keyspace;
use covey_crdt::lane::Tier;
use smallvec::SmallVec;

use super::lanes::{Lanes, WorkerLanes};
use super::marks::Path;
use super::rule::Search;
use super::spans::OnPath;
use super::{Reuse, UnknownRule};
use crate::bits::Bits;
use crate::config::ReuseSettings;
use crate::index::Overlap;
use crate::random::mix;
use crate::workers::WorkerNo;

/// The most workers with the same upper bound that a search evaluates. A holder is missed only if this many workers
/// with an equally good bound turn out to fall short of it.
const CLASS_EVALUATIONS_MAX: usize = 32;
/// The most workers that a search evaluates in total.
const EVALUATIONS_MAX: usize = 2 * CLASS_EVALUATIONS_MAX;
/// The fixed-point scale for savings. Integer arithmetic makes a result that reaches its bound compare equal to it.
const SAVINGS_SCALE: u64 = 1_024;

/// A group of workers with the same upper bound.
#[derive(Clone, Debug)]
struct BoundClass {
    depth: u32,
    /// The most positions that these workers can save, multiplied by [`SAVINGS_SCALE`].
    saved: u64,
    workers: Bits,
}

/// The lookup of one prompt in one index snapshot.
#[derive(Debug)]
pub struct ReuseLookup<'a> {
    pub(super) lanes: &'a Lanes,
    /// The holders found so far. Initially, these are only the workers with a single cache.
    holders: Overlap,
    path: Path,
    unit_tokens: u32,
    /// The deepest possible hit. It excludes the last token, which engines always compute.
    limit: u32,
    settings: ReuseSettings,
    evaluated: SmallVec<[(WorkerNo, Reuse); 3]>,
}

impl<'a> ReuseLookup<'a> {
    /// Creates a lookup. `path` computes the prompt's path through the prefix tree, and is called only if some worker
    /// has a layout.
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

    /// Returns the predicted cache hit at `worker`.
    #[must_use]
    #[inline]
    pub fn for_worker(&self, worker: WorkerNo) -> Reuse {
        let Some(lanes) = self.lanes.get(worker) else {
            // A worker with a single cache reuses its whole cached prefix.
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

        let memoized = self
            .evaluated
            .iter()
            .find(|(evaluated, _)| *evaluated == worker);
        memoized.map_or_else(|| self.evaluate(lanes), |(_, reuse)| *reuse)
    }

    /// Returns the holders, ordered by the blocks that they save. Workers with a layout are included only if
    /// [`Self::find_holders`] evaluated them.
    #[must_use]
    pub const fn holders(&self) -> &Overlap {
        &self.holders
    }

    /// Finds the `count` eligible workers with a layout that save the most, and adds them to the holders. `random`
    /// breaks ties.
    ///
    /// Workers are evaluated in order of decreasing upper bound, until `count` results are at least as good as the next
    /// bound.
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
            let bound = class.saved * u64::from(self.unit_tokens) / SAVINGS_SCALE;
            let evaluations_max = EVALUATIONS_MAX.min(self.evaluated.len() + CLASS_EVALUATIONS_MAX);
            let reaches_bound = |(_, reuse): &&(WorkerNo, Reuse)| reuse.saved_tokens >= bound;

            while self.evaluated.len() < evaluations_max
                && self.evaluated.iter().filter(reaches_bound).count() < count
            {
                random = mix(random.wrapping_add(1));
                let Some(worker) = class.workers.take_random(random).map(WorkerNo) else {
                    break;
                };

                if let Some(lanes) = self.lanes.get(worker)
                    && is_eligible(worker)
                {
                    self.evaluated.push((worker, self.evaluate(lanes)));
                }
            }
        }

        for (worker, reuse) in &self.evaluated {
            let blocks = reuse.saved_tokens.div_ceil(self.unit_tokens.into());
            self.holders.insert(blocks as u32, *worker);
        }
    }

    /// Groups the workers by an upper bound on their savings, best first. Each memory tier contributes the positions
    /// that it has beyond the faster tiers, discounted by its loading cost.
    fn classes(&self) -> SmallVec<[BoundClass; 4]> {
        let mut classes: SmallVec<[BoundClass; 4]> = SmallVec::new();
        let steps = self.lanes.marks.deepest(&self.path, self.limit);

        for (tier, steps) in Tier::ALL.into_iter().zip(steps) {
            let saving = self.saving_per_token(tier);
            let faster_classes = classes.len();

            for (depth, mut workers) in steps {
                // Workers that also have a hit in a faster tier move to a new class if this tier extends that hit.
                for index in 0..faster_classes {
                    let mut intersection = classes[index].clone();
                    intersection.workers.intersect(&workers);
                    workers.subtract(&intersection.workers);

                    if depth > intersection.depth && !intersection.workers.is_empty() {
                        classes[index].workers.subtract(&intersection.workers);
                        intersection.saved += u64::from(depth - intersection.depth) * saving;
                        classes.push(BoundClass {
                            depth,
                            ..intersection
                        });
                    }
                }

                // The remaining workers load their whole hit from this tier.
                if !workers.is_empty() {
                    let saved = u64::from(depth) * saving;
                    classes.push(BoundClass {
                        depth,
                        saved,
                        workers,
                    });
                }
            }
        }

        classes.sort_unstable_by_key(|class| std::cmp::Reverse(class.saved));
        classes
    }

    /// Returns the fraction of a token's prefill cost that a hit in `tier` saves, multiplied by [`SAVINGS_SCALE`].
    fn saving_per_token(&self, tier: Tier) -> u64 {
        let cost = match tier {
            Tier::Device => return SAVINGS_SCALE,
            Tier::Host => self.settings.host_cost,
            // The upper bounds assume that a slower tier is never cheaper.
            Tier::Storage => self.settings.storage_cost.max(self.settings.host_cost),
        };
        ((1.0 - cost.clamp(0.0, 1.0)) * SAVINGS_SCALE as f64) as u64
    }

    fn tokens(&self, depth: u32) -> u64 {
        u64::from(depth) * u64::from(self.unit_tokens)
    }

    /// Computes the exact cache hit of a worker with a layout. Starts with the GPU cache, and lets each slower tier
    /// extend the hit. Predicts no hit if the engine's rule is unknown.
    fn evaluate(&self, WorkerLanes { layout, rule, runs }: &WorkerLanes) -> Reuse {
        let mut reuse = Reuse {
            unknown: if rule.is_known {
                None
            } else {
                UnknownRule::of(layout, &self.settings)
            },
            ..Reuse::default()
        };
        if reuse.unknown.is_some() || layout.unit_tokens() != self.unit_tokens {
            return reuse;
        }

        // Collect the worker's cached blocks along the prompt's path.
        let runs: SmallVec<[_; 4]> = self
            .path
            .iter()
            .filter_map(|(run, depth)| Some((*depth, runs.get(run)?)))
            .collect();
        let held = OnPath(&runs);
        let chunk = self
            .settings
            .chunk_tokens
            .map_or(1, |tokens| tokens.get().div_ceil(self.unit_tokens));

        let mut depth = 0;
        let mut prefix = 0;
        let mut saved = 0;
        for stage in &rule.stages {
            let search = Search {
                held: &held,
                from: depth,
                chunk,
            };
            let hit = stage.hit(search, self.limit);

            let tokens = self.tokens(hit.depth - depth);
            match stage.tier {
                Tier::Device => {}
                Tier::Host => reuse.host_tokens = tokens,
                Tier::Storage => reuse.storage_tokens = tokens,
            }
            saved += tokens * self.saving_per_token(stage.tier);
            depth = hit.depth;

            // Remember what full attention alone would allow, to explain a shorter hit.
            if hit.prefix >= prefix {
                prefix = hit.prefix;
                reuse.limited_by = hit.limited_by;
            }
        }

        Reuse {
            tokens: self.tokens(depth),
            saved_tokens: saved / SAVINGS_SCALE,
            prefix_tokens: self.tokens(prefix),
            is_whole: prefix >= self.limit - self.limit % rule.common_stride,
            ..reuse
        }
    }
}
