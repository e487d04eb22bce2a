//! Mutation testing: verifies that random simulation detects each mutant (a deliberate protocol bug).
//!
//! Every mutant stores a seed that is known to expose it. If that seed no longer does, the search tries other seeds. A
//! seed that also fails without the mutant does not count.

use std::fmt;
use std::panic::catch_unwind;

use covey_mesh::limits::Sizes;
use rayon::prelude::*;
use serde::Serialize;

use super::mutant::{FoundBy, Mutant};
use super::swarm::{CHECKED_SEEDS, on_threads, without_panic_messages};
use crate::compare::{RandomScenario, Twin, TwinRun};
use crate::scenario::{Plan, is_scheduling_seed};
use crate::world::{RunOptions, World};

/// A run that reaches this many events is aborted as endless. The largest runs without a mutant have a tenth as many.
const EVENTS_MAX: u64 = 5_000_000;

/// The header of a Markdown table. Each [`MutantSearch`] is displayed as one of its rows.
pub const HEADER: &str = "| mutant | description | found by | seed |\n|---|---|---|---:|\n";

/// Result of the search for one mutant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MutantSearch {
    /// The mutant's name.
    pub name: &'static str,
    /// The bug and its effect.
    pub description: &'static str,
    /// The violated invariant, `panic` if an assertion failed, or the twin to which Covey lost. `None` if no seed
    /// exposed the mutant.
    pub invariant: Option<String>,
    /// The seed that exposed the mutant.
    pub seed: Option<u64>,
    /// Whether the stored seed no longer exposes the mutant.
    pub is_outdated: bool,
}

impl fmt::Display for MutantSearch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "| `{}` | {} | ", self.name, self.description)?;
        match self.invariant.as_ref().zip(self.seed) {
            Some((invariant, seed)) if self.is_outdated => {
                write!(
                    f,
                    "{invariant} | {seed} (store it in sim/src/search/mutant.rs) |"
                )
            }
            Some((invariant, seed)) => write!(f, "{invariant} | {seed} |"),
            None => write!(f, "**not found** | |"),
        }
    }
}

/// Searches for every mutant that has a stored seed, using `jobs` threads. Calls `on_result` as each search finishes.
pub fn search_all(
    mutants: &[Mutant],
    jobs: usize,
    on_result: impl Fn(&MutantSearch) + Sync,
) -> Vec<MutantSearch> {
    let searches = mutants
        .par_iter()
        .filter_map(|mutant| search(*mutant))
        .inspect(&on_result);
    on_threads(jobs, || searches.collect())
}

/// Finds a seed that fails with the mutant and passes without it, trying the stored seed first. Returns `None` if the
/// mutant has no stored seed.
fn search(mutant: Mutant) -> Option<MutantSearch> {
    let (stored_seed, twin) = match mutant.found_by {
        FoundBy::Swarm(seed) => (seed, None),
        FoundBy::Twin(seed, twin) => (seed, Some(twin)),
        FoundBy::Test => return None,
    };
    let failure = |seed| match twin {
        Some(twin) => is_lost(seed, twin).then(|| format!("twin {twin}")),
        None => first_violation(seed).map(str::to_owned),
    };

    let other_seeds =
        CHECKED_SEEDS.filter(|seed| *seed != stored_seed && can_trigger(mutant, *seed));
    let mut candidates = std::iter::once(stored_seed).chain(other_seeds);

    let found = candidates.find_map(|seed| {
        let invariant = mutant.with(|| failure(seed))?;
        let passes_without_mutant = failure(seed).is_none();
        passes_without_mutant.then_some((seed, invariant))
    });

    let (seed, invariant) = found.unzip();
    Some(MutantSearch {
        name: mutant.name,
        description: mutant.description,
        invariant,
        seed,
        is_outdated: seed != Some(stored_seed),
    })
}

/// Returns whether the mutant can have any effect with a seed. Some bugs need rare settings, so most seeds can be
/// skipped.
fn can_trigger(mutant: Mutant, seed: u64) -> bool {
    let plan = Plan::from_seed(seed);
    let sizes = &plan.sizes;
    let defaults = Sizes::default();

    match mutant.name {
        "layout-not-repaired" => plan.caches.iter().any(|cache| !cache.is_plain()),
        "pending-unbounded" => plan.serving.is_none(),
        "held-ops-unbounded" => sizes.held_bytes < defaults.held_bytes,
        "vector-cut-locally" => sizes.replica_ids < defaults.replica_ids,
        "tombstones-uncut" => sizes.tombstones < defaults.tombstones,
        "restores-last-vector" => plan.saves.is_some(),
        "full-queue-rejects-newcomer"
        | "priorities-ignored"
        | "retry-skips-admission"
        | "outage-empties-queue"
        | "failed-read-published"
        | "usage-not-reconciled" => is_scheduling_seed(plan.seed),
        _ => true,
    }
}

/// Returns whether Covey loses to `twin` in a seed of the workload search.
fn is_lost(seed: u64, twin: Twin) -> bool {
    let twin_runs = RandomScenario::from_seed(seed, &[twin])
        .and_then(|drawn| TwinRun::all(&drawn.scenario(), &[twin]));
    twin_runs.is_ok_and(|runs| runs.iter().any(|run| run.loss().is_some()))
}

/// Returns the first invariant that a seed violates, or `panic` if the run panics.
fn first_violation(seed: u64) -> Option<&'static str> {
    let result = without_panic_messages(|| catch_unwind(|| run_bounded(seed)));
    result.unwrap_or(Some("panic"))
}

/// Runs a seed and returns the first violated invariant. An endless run violates I9 (all work is bounded).
fn run_bounded(seed: u64) -> Option<&'static str> {
    let mut world = World::new(Plan::from_seed(seed), RunOptions::default());
    while world.step() {
        if world.timeline.events >= EVENTS_MAX {
            return Some("I9");
        }
    }

    Some(world.timeline.violations.first()?.invariant)
}
