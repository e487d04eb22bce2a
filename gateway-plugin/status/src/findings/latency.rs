//! Diagnoses why requests to a pool (the workers of one model) are slow.
//!
//! The possible causes are overload, slow workers, a noisy tenant, and two kinds of avoidable cache miss: *thrashing*,
//! where conversations are evicted between turns, and *unstable prefixes*, where something like a timestamp near the
//! start of a prompt keeps the unchanged remainder from hitting the cache.

use std::cmp::Reverse;

use super::Finding;
use super::cache_hits::{PoolHits, UNEXPECTED_MISSES_REMEDY};
use super::symptoms::are_others_served;
use crate::headroom::WASTED_FRACTION_MIN;
use crate::incident::Text;
use crate::incident_kind::IncidentKind;
use crate::models::ModelView;
use crate::results::counts::{Counts, fraction};
use crate::results::view::UnstablePrefix;
use crate::results::{MINUTE_MS, Results};
use crate::speeds::SlowWorker;
use crate::text::{duration, list, model_phrase, plural};

/// The window that is examined. Over a full minute, earlier healthy requests would mask a new problem for too long.
const RECENT_MS: u64 = 30_000;
/// The minimum sample size for a rate. A handful of users on a slow engine stay below it.
const REQUESTS_MIN: u64 = 10;
/// The shortest queue that counts as a backlog, however small the pool.
const WAITING_MIN: usize = 3;
/// A pool is overloaded if, for every this many workers, one queued request has already exceeded the TTFT limit.
const WORKERS_PER_OVERDUE_REQUEST: usize = 10;
/// The [burn rate](https://sre.google/workbook/alerting-on-slos/) of the SLO's error budget that counts as overload.
const BURN_RATE: f64 = 2.0;
/// A noisy tenant has the majority of in-flight requests, and at least this many times as many as the runner-up.
const DOMINANCE: u64 = 3;
/// Fewer wasted tokens per window than this are ignored, because they cost an engine less than a second.
const WASTED_TOKENS_MIN: f64 = 10_000.0;

/// Returns every reason for which the pool's requests are currently slow. `has_slowed` says whether its engines have
/// become slower, which has an incident of its own.
pub(crate) fn findings(
    hits: &PoolHits<'_>,
    pool: &ModelView,
    slow: &[SlowWorker<'_>],
    has_slowed: bool,
) -> Vec<Finding> {
    let results = hits.results;
    let name = pool.name.as_str();
    let recent = results.sum(Some(name), RECENT_MS);

    let slo_miss_rate = excessive_slo_miss_rate(pool, &recent, slow);
    let overdue_min = (pool.eligible_workers / WORKERS_PER_OVERDUE_REQUEST).max(WAITING_MIN);
    let is_overloaded = pool.queue.overdue as usize >= overdue_min || slo_miss_rate.is_some();

    // A heavy tenant is only a problem when there is contention.
    let dominant = if is_overloaded || has_backlog(pool) {
        dominant_tenant(results, name)
    } else {
        None
    };
    // If only that tenant suffers, the pool as a whole is not reported as overloaded.
    let is_contained = dominant.is_some_and(|(tenant, _)| are_others_served(results, name, tenant));

    let mut findings = Vec::new();
    if is_overloaded && !is_contained && (!has_slowed || has_backlog(pool)) {
        let mut finding = overload(pool, slo_miss_rate);
        // More workers would only hide the cause.
        if hits.has_unexpected_misses(name) {
            finding.text.action = UNEXPECTED_MISSES_REMEDY.to_owned();
            finding.is_due_to_mispredictions = true;
        }
        findings.push(finding);
    }
    findings.extend(slow_workers(name, slow));
    if let Some((tenant, load_fraction)) = dominant {
        findings.push(noisy_tenant(name, tenant, load_fraction, is_contained));
    }
    if !engines_refute_evictions(results, pool) {
        findings.extend(thrashing(pool, &recent));
    }
    findings.extend(unstable_prefixes(results, name));
    findings
}

/// Returns whether the engines have found most of the tokens that were presumed evicted, as with an external KV store.
/// Without `cached_tokens` in the responses, evictions are only predicted.
fn engines_refute_evictions(results: &Results, pool: &ModelView) -> bool {
    if !pool.results.cache_hits_from_engines {
        return false;
    }

    let minute = results.sum(Some(&pool.name), MINUTE_MS);
    let hit_tokens = minute.predicted_tokens + minute.thrashed_tokens / 2;
    pool.results.cache_hit_ratio > fraction(hit_tokens, minute.looked_up_tokens)
}

/// Returns whether at least one request per worker is queued.
fn has_backlog(pool: &ModelView) -> bool {
    pool.eligible_workers > 0
        && pool.queue.total() as usize >= pool.eligible_workers.max(WAITING_MIN)
}

/// Returns the fraction of recent requests that missed the SLO because of load, if it is high enough to report.
fn excessive_slo_miss_rate(
    pool: &ModelView,
    recent: &Counts,
    slow: &[SlowWorker<'_>],
) -> Option<f64> {
    // Misses on slow workers have their own incident, and so do shed or abandoned requests when there is no backlog.
    let on_slow_workers = slow
        .iter()
        .map(|worker| worker.slo_misses)
        .fold(0, u64::saturating_add);
    let mut misses = recent.slow.saturating_sub(on_slow_workers);
    if has_backlog(pool) {
        misses += recent.unserved();
    }

    // With long responses, few requests finish while many wait. Let the waiting ones count toward the sample size.
    let mut sample_size = misses;
    if misses >= WAITING_MIN as u64 && has_backlog(pool) {
        sample_size += u64::from(pool.queue.total());
    }
    if sample_size < REQUESTS_MIN {
        return None;
    }

    // The cap keeps the threshold below 100 % when the SLO target is low.
    let target = pool.slo.target;
    let threshold = (BURN_RATE * (1.0 - target)).min(1.0 - target / 2.0);
    fraction(misses, recent.slo_requests()).filter(|rate| *rate > threshold)
}

/// Describes an overloaded pool: its bottleneck, the effect on requests, and how many workers it needs.
fn overload(pool: &ModelView, slo_miss_rate: Option<f64>) -> Finding {
    let waiting = pool.queue.total();
    let (summary, alternative) = if pool.queue.waiting_for_kv_cache > waiting / 2 {
        (
            format!(
                "Overload: the KV caches cannot hold all conversations, and {waiting} requests are waiting"
            ),
            "Alternatively, give the engines larger caches, for example in host memory.",
        )
    } else if waiting <= 1 {
        (
            "Overload: the workers are too slow for the SLO".to_owned(),
            "If the engines are this slow without load, relax the limits in `[slo]` instead.",
        )
    } else {
        (
            format!("Overload: {waiting} requests are waiting for busy workers"),
            "Alternatively, reduce the load, for example with per-tenant rate limits.",
        )
    };

    let effect = match slo_miss_rate {
        Some(rate) => format!(
            "{:.0} % of requests missed the SLO in the last 30 s.",
            100.0 * rate
        ),
        None => format!(
            "{} of them have waited for more than {}.",
            pool.queue.overdue,
            duration(pool.slo.ttft_ms as u64)
        ),
    };

    let available = pool.eligible_workers;
    let needed = pool
        .headroom
        .as_ref()
        .map_or(0, |headroom| headroom.needed_workers.ceil() as usize);
    let is_slo_unreachable = pool
        .headroom
        .as_ref()
        .is_some_and(|headroom| headroom.is_slo_unreachable);
    let mut action = if is_slo_unreachable && !has_backlog(pool) {
        "More workers would not help, because the engines are too slow even at a low load. Check their settings and hardware, or relax the limits in `[slo]`.".to_owned()
    } else if needed > available {
        format!(
            "Add workers: this traffic needs about {needed}, but the pool has {available}. {alternative}"
        )
    } else {
        format!("Add workers. {alternative}")
    };
    if pool.queue.queued_at_gateways > 0 {
        action.push_str(" An autoscaler must read `covey_fleet_model_waiting_requests`, because the engines' metrics omit the gateways' queues.");
    }

    Finding::new(
        IncidentKind::Overload,
        &pool.name,
        model_phrase(&pool.name),
        Text::new(summary, effect, action),
    )
}

/// Describes a pool's slow workers, quoting the smallest slowdown among them. Returns `None` if there are none.
fn slow_workers(pool: &str, slow: &[SlowWorker<'_>]) -> Option<Finding> {
    let slowdown = slow.iter().map(|worker| worker.slowdown).reduce(f64::min)?;
    let ids: Vec<_> = slow.iter().map(|worker| worker.id).collect();
    let count = ids.len();

    let text = Text::new(
        format!(
            "{count} {} {slowdown:.0} times slower than the others serving {}",
            plural(count, "worker is", "workers are"),
            model_phrase(pool)
        ),
        "Requests to the affected workers take longer, although the load is no higher than on other workers.",
        "Check the GPU for throttling and other processes, and check the engine settings. `covey workers drain` takes a worker out of rotation.",
    );
    Some(Finding::new(
        IncidentKind::WorkerSlow,
        pool,
        list(&ids),
        text,
    ))
}

/// Returns the tenant that has far more requests in flight than any other, along with its fraction of the total.
fn dominant_tenant<'a>(results: &'a Results, pool: &'a str) -> Option<(&'a str, f64)> {
    // By Little's law, a tenant's total request duration is proportional to its mean number of requests in flight.
    let mut loads: Vec<_> = results
        .tenants_in(pool)
        .map(|(tenant, window)| {
            (
                window.sum_last(results.now_ms, RECENT_MS).duration_us(),
                tenant,
            )
        })
        .collect();
    loads.sort_unstable();
    let [.., (runner_up_us, _), (top_us, tenant)] = loads[..] else {
        return None;
    };

    let total_us = loads.iter().map(|(us, _)| *us).fold(0, u64::saturating_add);
    let load_fraction = fraction(top_us, total_us)?;
    let dominates = load_fraction > 0.5 && top_us >= DOMINANCE * runner_up_us;
    dominates.then_some((tenant, load_fraction))
}

/// Describes a tenant that floods a pool. `is_contained` means that the other tenants still meet the SLO.
fn noisy_tenant(pool: &str, tenant: &str, load_fraction: f64, is_contained: bool) -> Finding {
    let percent = 100.0 * load_fraction;
    let effect = if is_contained {
        "Its requests are queued. Other tenants are served first, and still meet the SLO."
    } else {
        "Its requests are queued. Other tenants are served first, but may still miss the SLO."
    };
    let text = Text::new(
        format!(
            "Tenant {tenant} is flooding the workers with {percent:.0} % of all queued and running requests"
        ),
        effect,
        "If this load is unintended, rate-limit the tenant with `max_requests` or `tokens_per_minute`. Otherwise, add workers.",
    );

    let location = format!("tenant {tenant} on {}", model_phrase(pool));
    Finding::new(IncidentKind::NoisyTenant, pool, location, text)
}

/// Returns a finding if many prompt tokens are recomputed because active conversations were evicted.
fn thrashing(pool: &ModelView, recent: &Counts) -> Option<Finding> {
    let thrashed = fraction(recent.thrashed_tokens, recent.looked_up_tokens)?;
    if !is_significant_waste(thrashed, recent) {
        return None;
    }

    let percent = 100.0 * thrashed;
    let text = Text::new(
        "The KV caches are too small: conversations are evicted between turns",
        format!(
            "In the last 30 s, {percent:.0} % of prompt tokens were recomputed after a pause of less than a minute."
        ),
        pool.thrashing_remedy(),
    );
    Some(Finding::new(
        IncidentKind::CacheMisses,
        &pool.name,
        model_phrase(&pool.name),
        text,
    ))
}

/// A tenant whose prompts have an unstable prefix.
struct AffectedTenant<'a> {
    /// Empty if the gateway has no tenants.
    name: &'a str,
    prefix: UnstablePrefix,
    wasted_tokens: u64,
}

/// Returns a finding if any tenant loses many cache hits to an unstable prefix.
fn unstable_prefixes(results: &Results, pool: &str) -> Option<Finding> {
    let pool_window = results.pools.get(pool)?;
    if pool_window.minute.unstable_prompts == 0 {
        return None;
    }

    // Without tenants, treat the whole pool as one unnamed tenant.
    let mut tenants: Vec<_> = results.tenants_in(pool).collect();
    if tenants.is_empty() {
        tenants.push(("", pool_window));
    }

    let mut affected = Vec::new();
    for (name, window) in tenants {
        // Light traffic needs the full minute to yield enough samples, while the short window reacts sooner.
        let prefix = costly_unstable_prefix(&window.minute)
            .or_else(|| costly_unstable_prefix(&window.sum_last(results.now_ms, RECENT_MS)));
        if let Some(prefix) = prefix {
            affected.push(AffectedTenant {
                name,
                prefix,
                wasted_tokens: window.minute.repeated_tokens,
            });
        }
    }

    affected.sort_by_key(|tenant| Reverse(tenant.wasted_tokens));
    describe_unstable_prefixes(pool, &affected)
}

/// Describes the first of the affected tenants, and lists them all as the location. Returns `None` if there are none.
fn describe_unstable_prefixes(pool: &str, affected: &[AffectedTenant<'_>]) -> Option<Finding> {
    let worst = affected.first()?;
    let (prompts, location) = if worst.name.is_empty() {
        ("Prompts".to_owned(), model_phrase(pool))
    } else {
        let names: Vec<_> = affected.iter().map(|tenant| tenant.name).collect();
        let noun = plural(names.len(), "tenant", "tenants");
        (
            format!("Prompts from tenant {}", worst.name),
            format!("{noun} {} on {}", list(&names), model_phrase(pool)),
        )
    };

    // Positions are rounded down to a block boundary, so small ones are too imprecise to quote.
    let position = match worst.prefix.position_tokens {
        0..64 => "within their first 100 tokens".to_owned(),
        tokens => format!("at about token {tokens}"),
    };
    let percent = 100.0 * worst.prefix.ratio;
    let text = Text::new(
        format!("{prompts} miss the cache because of an unstable prefix: they differ {position}"),
        format!(
            "{percent:.0} % of their tokens repeat earlier prompts, but a prefix cache only matches up to the first difference."
        ),
        "Look for a timestamp or an ID at that position. Remove it, or move it to the end of the prompt.",
    );

    // Thrashing raises the same kind of incident, and a pool can have both. A distinct subject keeps them apart.
    let subject = format!("tenants of {pool}");
    Some(Finding::new(
        IncidentKind::CacheMisses,
        &subject,
        location,
        text,
    ))
}

fn costly_unstable_prefix(counts: &Counts) -> Option<UnstablePrefix> {
    UnstablePrefix::detect(counts).filter(|prefix| is_significant_waste(prefix.ratio, counts))
}

/// Returns whether needlessly recomputing this fraction of the prompt tokens is worth an incident.
fn is_significant_waste(wasted_fraction: f64, counts: &Counts) -> bool {
    wasted_fraction >= WASTED_FRACTION_MIN
        && counts.requests >= REQUESTS_MIN
        && wasted_fraction * counts.looked_up_tokens as f64 >= WASTED_TOKENS_MIN
}
