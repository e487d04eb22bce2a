//! A snapshot's rows for models and tenants. Each base model is served by one *pool* of workers.

use covey_crdt::id::ModelName;
use covey_router::prediction::{CURVE_SIZES, Curve};
use covey_router::workers::{ModelCard, Worker};
use covey_router::{ANY_MODEL, Config, Router, Slo};
use serde::{Deserialize, Serialize};

use crate::headroom::{Headroom, SCALING_MARGIN, Usage};
use crate::results::counts::QueueView;
use crate::results::view::ResultsView;
use crate::text::plural;

/// The remedy for an engine whose prefix caching is off. Only vLLM reports that.
pub(crate) const ENABLE_PREFIX_CACHING: &str = "Start vLLM with `--enable-prefix-caching`.";

/// A model and its pool. The worker counts, routing mode and cache curve come from the gateway that built the snapshot.
/// If that gateway has the pool, the counts also include the workers that only other zones list.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct ModelView {
    /// The base model, or `*` for workers that report none.
    pub name: String,
    /// The number of workers in the pool.
    pub workers: usize,
    /// The number of workers that can take requests.
    pub eligible_workers: usize,
    /// `on`, `off` or `shadow`. Empty if only other gateways know the pool.
    pub routing_mode: String,
    /// Recent request results across all gateways.
    pub results: ResultsView,
    /// The model's service level objective.
    #[cfg_attr(test, ts(type = "Slo"))]
    pub slo: Slo,
    /// The requests currently queued in all gateways and engines.
    pub queue: QueueView,
    /// The autoscaling signals. `None` if they can neither be estimated nor held at an earlier value.
    pub headroom: Option<Headroom>,
    /// The demand in each zone that has a reporting gateway, sorted by zone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, ts(as = "Option<Vec<ZoneDemand>>", optional))]
    pub zones: Vec<ZoneDemand>,
    /// The router's input to the `headroom` estimate.
    #[serde(skip)]
    pub usage: Usage,
    /// The cache curve. `None` until there is enough traffic, or if the workers' cache sizes are unknown.
    pub curve: Option<CurveView>,
    /// One sentence on whether more cache memory would help, which takes both `headroom` and `curve` into account.
    pub cache_advice: Option<String>,
    /// A hint for `covey doctor`, if the engines have far more cache hits than predicted.
    #[serde(skip)]
    pub surplus_hits_hint: Option<String>,
    /// Whether the `admission_control` setting is off for the model. `false` if only other gateways know the pool.
    #[serde(skip)]
    pub is_admission_control_off: bool,
    /// Whether a worker has data-parallel ranks that Covey does not address.
    #[serde(skip)]
    pub has_unaddressed_ranks: bool,
}

/// The demand for one model at the gateways of one zone.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct ZoneDemand {
    /// The zone's name.
    pub zone: String,
    /// The number of the model's eligible workers in the zone.
    pub eligible_workers: u64,
    /// The rate of valid requests in the last minute.
    pub requests_per_s: f64,
    /// The requests that are currently queued in the zone's gateways.
    pub waiting_requests: u32,
    /// The autoscaling signals. `None` if they can neither be estimated nor held at an earlier value.
    pub headroom: Option<Headroom>,
}

/// A cache curve: the hit rate that a pool's recent traffic would get from one shared LRU cache, at several sizes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct CurveView {
    /// The combined cache size of the pool's workers.
    pub capacity_tokens: u64,
    /// Pairs of a multiple of the capacity (¼, ½, 1, 2 and 4) and the hit rate at that size, from 0 to 1.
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
    /// Describes a router's pools. Results, headroom and gateway queues are left empty: the snapshot builder fills them
    /// in from all gateways' reports.
    #[must_use]
    pub fn list(router: &Router) -> Vec<Self> {
        let fleet = router.fleet_snapshot();
        let mut views = Vec::new();

        for pool in fleet.models().pools() {
            let eligible: Vec<_> = fleet
                .resolve(pool.workers())
                .filter(|worker| router.eligibility(worker).is_ok())
                .collect();
            let queued_in_engines = eligible
                .iter()
                .map(|worker| engine_queue_length(router, worker))
                .fold(0, u32::saturating_add);
            let base_model = fleet.models().find(Some(pool.name().as_str()));

            let usage = Usage {
                // If the working set of live conversations is not measured, use the tokens that running requests pin.
                cache_utilization: router
                    .kv_budget_utilization(pool)
                    .or_else(|| router.pinned_ratio(pool)),
                prefill_tokens_per_s: pool.prefill_tokens_per_s(),
                slots: eligible.iter().filter_map(|worker| worker.slots()).max(),
                hold: Some(router.config().autoscaling_hold),
            };

            // The curve models a prefix cache, so it would promise hits that such workers cannot have.
            let uncached = fleet
                .resolve(pool.workers())
                .filter(|worker| worker.lacks_prefix_cache())
                .count();
            let curve = if uncached == 0 {
                pool.curve(router.clock().now())
            } else {
                None
            };
            let cache_advice = (uncached > 0).then(|| {
                let workers = plural(uncached, "worker", "workers");
                format!("Prefix caching is off on {uncached} {workers}. {ENABLE_PREFIX_CACHING}")
            });

            views.push(Self {
                name: ModelCard::base(pool.name()).id(),
                workers: pool.workers().len(),
                eligible_workers: eligible.len(),
                slo: router.config().slo_of(pool.name()),
                queue: QueueView {
                    queued_at_engines: queued_in_engines,
                    ..QueueView::default()
                },
                headroom: None,
                zones: Vec::new(),
                cache_advice,
                surplus_hits_hint: None,
                is_admission_control_off: is_admission_control_off(&router.config(), pool.name()),
                has_unaddressed_ranks: fleet
                    .resolve(pool.workers())
                    .any(|worker| worker.ranks_warning().is_some()),
                usage,
                routing_mode: base_model
                    .map_or_else(String::new, |model| model.routing_mode().to_string()),
                results: ResultsView::default(),
                curve: curve.map(CurveView::from),
            });
        }
        views
    }

    /// Returns the remedy for caches that are too small for the active conversations.
    pub(crate) const fn thrashing_remedy(&self) -> &'static str {
        if self.has_unaddressed_ranks {
            "Set `data_parallel` on the workers, as `covey doctor` shows. Until then, each conversation fills the caches of several ranks."
        } else if self.is_admission_control_off {
            "Turn on admission control with the setting `admission_control`, so that new conversations wait until they fit. To avoid waiting, add workers or give the engines larger caches, for example in host memory."
        } else {
            "Add workers, or give the engines larger caches, for example in host memory."
        }
    }

    /// Says whether more cache memory would help. The curve alone is misleading while admission control protects the
    /// hit rate, because requests then wait instead of missing the cache.
    pub(crate) fn advise_on_cache(&self) -> Option<&'static str> {
        /// The smallest gain in hit rate that is worth more memory.
        const GAIN_MIN: f64 = 0.03;

        let cache_bound = self
            .headroom
            .as_ref()
            .filter(|headroom| headroom.limit == "cache");
        let is_full = |headroom: &Headroom| {
            SCALING_MARGIN * headroom.needed_workers > self.eligible_workers as f64
        };
        if self.queue.waiting_for_kv_cache > 0 || cache_bound.is_some_and(is_full) {
            return Some(
                "More cache memory would help, because active conversations fill the caches.",
            );
        }

        let points = &self.curve.as_ref()?.points;
        let (_, current) = points.iter().find(|(multiple, _)| *multiple >= 1.0)?;
        Some(
            if points
                .iter()
                .any(|(_, hit_ratio)| hit_ratio - current >= GAIN_MIN)
            {
                "More cache memory would raise the hit rate."
            } else if cache_bound.is_some() {
                "The caches are large enough now, but will fill up first if traffic grows."
            } else {
                "More cache memory would not help."
            },
        )
    }
}

/// Returns whether the settings leave admission control off for a base model.
pub(crate) fn is_admission_control_off(config: &Config, model: &ModelName) -> bool {
    let setting_for = |name: &str| {
        let mut settings = config.admission_control.iter();
        settings.find(|(key, _)| key.as_str() == name)
    };
    let setting = setting_for(model.as_str()).or_else(|| setting_for(ANY_MODEL));
    setting.is_none_or(|(_, is_on)| !is_on)
}

/// Returns how many requests are queued inside a worker's engine. The engine's report can be seconds old and include
/// requests that have since finished, so it is capped at the number in flight.
pub(crate) fn engine_queue_length(router: &Router, worker: &Worker) -> u32 {
    let in_flight = router.link().in_flight(worker);
    if in_flight == 0 {
        return 0;
    }
    let reported = worker.last_report().and_then(|report| report.requests);
    reported.map_or(0, |requests| requests.waiting.min(in_flight))
}

/// One tenant's requests for one model.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub struct TenantView {
    /// The name of the tenant's API key.
    pub name: String,
    /// The base model.
    pub model: String,
    /// Recent request results across all gateways.
    pub results: ResultsView,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unaddressed_ranks_come_before_any_other_remedy() {
        let pool = ModelView {
            is_admission_control_off: true,
            has_unaddressed_ranks: true,
            ..ModelView::default()
        };
        let remedy = pool.thrashing_remedy();
        assert!(remedy.contains("`data_parallel`") && !remedy.contains("admission"));
    }

    #[test]
    fn admission_control_is_recommended_only_where_it_is_off() {
        let model = |name| ModelName::new(name).expect("a name");
        for (settings, is_recommended) in [
            (&[][..], true),
            (&[("other", true)], true),
            (&[("*", true), ("m", false)], true),
            (&[("*", true)], false),
            (&[("*", false), ("m", true)], false),
        ] {
            let mut config = Config::new(Vec::new());
            for (name, is_on) in settings {
                config.admission_control.insert(model(name), *is_on);
            }

            let pool = ModelView {
                is_admission_control_off: is_admission_control_off(&config, &model("m")),
                ..ModelView::default()
            };
            let remedy = pool.thrashing_remedy();
            assert_eq!(remedy.contains("admission"), is_recommended, "{settings:?}");
        }
    }
}
