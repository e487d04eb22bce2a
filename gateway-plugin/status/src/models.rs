//! [`ModelView`]: a pool with its workers, recent results, headroom and cache curve.

use std::sync::Arc;

use covey_router::fleet::{CURVE_SIZES, Curve, ModelCard, Pool};
use covey_router::{Router, Slo};
use serde::{Deserialize, Serialize};

use crate::headroom::{Headroom, Usage};
use crate::results::counts::QueueView;
use crate::results::view::ResultsView;

/// A pool. Workers, routing mode and curve are those that the viewer knows.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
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
    /// The limits of its goodput.
    pub slo: Slo,
    /// Requests that wait now, at all gateways and engines.
    pub queue: QueueView,
    /// `None` while it has no eligible worker, or none of its requests has ended yet.
    pub headroom: Option<Headroom>,
    /// The input of `headroom`.
    #[serde(skip)]
    pub usage: Usage,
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
}

impl From<Curve> for CurveView {
    fn from(curve: Curve) -> Self {
        Self {
            capacity_tokens: curve.capacity_tokens,
            points: CURVE_SIZES.into_iter().zip(curve.hit_ratios).collect(),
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
            let eligible: Vec<_> = workers
                .filter(|worker| router.eligibility(worker).is_ok())
                .collect();
            // A report can be seconds old, and count requests that have ended.
            let in_flight = eligible
                .iter()
                .map(|it| (it, router.link().in_flight(it)))
                .filter(|(_, requests)| *requests > 0);
            let waiting = in_flight.filter_map(|(it, requests)| {
                Some(it.last_report()?.requests?.waiting.min(requests))
            });
            let base = roster.models().find(Some(pool.name().as_str()));
            Self {
                name: ModelCard::base(pool.name()).id(),
                workers: pool.workers().len(),
                eligible_workers: eligible.len(),
                slo: router.config().slo_of(pool.name()),
                queue: QueueView {
                    engines: waiting.fold(0, u32::saturating_add),
                    ..QueueView::default()
                },
                headroom: None,
                usage: Usage {
                    cache_utilization: router
                        .working_set_share(pool)
                        .or_else(|| router.pinned_share(pool)),
                    prefill_tokens_per_s: pool.prefill_tokens_per_s(),
                    slots: eligible.iter().filter_map(|it| it.slots()).max(),
                },
                routing_mode: base.map_or_else(String::new, |it| it.routing_mode().to_string()),
                results: ResultsView::default(),
                curve: pool.curve(router.clock().now_us()).map(CurveView::from),
            }
        };
        roster.models().pools().map(of).collect()
    }
}

/// The requests of one API key for one pool.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TenantView {
    /// Name of the key.
    pub name: String,
    /// The base model.
    pub model: String,
    /// Results of all gateways.
    pub results: ResultsView,
}
