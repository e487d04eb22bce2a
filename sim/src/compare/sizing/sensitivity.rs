//! Sensitivity analysis: repeats a capacity search with faster engines, slower engines and smaller caches.
//!
//! Scaling the result by the step time error would not do. Near a latency limit, slightly slower steps force much
//! smaller batches, or put the limit out of reach.
//!
//! Each search starts from the central result and moves in only one direction, so the range always contains that result.

use std::collections::BTreeMap;

use rayon::prelude::*;
use serde::Serialize;

use super::variation::Variation;
use super::{CONFIGURED_GUESS_ERROR, Goal, Sizer, Sizing, SizingError, Trial};
use crate::scenario::Method;
use crate::scenario::file::{Description, Scenario};

/// A smaller cache must cost more than this many load levels (of 1 % each) to count. Less could be random variation.
const LOAD_NOISE_LEVELS: i64 = 3;

/// How a search result changes if the real engines differ from the simulated ones.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Sensitivity {
    /// The results at both ends of the engine model's error. `None` if no engine in use has a measured error.
    pub range: Option<ErrorRange>,
    /// The result with smaller GPU caches, if that is worse than the central result.
    pub smaller_cache: Option<Outcome>,
}

/// The search results at both ends of the engine model's measured error.
#[derive(Clone, Debug, Serialize)]
pub struct ErrorRange {
    /// The result if real engines are faster than simulated.
    pub optimistic: Outcome,
    /// The result if real engines are slower than simulated.
    pub pessimistic: Outcome,
}

/// The result of a search with modified engines.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Outcome {
    /// The fleet and load that meet the SLO, or `None` if nothing within the search's limits does.
    pub capacity: Option<Capacity>,
    /// The sizes or loads that were tried, in ascending order.
    pub trials: Vec<Trial>,
}

/// A fleet, and a load that it serves within the SLO.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Capacity {
    /// Total number of workers.
    pub workers: usize,
    /// Number of GPUs by type. Empty unless every worker's GPUs are known.
    pub gpus: BTreeMap<String, usize>,
    /// The load as a multiple of the configured load.
    pub load: f64,
    /// Completed requests per second.
    pub throughput_per_s: f64,
}

/// Fills in [`Sizing::sensitivity`] for the results that [`size`](super::size) returned for the same file and goal.
///
/// # Errors
/// Fails if the scenario is invalid at a size or load that a search tries, or if a run violates an invariant.
pub fn add_sensitivity(
    description: &Description,
    goal: Goal<'_>,
    sizings: &mut [Sizing],
    on_run: &(dyn Fn(Method, &Scenario) + Sync),
) -> Result<(), SizingError> {
    let sizer = Sizer::new(description, goal, on_run)?;

    sizings.par_iter_mut().try_for_each(|sizing| {
        let (range, smaller_cache) = rayon::join(
            || error_range(&sizer, sizing),
            || with_smaller_cache(&sizer, sizing),
        );
        sizing.sensitivity = Sensitivity {
            range: range?,
            smaller_cache: smaller_cache?,
        };
        Ok(())
    })
}

/// Searches at both ends of the engines' measured error, if it is known.
fn error_range(sizer: &Sizer<'_>, central: &Sizing) -> Result<Option<ErrorRange>, SizingError> {
    let groups = central.scenario.groups_with_engines();
    if groups
        .iter()
        .all(|(_, engine)| engine.step_time_range.is_none())
    {
        return Ok(None);
    }

    let (optimistic, pessimistic) = rayon::join(
        || search_again(sizer, central, Variation::Fastest),
        || search_again(sizer, central, Variation::Slowest),
    );
    Ok(Some(ErrorRange {
        optimistic: optimistic?,
        pessimistic: pessimistic?,
    }))
}

/// Searches with smaller caches. Returns `None` if the central result still holds, or never did.
fn with_smaller_cache(sizer: &Sizer<'_>, central: &Sizing) -> Result<Option<Outcome>, SizingError> {
    if !central.is_met {
        return Ok(None);
    }

    let outcome = search_again(sizer, central, Variation::SmallerCache)?;
    let tolerated_load = sizer.load_at(&starting_levels(sizer, central, Variation::SmallerCache));
    let is_unchanged = outcome.capacity.as_ref().is_some_and(|capacity| {
        capacity.workers == central.workers && capacity.load >= tolerated_load
    });
    Ok((!is_unchanged).then_some(outcome))
}

/// Returns the levels from which a search with modified engines starts.
fn starting_levels(sizer: &Sizer<'_>, central: &Sizing, variation: Variation) -> Vec<i64> {
    let mut levels = central.levels.clone();
    let first = &sizer.dimensions[0];
    if first.is_load() && variation == Variation::SmallerCache {
        levels[0] = (levels[0] + LOAD_NOISE_LEVELS).min(*first.levels.end());
    }
    levels
}

/// Repeats one method's search with modified engines.
fn search_again(
    sizer: &Sizer<'_>,
    central: &Sizing,
    variation: Variation,
) -> Result<Outcome, SizingError> {
    let is_improvement = variation == Variation::Fastest;
    if !central.is_met && !is_improvement {
        return Ok(Outcome::default());
    }

    let start = starting_levels(sizer, central, variation);
    let mut sizer = sizer.clone();
    sizer.variation = Some(variation);
    for (dimension, &level) in sizer.dimensions.iter_mut().zip(&start) {
        dimension.levels = if is_improvement {
            *dimension.levels.start()..=level
        } else {
            level..=*dimension.levels.end()
        };
    }

    let mut search = sizer.search(central.results.method);
    let searches = search.refine_guess(&start, CONFIGURED_GUESS_ERROR)?;

    // Faster engines can fail at the central result only by chance, in which case that result stands.
    let mut capacity = central.capacity().filter(|_| is_improvement);
    if searches.iter().all(|search| search.passed.is_some()) {
        capacity = search.report(&searches)?.capacity().or(capacity);
    }

    Ok(Outcome {
        capacity,
        trials: search.trials(&searches),
    })
}
