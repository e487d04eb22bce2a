//! [`ModelView`]: a pool with its workers, recent results and cache curve.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_router::Router;
use covey_router::fleet::{CURVE_SIZES, Curve, ModelCard, Pool};
use serde::{Deserialize, Serialize};

use super::results::{Results, ResultsView};

/// A pool. Workers, routing mode and curve are those that the viewer knows.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ModelView {
    /// The base model; `*` for workers that report none.
    pub name: String,
    /// Number of its workers.
    pub workers: usize,
    /// Number of them that can get requests.
    pub eligible_workers: usize,
    /// `on`, `off` or `shadow`; empty if only other gateways have the pool.
    pub routing_mode: String,
    /// Results of all gateways.
    pub results: ResultsView,
    /// `None` until there are enough placements, or if the capacity of the workers is unknown.
    pub curve: Option<CurveView>,
}

/// The hit ratio that the recent traffic of a pool would have with one pooled LRU cache of several sizes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct CurveView {
    /// Capacity of all workers of the pool in tokens.
    pub capacity_tokens: u64,
    /// Multiples of the capacity (¼, ½, 1, 2, 4), each with its hit ratio, 0 to 1.
    pub points: Vec<(f64, f64)>,
    /// The hit ratio that the same traffic had at the workers that it was sent to.
    pub actual: Option<f64>,
}

impl From<Curve> for CurveView {
    fn from(curve: Curve) -> Self {
        Self {
            capacity_tokens: curve.capacity_tokens,
            points: CURVE_SIZES.into_iter().zip(curve.hit_ratios).collect(),
            actual: Some(curve.actual),
        }
    }
}

impl ModelView {
    /// Returns the pools of a router, without results.
    #[must_use]
    pub fn of_all(router: &Router) -> Vec<Self> {
        let roster = router.roster();
        let of = |pool: &Arc<Pool>| {
            let workers = roster.of(pool.workers());
            let eligible = workers.filter(|worker| router.eligibility(worker).is_ok());
            let base = roster.models().find(Some(pool.name().as_str()));
            Self {
                name: ModelCard::base(pool.name()).id(),
                workers: pool.workers().len(),
                eligible_workers: eligible.count(),
                routing_mode: base.map_or_else(String::new, |it| it.routing_mode().to_string()),
                results: ResultsView::default(),
                curve: pool.curve(router.clock().now_us()).map(CurveView::from),
            }
        };
        roster.models().pools().map(of).collect()
    }
}

/// Adds the results to the pools of the viewer, and the models that only have results. They are sorted by name.
pub(super) fn rows(pools: &[ModelView], results: &Results, now_ms: u64) -> Vec<ModelView> {
    let named = |name: &str| ModelView {
        name: name.to_owned(),
        ..ModelView::default()
    };
    let all = results.models().map(named).chain(pools.iter().cloned());
    let by_name: BTreeMap<String, ModelView> = all.map(|row| (row.name.clone(), row)).collect();
    let with_results = |row: ModelView| ModelView {
        results: results.view(now_ms, Some(&row.name)),
        ..row
    };
    by_name.into_values().map(with_results).collect()
}
