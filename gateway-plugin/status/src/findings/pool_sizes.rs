//! [`PoolSizes`] detects a busy pool whose workers have come back under another model name.
//!
//! Autoscalers shrink and grow pools all the time, so sizes alone prove nothing. The sign of a mistake is that a new
//! model name has appeared with the missing workers, while the traffic has stayed with the old name. Workers are
//! counted rather than tracked, because replaced pods have new IDs.

use std::collections::BTreeMap;

use super::Finding;
use crate::incident::Text;
use crate::incident_kind::IncidentKind;
use crate::models::ModelView;
use crate::results::Results;
use crate::text::{list, model_phrase, plural};

/// How long earlier sizes are remembered, unless they show a loss.
const HISTORY_MS: u64 = 3_600_000;
const PERIODS_MAX: usize = 128;
/// Sizes that last for a shorter time are forgotten, such as those while a gateway discovers its workers.
const PERIOD_MS_MIN: u64 = 5_000;
/// The requests per minute from which a pool is busy.
const REQUESTS_MIN: u64 = 10;
/// A pool has kept its traffic if this fraction remains. An autoscaler halves a pool only after a larger drop.
const KEPT_FRACTION: f64 = 0.75;
/// A pool counts as idle if its load per worker is below this fraction of the busy pool's.
const IDLE_FRACTION: f64 = 0.1;

/// The recent sizes of all pools, ending with the current ones.
#[derive(Debug, Default)]
pub(crate) struct PoolSizes(Vec<Period>);

/// A time during which no pool changed its size.
#[derive(Debug)]
struct Period {
    start_ms: u64,
    /// When the period was last current, or last showed a loss.
    used_ms: u64,
    workers: BTreeMap<String, usize>,
    /// Each pool's mean number of requests at the end of the period.
    concurrency: BTreeMap<String, f64>,
}

impl PoolSizes {
    /// Records the current sizes, and returns a finding for each pool that has lost its workers to new, idle pools.
    pub(crate) fn update(&mut self, pools: &[ModelView], results: &Results) -> Vec<Finding> {
        // A model without any workers fails its requests, which is a different incident.
        let pools: Vec<_> = pools.iter().filter(|pool| pool.workers > 0).collect();
        self.record(&pools, results.now_ms);

        let mut findings = Vec::new();
        for pool in &pools {
            let window = results.pools.get(pool.name.as_str());
            if window.is_none_or(|window| window.minute.offered() < REQUESTS_MIN) {
                continue;
            }

            for period in &mut self.0 {
                if let Some(finding) = period.loss(pool, &pools) {
                    period.used_ms = results.now_ms;
                    findings.push(finding);
                    break;
                }
            }
        }
        findings
    }

    fn record(&mut self, pools: &[&ModelView], now_ms: u64) {
        let mut current = Period {
            start_ms: now_ms,
            used_ms: now_ms,
            workers: pools
                .iter()
                .map(|pool| (pool.name.clone(), pool.workers))
                .collect(),
            concurrency: pools
                .iter()
                .map(|pool| (pool.name.clone(), pool.results.concurrency))
                .collect(),
        };

        if let Some(last) = self.0.pop() {
            if last.workers == current.workers {
                current.start_ms = last.start_ms;
            } else if now_ms - last.start_ms >= PERIOD_MS_MIN {
                self.0.push(last);
            }
        }

        self.0.retain(|period| now_ms - period.used_ms < HISTORY_MS);
        if self.0.len() == PERIODS_MAX {
            self.0.sort_by_key(|period| period.used_ms);
            self.0.remove(0);
        }
        self.0.push(current);
    }
}

impl Period {
    /// Returns a finding if at least half of the workers that `pool` had in this period have moved to new, idle pools.
    fn loss(&self, pool: &ModelView, pools: &[&ModelView]) -> Option<Finding> {
        let before = *self.workers.get(&pool.name)?;
        let has_kept_traffic =
            pool.results.concurrency >= KEPT_FRACTION * self.concurrency.get(&pool.name)?;
        if 2 * pool.workers > before || !has_kept_traffic {
            return None;
        }

        let load = |pool: &ModelView| pool.results.concurrency / pool.workers as f64;
        let mut gained = 0;
        let mut names = Vec::new();
        for other in pools {
            let is_new = !self.workers.contains_key(&other.name);
            if is_new && load(other) < IDLE_FRACTION * load(pool) {
                gained += other.workers;
                names.push(model_phrase(&other.name));
            }
        }
        if 2 * gained < before {
            return None;
        }

        let model = model_phrase(&pool.name);
        let lost = before - pool.workers;
        let verb = plural(lost, "has", "have");
        let text = Text::new(
            format!(
                "{lost} of {before} workers {verb} left the busy pool of {model}, while {} gained {gained} with hardly any traffic",
                list(&names)
            ),
            "The remaining workers carry all of the model's traffic.",
            "Check the engines' `--served-model-name`: `covey workers list` shows each worker's models. If the change is intended, move the clients to the new name.",
        );
        Some(Finding::new(
            IncidentKind::PoolShrunk,
            &pool.name,
            model,
            text,
        ))
    }
}
