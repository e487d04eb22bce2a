//! Shows that the swarm finds each mutant: replays its stored seed, and searches another one if that no longer finds
//! it.
//!
//! A seed that also fails without the mutant does not count. A run that does not end is aborted.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

use covey_mesh::limits::Sizes;
use rayon::prelude::*;
use serde::Serialize;

use crate::check::mutant::Mutant;
use crate::check::swarm::{CHECKED_SEEDS, on_threads, without_panic_messages};
use crate::scenario::Plan;
use crate::world::{Watch, World};

/// A run with more events does not end. The largest runs without a mutant have a tenth of this.
const EVENTS_MAX: u64 = 5_000_000;

/// First lines of a Markdown table. Its rows are [`MutantSearch`]s.
pub const HEADER: &str = "| mutant | description | found by | seed |\n|---|---|---|---:|\n";

/// Result of the search for one mutant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MutantSearch {
    /// Name of the mutant.
    pub name: &'static str,
    /// Description of the mutant.
    pub description: &'static str,
    /// The violated invariant, or `panic` for an assertion of the core; `None` if no seed found the mutant.
    pub invariant: Option<&'static str>,
    /// The seed that found it.
    pub seed: Option<u64>,
    /// Whether the stored seed no longer finds it.
    pub is_outdated: bool,
}

impl fmt::Display for MutantSearch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "| `{}` | {} | ", self.name, self.description)?;
        match self.invariant.zip(self.seed) {
            Some((by, seed)) if self.is_outdated => {
                write!(f, "{by} | {seed} (store it in sim/src/check/mutant.rs) |")
            }
            Some((by, seed)) => write!(f, "{by} | {seed} |"),
            None => write!(f, "**not found** | |"),
        }
    }
}

/// Checks the mutants that have a seed, on `jobs` threads. `each` receives every result.
pub fn search_all(
    mutants: &[Mutant],
    jobs: usize,
    each: impl Fn(&MutantSearch) + Sync,
) -> Vec<MutantSearch> {
    let searches = mutants
        .par_iter()
        .filter_map(|mutant| Some(search(*mutant, mutant.seed?)))
        .inspect(&each);
    on_threads(jobs, || searches.collect())
}

fn search(mutant: Mutant, stored: u64) -> MutantSearch {
    let others = CHECKED_SEEDS
        .filter(|seed| *seed != stored && has_conditions(mutant, &Plan::from_seed(*seed)));
    let found = std::iter::once(stored).chain(others).find_map(|seed| {
        let invariant = mutant.with(|| violated(seed))?;
        violated(seed).is_none().then_some((seed, invariant))
    });
    let (seed, invariant) = found.unzip();
    MutantSearch {
        name: mutant.name,
        description: mutant.description,
        invariant,
        seed,
        is_outdated: seed != Some(stored),
    }
}

/// Returns whether a plan has the conditions under which a rare bug has an effect. Other plans are skipped.
fn has_conditions(mutant: Mutant, plan: &Plan) -> bool {
    let (sizes, usual) = (&plan.sizes, Sizes::default());
    match mutant.name {
        "layout-not-repaired" => plan.caches.iter().any(|cache| !cache.is_plain()),
        "pending-unbounded" => plan.serving.is_none(),
        "held-ops-unbounded" => sizes.held_bytes < usual.held_bytes,
        "vector-cut-locally" => sizes.replica_ids < usual.replica_ids,
        "tombstones-uncut" => sizes.tombstones < usual.tombstones,
        "restores-last-vector" => plan.saves.is_some(),
        _ => true,
    }
}

/// Returns the first invariant that a seed violates.
fn violated(seed: u64) -> Option<&'static str> {
    let run = || {
        let mut world = World::new(Plan::from_seed(seed), Watch::default());
        while world.step() {
            if world.outcome().events >= EVENTS_MAX {
                return Some("I9");
            }
        }
        world
            .outcome()
            .violations
            .first()
            .map(|first| first.invariant)
    };
    without_panic_messages(|| catch_unwind(AssertUnwindSafe(run))).unwrap_or(Some("panic"))
}
