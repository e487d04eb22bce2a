//! Finds why the requests of a pool are slow: overload, slow workers, a key that dominates, and prompts that miss.

use super::Finding;
use super::failures::are_others_served;
use crate::headroom::WASTED_SHARE_MIN;
use crate::incident::Text;
use crate::incident_kind::IncidentKind;
use crate::models::ModelView;
use crate::results::Results;
use crate::results::counts::{Counts, share};
use crate::results::view::UnstablePrefix;
use crate::speeds::Slow;
use crate::text::{duration, list, model, plural};

/// Window of the evidence. With a whole minute, earlier good requests would hide a problem for too long.
const RECENT_MS: u64 = 30_000;
/// Requests in that window from which a share counts. A few users of a slow engine do not reach it.
const REQUESTS_MIN: u64 = 10;
/// Waiting requests from which a small pool has a queue.
const WAITING_MIN: usize = 3;
/// Factor by which the misses exceed those that the SLO allows: its
/// [burn rate](https://sre.google/workbook/alerting-on-slos/).
const BURN_RATE: f64 = 2.0;
/// A key dominates if it has most of the requests in flight, and this many times as many as the next one.
const DOMINANCE: u64 = 3;
/// Number of needlessly computed tokens in the window below which they cost an engine less than a second.
const WASTED_TOKENS_MIN: f64 = 10_000.0;

pub(crate) fn findings(results: &Results, pool: &ModelView, slow: &[Slow<'_>]) -> Vec<Finding> {
    let (name, recent) = (pool.name.as_str(), results.sum(Some(&pool.name), RECENT_MS));
    let has_queue = pool.eligible_workers > 0
        && pool.queue.all() as usize >= pool.eligible_workers.max(WAITING_MIN);
    let is_overdue = pool.queue.overdue as usize >= (pool.eligible_workers / 10).max(WAITING_MIN);
    // Requests that end for other reasons than a queue, or are slow at a slow worker, have their own incidents.
    let at_slow_workers = slow.iter().map(|it| it.missed).fold(0, u64::saturating_add);
    let missed =
        recent.slow.saturating_sub(at_slow_workers) + u64::from(has_queue) * recent.unserved();
    // With long responses, few requests end while many wait.
    let evidence = missed
        + if missed >= WAITING_MIN as u64 && has_queue {
            pool.queue.all().into()
        } else {
            0
        };
    let missed_share = share(missed, recent.judged()).filter(|it| {
        evidence >= REQUESTS_MIN
            && *it > (BURN_RATE * (1.0 - pool.slo.share)).min(1.0 - pool.slo.share / 2.0)
    });
    let is_overloaded = is_overdue || missed_share.is_some();
    let dominant = (is_overloaded || has_queue)
        .then(|| dominant_key(results, name))
        .flatten();
    let is_contained = dominant.is_some_and(|(key, _)| are_others_served(results, name, key));
    let findings = [
        (is_overloaded && !is_contained).then(|| overload(pool, missed_share)),
        slow_workers(name, slow),
        dominant.map(|(key, share)| noisy_tenant(name, key, share, is_contained)),
        evictions(name, &recent),
        changed_starts(results, name),
    ];
    findings.into_iter().flatten().collect()
}

fn overload(pool: &ModelView, missed_share: Option<f64>) -> Finding {
    let (waiting, lacks_room) = (
        pool.queue.all(),
        pool.queue.for_kv_cache > pool.queue.all() / 2,
    );
    let what = match waiting {
        _ if lacks_room => format!(
            "Overload: the caches are too small for all conversations, and {waiting} requests wait"
        ),
        0 | 1 => "Overload: the workers are too slow for the SLO".to_owned(),
        _ => format!("Overload: {waiting} requests wait for busy workers"),
    };
    let effect = match missed_share {
        Some(share) => format!(
            "{:.0} % of the requests of the last 30 s have missed the SLO.",
            100.0 * share
        ),
        None => format!(
            "{} of them have waited for more than {}.",
            pool.queue.overdue,
            duration(pool.slo.ttft_ms as u64)
        ),
    };
    let other = match waiting {
        _ if lacks_room => "Or give the engines larger caches, for example in host memory.",
        0 | 1 => "If the engines are this slow without load, raise the limits in `[slo]` instead.",
        _ => "Or lower the load, for example with limits of keys.",
    };
    let needed = pool
        .headroom
        .as_ref()
        .map_or(0, |it| it.needed_workers.ceil() as usize);
    let action = match pool.eligible_workers {
        now if needed > now => {
            format!("Add workers: this traffic needs about {needed}, and has {now}. {other}")
        }
        _ => format!("Add workers. {other}"),
    };
    Finding::new(
        IncidentKind::Overload,
        &pool.name,
        model(&pool.name),
        Text::new(what, effect, action),
    )
}

fn slow_workers(pool: &str, slow: &[Slow<'_>]) -> Option<Finding> {
    let factor = slow.iter().map(|it| it.factor).reduce(f64::min)?;
    let (count, names): (_, Vec<_>) = (slow.len(), slow.iter().map(|it| it.worker).collect());
    let text = Text::new(
        format!(
            "{count} {} {factor:.0} times slower than the others of {}",
            plural(count, "worker is", "workers are"),
            model(pool)
        ),
        "Requests there take longer, although it has no more work than the others.",
        "Check its GPU for throttling and other processes, and the settings of its engine. `covey workers drain` takes it out.",
    );
    Some(Finding::new(
        IncidentKind::WorkerSlow,
        pool,
        list(&names),
        text,
    ))
}

/// Returns the key with far more requests in flight than any other, and its share of them.
fn dominant_key<'a>(results: &'a Results, pool: &'a str) -> Option<(&'a str, f64)> {
    let mut keys: Vec<_> = results
        .keys_of(pool)
        .map(|(key, it)| (it.last(results.now_ms, RECENT_MS).duration_us(), key))
        .collect();
    keys.sort_unstable();
    let [.., (next_us, _), (us, key)] = keys[..] else {
        return None;
    };
    let share = share(us, keys.iter().map(|it| it.0).fold(0, u64::saturating_add))?;
    (share > 0.5 && us >= DOMINANCE * next_us).then_some((key, share))
}

fn noisy_tenant(pool: &str, key: &str, share: f64, is_contained: bool) -> Finding {
    let text = Text::new(
        format!(
            "Key {key} floods the workers: it has {:.0} % of the requests that wait or run",
            100.0 * share
        ),
        if is_contained {
            "Its requests wait. The other keys go first, and are within the SLO."
        } else {
            "Its requests wait. The other keys go first, but can still miss the SLO."
        },
        "If this load is not intended, set the key's `max_requests` or `tokens_per_minute`. Otherwise, add workers.",
    );
    Finding::new(
        IncidentKind::NoisyTenant,
        pool,
        format!("key {key} of {}", model(pool)),
        text,
    )
}

fn evictions(pool: &str, recent: &Counts) -> Option<Finding> {
    let share = share(recent.thrashed_tokens, recent.explained_tokens)
        .filter(|it| is_waste(*it, recent))?;
    let text = Text::new(
        "The caches are too small: conversations are evicted between their turns",
        format!(
            "{:.0} % of the prompt tokens of the last 30 s were computed again after a pause of under a minute.",
            100.0 * share
        ),
        "Add workers, or give the engines larger caches, for example in host memory. Check that `admission_control` is on.",
    );
    Some(Finding::new(
        IncidentKind::CacheMisses,
        pool,
        model(pool),
        text,
    ))
}

/// Finds the keys whose prompts differ early and then repeat. Without keys, it examines the whole pool.
fn changed_starts(results: &Results, pool: &str) -> Option<Finding> {
    let whole = results.pools.get(pool).filter(|it| it.minute.changed > 0)?;
    let unnamed = results
        .keys_of(pool)
        .next()
        .is_none()
        .then_some(("", whole));
    let found = results
        .keys_of(pool)
        .chain(unnamed)
        .filter_map(|(key, it)| {
            // A key with light traffic needs the whole minute.
            let of = |it: &Counts| UnstablePrefix::of(it).filter(|start| is_waste(start.ratio, it));
            let start = of(&it.minute).or_else(|| of(&it.last(results.now_ms, RECENT_MS)))?;
            Some((it.minute.repeated_tokens, key, start))
        });
    let mut found: Vec<_> = found.collect();
    found.sort_by_key(|(tokens, ..)| std::cmp::Reverse(*tokens));
    let (&(_, key, start), keys) = (
        found.first()?,
        found.iter().map(|it| it.1).collect::<Vec<_>>(),
    );
    let (whose, location) = match key {
        "" => ("Prompts".to_owned(), model(pool)),
        _ => (
            format!("The prompts of key {key}"),
            format!(
                "{} {} of {}",
                plural(keys.len(), "key", "keys"),
                list(&keys),
                model(pool)
            ),
        ),
    };
    let position = match start.position_tokens {
        0..64 => "within their first 100 tokens".to_owned(),
        tokens => format!("at about token {tokens}"),
    };
    let text = Text::new(
        format!("{whose} miss the cache: they differ {position}, and then repeat"),
        format!(
            "{:.0} % of their tokens repeat earlier prompts, but a cache ends at the first difference.",
            100.0 * start.ratio
        ),
        "Look for a timestamp or an ID at that position. Remove it, or move it to the end of the prompt.",
    );
    // Its subject differs from that of the evictions, because a pool can have both.
    Some(Finding::new(
        IncidentKind::CacheMisses,
        &format!("keys of {pool}"),
        location,
        text,
    ))
}

fn is_waste(share: f64, of: &Counts) -> bool {
    share >= WASTED_SHARE_MIN
        && of.requests >= REQUESTS_MIN
        && share * of.explained_tokens as f64 >= WASTED_TOKENS_MIN
}
