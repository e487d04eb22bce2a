//! Searches the first seed that finds each mutant.
//!
//! Seeds are tried in order from 0. A seed that also fails without the mutant does not count. A run that does not end is aborted.
//!
//! Not here: the mutants (`covey_crdt::mutant`), a single run (`world`).

use std::collections::BTreeMap;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

use covey_crdt::mutant::Mutant;
use covey_mesh::limits::Sizes;
use serde::Serialize;

use crate::check::swarm::without_panic_messages;
use crate::scenario::{Fault, Plan};
use crate::world::{Watch, World};
use covey_engine::Group;

/// A run with more events does not end. The largest runs without a mutant have a tenth of this.
const EVENTS_MAX: u64 = 5_000_000;

/// First lines of a Markdown table. Its rows are [`MutantSearch`]s.
pub const HEADER: &str = "| mutant | description | found by | seeds needed |\n|---|---|---|---:|\n";

/// Result of the search for one mutant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MutantSearch {
    /// Name of the mutant.
    pub name: &'static str,
    /// Description of the mutant.
    pub description: &'static str,
    /// The violated invariant, or `panic` for an assertion of the core; `None` if no seed found the mutant.
    pub invariant: Option<&'static str>,
    /// Number of seeds up to the first one that found it, or of all seeds.
    pub seeds_needed: u64,
}

impl fmt::Display for MutantSearch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let by = self.invariant.unwrap_or("**not found**");
        write!(
            f,
            "| `{}` | {} | {by} | {} |",
            self.name, self.description, self.seeds_needed
        )
    }
}

/// Searches every mutant that seeds can show, within its limit, on `jobs` threads. `each` receives every result.
pub fn search_all(
    mutants: &[Mutant],
    jobs: usize,
    each: impl Fn(&MutantSearch) + Sync,
) -> Vec<MutantSearch> {
    let mutants: Vec<Mutant> = mutants
        .iter()
        .copied()
        .filter(|mutant| mutant.within() > 0)
        .collect();
    let (next, searches) = (AtomicUsize::new(0), Mutex::new(BTreeMap::new()));
    let work = || {
        loop {
            let nth = next.fetch_add(1, Ordering::Relaxed);
            let Some(mutant) = mutants.get(nth) else {
                return;
            };
            let search = search(*mutant);
            each(&search);
            searches
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .insert(nth, search);
        }
    };
    std::thread::scope(|scope| (0..jobs.max(1)).for_each(|_| _ = scope.spawn(work)));
    searches
        .into_inner()
        .unwrap_or_else(PoisonError::into_inner)
        .into_values()
        .collect()
}

fn search(mutant: Mutant) -> MutantSearch {
    let finds = |seed| {
        mutant
            .with(|| violated(seed))
            .filter(|_| violated(seed).is_none())
    };
    let mut seeds =
        (0..mutant.within()).filter(|seed| has_conditions(mutant, &Plan::from_seed(*seed)));
    let first = seeds.find_map(|seed| Some((seed, finds(seed)?)));
    MutantSearch {
        name: mutant.name(),
        description: mutant.description(),
        invariant: first.map(|(_, invariant)| invariant),
        seeds_needed: first.map_or(mutant.within(), |(seed, _)| seed + 1),
    }
}

/// Returns whether a plan has the conditions under which a rare bug has an effect. Other plans are skipped.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "most bugs have an effect in most plans"
)]
fn has_conditions(mutant: Mutant, plan: &Plan) -> bool {
    let (sizes, usual) = (&plan.sizes, Sizes::default());
    match mutant {
        Mutant::RaisedContinues => {
            plan.feeds.is_some()
                && plan
                    .events
                    .iter()
                    .any(|event| matches!(event.fault, Fault::Raise { .. }))
        }
        Mutant::OvertakenFeedContinues => plan.feeds.is_some() && plan.nodes > 2,
        Mutant::LayoutNotRepaired | Mutant::AbsentLaneAccepts => {
            plan.caches.iter().any(|cache| !cache.is_plain())
        }
        Mutant::CheckpointIsSpan => {
            let mut groups = plan.caches.iter().flat_map(|cache| &cache.groups);
            groups.any(|group| *group == Group::Recurrent)
        }
        Mutant::KeyTakesAllPlaces
        | Mutant::ShareCountsAllKeys
        | Mutant::RejectedIsPlaced
        | Mutant::RejectedStaysPending
        | Mutant::StaleViewRejects => plan.serving.is_some(),
        Mutant::PendingUnbounded | Mutant::PublishesAtSelection => plan.serving.is_none(),
        Mutant::HeldOpsUnbounded => sizes.held_bytes < usual.held_bytes,
        Mutant::VectorCutLocally => sizes.replica_ids < usual.replica_ids,
        Mutant::TombstonesUncut => sizes.tombstones < usual.tombstones,
        Mutant::RestoresLastVector => plan.saves.is_some(),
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
