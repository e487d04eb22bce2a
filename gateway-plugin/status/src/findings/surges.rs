//! [`Surges`] decides which failures are new, for every pool and tenant.
//!
//! A *surge* is a class of failures that has become far more common than in the [`Baseline`]. Some classes also occur
//! on top of healthy traffic, as when a scanner shares its address with real clients. Their surges count only if they
//! *displace* successes.

use std::collections::BTreeMap;

use smol_str::SmolStr;

use super::baseline::{Baseline, Surge};
use crate::own::clients::SERVED_RETENTION_MS;
use crate::results::counts::fraction;
use crate::results::errors::FailureClass::{
    self, Broken, Cancelled, ContextOverflow, RateLimited, Refused, Unfamiliar,
};
use crate::results::{Results, STEP_MS, SUBJECTS_MAX, Window};

/// The drop in successes, in standard deviations, that shows displacement.
const DROP_MIN: f64 = 3.0;
/// The drop at which learning pauses until the case is clear.
const SUSPECTED_DROP_MIN: f64 = 1.5;
/// Replaces [`DROP_MIN`] during a surge, so that it does not flap.
const LASTING_DROP_MIN: f64 = 1.0;
/// A new rate limit stays a problem while it admits less than this fraction of the usual successes.
const THROTTLED_FRACTION: f64 = 0.1;
/// Agents overflow the context once per conversation, shorten the prompt and carry on. That explains this share of the
/// requests, even if the traffic happens to fall at the same time.
const ROUTINE_OVERFLOW_SHARE: f64 = 0.2;
/// From this share of the requests, cancellations or context overflows cannot be a habit of clients that are served.
const NEARLY_ALL_SHARE: f64 = 0.9;
/// Fewer cancellations than this can have the same duration by chance.
const TIMEOUTS_MIN: u64 = 12;
/// The classes that are compared with the baseline. Overload has rules of its own.
const COMPARED: [FailureClass; 6] = [
    Broken,
    Refused,
    Unfamiliar,
    ContextOverflow,
    Cancelled,
    RateLimited,
];

/// A pool's name, and the name of one of its tenants or `None` for the whole pool.
pub type Scope = (SmolStr, Option<SmolStr>);

/// The baselines and current surges of all pools and tenants that were recently served.
#[derive(Debug, Default)]
pub(crate) struct Surges {
    pools: BTreeMap<SmolStr, Watched>,
    tenants: BTreeMap<(SmolStr, SmolStr), Watched>,
}

#[derive(Debug)]
pub(super) struct Watched {
    pub(super) baseline: Baseline,
    pub(super) surging: Vec<FailureClass>,
    /// When there were last any requests.
    active_ms: u64,
}

/// The recent changes that make otherwise intended rejections suspicious.
#[derive(Clone, Copy)]
pub(crate) struct ChangedLimits {
    pub(crate) has_new_keys: bool,
    pub(crate) has_shorter_context: bool,
}

impl Surges {
    /// Tests the newest results against the baselines, and lets the baselines learn from those that look normal.
    ///
    /// `changed_limits` is called with the name of a pool.
    pub(crate) fn update(
        &mut self,
        results: &Results,
        changed_limits: impl Fn(&str) -> ChangedLimits,
    ) {
        let now_ms = results.now_ms;
        watch_served(&mut self.pools, &results.pools, now_ms);
        watch_served(&mut self.tenants, &results.tenants, now_ms);
        let idle = Window::default();

        for (pool, watched) in &mut self.pools {
            let window = results.pools.get(pool).unwrap_or(&idle);
            // A tenant that switches to a wrong key falls silent, which the pool's total may hide.
            let largest_drop = |baseline: &Baseline| {
                let tenants = self.tenants.iter().filter(|((name, _), _)| name == pool);
                tenants
                    .map(|(key, tenant)| {
                        tenant
                            .baseline
                            .success_drop(results.tenants.get(key).unwrap_or(&idle), results)
                    })
                    .filter(|drop| *drop >= DROP_MIN)
                    .fold(baseline.success_drop(window, results), f64::max)
            };

            if watched.test(window, now_ms, changed_limits(pool), largest_drop) {
                watched.baseline.learn(window, 1, now_ms);
            }
        }

        for (key, watched) in &mut self.tenants {
            let window = results.tenants.get(key).unwrap_or(&idle);
            let drop = |baseline: &Baseline| baseline.success_drop(window, results);
            let is_normal = watched.test(window, now_ms, changed_limits(&key.0), drop);

            let pool = self.pools.get(&key.0);
            let may_be_locked_out = pool.is_some_and(|pool| pool.surging.contains(&Unfamiliar));
            if is_normal && !may_be_locked_out {
                watched.baseline.learn(window, STEP_MS, now_ms);
            }
        }
    }

    /// Returns whether any request was recently served.
    pub(crate) fn has_served(&self) -> bool {
        !self.pools.is_empty()
    }

    pub(super) fn pool(&self, pool: &str) -> Option<&Watched> {
        self.pools.get(pool)
    }

    pub(super) fn tenant(&self, pool: &str, tenant: &str) -> Option<&Watched> {
        self.tenants.get(&(pool.into(), tenant.into()))
    }

    /// Returns up to `count` baselines, starting with those of the pools.
    pub(crate) fn export(&self, count: usize) -> Vec<(Scope, Baseline)> {
        let pools = self
            .pools
            .iter()
            .map(|(pool, watched)| ((pool.clone(), None), watched));
        let tenants = self
            .tenants
            .iter()
            .map(|((pool, tenant), watched)| ((pool.clone(), Some(tenant.clone())), watched));

        pools
            .chain(tenants)
            .take(count)
            .map(|(scope, watched)| (scope, watched.baseline.clone()))
            .collect()
    }

    /// Adopts a peer's baselines where they rest on more requests than the local ones.
    pub(crate) fn import(&mut self, baselines: Vec<(Scope, Baseline)>, now_ms: u64) {
        for ((pool, tenant), baseline) in baselines {
            let imported = Watched::new(baseline, now_ms);
            match tenant {
                None => keep_better(&mut self.pools, pool, imported),
                Some(tenant) => keep_better(&mut self.tenants, (pool, tenant), imported),
            }
        }
    }
}

impl Watched {
    const fn new(baseline: Baseline, start_ms: u64) -> Self {
        Self {
            baseline: baseline.starting_at(start_ms),
            surging: Vec::new(),
            active_ms: start_ms,
        }
    }

    /// Updates `surging`. Returns whether the recent requests look normal enough to learn from.
    fn test(
        &mut self,
        window: &Window,
        now_ms: u64,
        changed: ChangedLimits,
        success_drop: impl Fn(&Baseline) -> f64,
    ) -> bool {
        let recent = self.baseline.unlearned(window, now_ms);
        let previous = std::mem::take(&mut self.surging);
        let mut is_normal = true;

        for class in COMPARED {
            let was_surging = previous.contains(&class);
            let is_surging = match self.baseline.surge(class, &recent) {
                Surge::None => continue,
                Surge::Possible if !was_surging => continue,
                Surge::Possible | Surge::Suspected => was_surging,
                Surge::Proven => true,
            };

            let drop_min = if was_surging {
                LASTING_DROP_MIN
            } else {
                DROP_MIN
            };
            let displaces_successes = || success_drop(&self.baseline) >= drop_min;
            let failures = window.minute.failures(&[class]);
            let minute_share =
                fraction(failures, window.minute.judged_requests(&[class])).unwrap_or(0.0);

            let is_harmful = match class {
                Unfamiliar => window.minute.completed() == 0 || displaces_successes(),
                // People cancel at any time, whereas a timeout ends every request after the same duration.
                Cancelled => {
                    let durations = &window.minute.cut_off;
                    let is_timeout =
                        durations.count() >= TIMEOUTS_MIN && durations.is_concentrated();
                    (is_timeout || minute_share >= NEARLY_ALL_SHARE) && displaces_successes()
                }
                ContextOverflow => {
                    changed.has_shorter_context
                        || minute_share >= NEARLY_ALL_SHARE
                        || (minute_share > ROUTINE_OVERFLOW_SHARE && displaces_successes())
                }
                RateLimited if changed.has_new_keys => displaces_successes(),
                // A limit that has been left in place is intended, unless it lets almost nothing through.
                RateLimited => {
                    was_surging
                        && (window.minute.completed() as f64)
                            < THROTTLED_FRACTION * 60.0 * self.baseline.successes_per_s()
                }
                Broken | Refused | FailureClass::Shed | FailureClass::Abandoned => true,
            };

            // A small drop takes a whole minute to prove, during which the failures must not be learned.
            let may_prove_harmful = match class {
                Unfamiliar => true,
                ContextOverflow => recent.share(class) > ROUTINE_OVERFLOW_SHARE,
                Cancelled => recent.share(class) >= NEARLY_ALL_SHARE,
                Broken | Refused | RateLimited | FailureClass::Shed | FailureClass::Abandoned => {
                    false
                }
            };
            is_normal &= !is_harmful
                && (!may_prove_harmful || success_drop(&self.baseline) < SUSPECTED_DROP_MIN);
            if is_harmful && is_surging {
                self.surging.push(class);
            }
        }
        is_normal
    }
}

/// Starts a baseline for each window with its first success, and drops the baselines that have long been idle.
fn watch_served<K: Clone + Ord>(
    all: &mut BTreeMap<K, Watched>,
    windows: &BTreeMap<K, Window>,
    now_ms: u64,
) {
    for (key, window) in windows {
        if let Some(watched) = all.get_mut(key) {
            watched.active_ms = now_ms;
        } else if let Some((at_ms, _)) = window
            .buckets
            .iter()
            .find(|(_, counts)| counts.completed() > 0)
        {
            keep_better(all, key.clone(), Watched::new(Baseline::default(), *at_ms));
        }
    }
    all.retain(|_, watched| now_ms - watched.active_ms < SERVED_RETENTION_MS);
}

/// Inserts a baseline, unless the table is full or has one that rests on more requests.
fn keep_better<K: Ord>(all: &mut BTreeMap<K, Watched>, key: K, new: Watched) {
    let is_better = match all.get(&key) {
        Some(known) => new.baseline.successes() > known.baseline.successes(),
        None => all.len() < SUBJECTS_MAX,
    };
    if is_better {
        all.insert(key, new);
    }
}
