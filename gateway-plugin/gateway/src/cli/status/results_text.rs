//! Formats request statistics for `covey status`: throughput, SLO attainment, time to first token (TTFT), time per
//! output token (TPOT) and cache hit rate, plus notes on each model's capacity.

use covey_status::text::{duration, plural};
use covey_status::{Headroom, ModelView, OUTCOMES, ResultsView, TenantView};

/// Explanation of the columns.
pub(super) const LEGEND: &str = "All gateways, last minute. Model request and failure rates: last 10 s. The hit rate counts prompt tokens.";

/// Returns the column headers for [`row`].
pub(super) const fn header(subject: &str) -> [&str; 7] {
    [
        subject,
        "requests/s",
        "failed",
        "within SLO",
        "TTFT (p50, p99)",
        "TPOT",
        "cache hit rate",
    ]
}

/// Returns one row per model, preceded by a total if there are several models.
pub(super) fn rows(all: &ResultsView, models: &[ModelView]) -> Vec<[String; 7]> {
    let total = (models.len() > 1).then(|| row("all models", all));
    let per_model = models.iter().map(|model| row(&model.name, &model.results));
    total.into_iter().chain(per_model).collect()
}

pub(super) fn tenant_row(tenant: &TenantView) -> [String; 7] {
    row(
        &format!("{} ({})", tenant.name, tenant.model),
        &tenant.results,
    )
}

/// Formats one table row. Unknown values appear as a dash.
pub(super) fn row(name: &str, results: &ResultsView) -> [String; 7] {
    let ttft = results.ttft_p50_ms.zip(results.ttft_p99_ms);
    [
        name.to_owned(),
        format!("{:.1}", results.requests_per_s),
        percent(results.failed_ratio),
        percent(results.goodput_ratio),
        ttft.map_or_else(
            || "-".to_owned(),
            |(p50, p99)| format!("{}, {}", time(p50), time(p99)),
        ),
        results.tpot_ms.map_or_else(|| "-".to_owned(), time),
        percent(results.cache_hit_ratio),
    ]
}

/// Lists the rates of all outcomes that occurred, and the most common error. Returns `None` if there were no requests.
pub(super) fn outcomes(results: &ResultsView) -> Option<String> {
    let mut parts = Vec::new();
    for outcome in OUTCOMES {
        if let Some(rate) = results.outcomes_per_s.get(outcome) {
            parts.push(format!("{rate:.1} {}", outcome.replace('_', " ")));
        }
    }
    if parts.is_empty() {
        return None;
    }

    let line = format!("all requests/s by outcome: {}", parts.join(", "));
    Some(match &results.top_error {
        Some(error) => format!("{line}; most common error: {error}"),
        None => line,
    })
}

/// Returns one-line notes on a model's queues, latency, cache and capacity. Notes without data are omitted.
pub(super) fn notes(model: &ModelView) -> Vec<String> {
    let ModelView {
        name,
        results,
        queue,
        ..
    } = model;
    let mut notes = Vec::new();

    if queue.queued_at_gateways > 0 || queue.queued_at_engines > 0 {
        notes.push(format!(
            "waiting for {name} now: {} requests in gateways, {} in engines",
            queue.queued_at_gateways, queue.queued_at_engines
        ));
    }
    if let Some(phases) = results.time_ms {
        let queue = time(phases.queue);
        let rest = time(phases.decoding);
        notes.push(match phases.first_token.map(time) {
            Some(first_token) => format!("mean latency for {name}: {queue} in the queue, {first_token} to the engine's first token, {rest} decoding"),
            None => format!("mean latency for {name}: {queue} in the queue, {rest} in the engine"),
        });
    }
    if results.cache_hits_from_engines {
        notes.push(format!(
            "the cache hit rate for {name} comes from the engines' counters"
        ));
    }

    if let Some(causes) = results.miss_causes {
        let parts = [
            (causes.new, "new"),
            (causes.evicted, "evicted"),
            (causes.elsewhere, "cached at another worker"),
            (causes.lost, "lost with a worker"),
            (causes.unexpected, "unexpected"),
        ]
        .map(|(ratio, cause)| format!("{} {cause}", percent(Some(ratio))));
        notes.push(format!("cache misses for {name}: {}", parts.join(", ")));

        if results.cache_hit_ratio.is_none() {
            notes.push(format!(
                "responses for {name} report no cached tokens, as in streams without `include_usage`; see `covey doctor`"
            ));
        }
    }

    if let Some(headroom) = &model.headroom
        && headroom.needed_workers > 0.0
    {
        notes.push(capacity_note(model, headroom));
    }
    notes.extend(zone_capacity_note(model));
    if results.shadow_covey_hit_ratio.is_some() {
        notes.push(format!(
            "{name} in shadow mode: {} predicted as cached now, {} with routing by the mesh",
            percent(results.shadow_selected_hit_ratio),
            percent(results.shadow_covey_hit_ratio)
        ));
    }

    if let Some(curve) = &model.curve {
        let points: Vec<String> = curve
            .points
            .iter()
            .map(|(size, ratio)| format!("{size}x: {}", percent(Some(*ratio))))
            .collect();
        notes.push(format!(
            "cache hit rate for {name} by pooled cache size (last 20 min): {}",
            points.join(", ")
        ));
    }
    if let Some(advice) = &model.cache_advice {
        notes.push(format!("{name}: {advice}"));
    }

    notes
}

/// Compares the workers that a model needs with those it has. If there is a surplus, suggests which one to remove.
fn capacity_note(model: &ModelView, headroom: &Headroom) -> String {
    let needed = headroom.needed_workers.ceil() as usize;
    let note = format!(
        "{} needs {needed} {} and has {}: compute {}, caches {}",
        model.name,
        plural(needed, "worker", "workers"),
        model.eligible_workers,
        percent(Some(headroom.compute_utilization)),
        percent(headroom.cache_utilization)
    );

    match &headroom.cheapest_worker {
        _ if headroom.is_held => format!("{note}; held at the value from before the outage"),
        Some(id) if needed < model.eligible_workers => format!("{note}; cheapest to remove: {id}"),
        _ => note,
    }
}

/// Compares the workers that each zone's requests need with those in the zone. Returns `None` if none are needed.
fn zone_capacity_note(model: &ModelView) -> Option<String> {
    let mut parts = Vec::new();
    let mut is_any_needed = false;
    for demand in &model.zones {
        if let Some(headroom) = &demand.headroom {
            let needed = headroom.needed_workers.ceil() as usize;
            let available = demand.eligible_workers;
            parts.push(format!(
                "{} needs {needed} and has {available}",
                demand.zone
            ));
            is_any_needed |= needed > 0;
        }
    }
    is_any_needed.then(|| format!("workers for {} by zone: {}", model.name, parts.join(", ")))
}

fn time(ms: f64) -> String {
    duration(ms.round() as u64)
}

pub(super) fn percent(ratio: Option<f64>) -> String {
    ratio.map_or_else(|| "-".to_owned(), |ratio| format!("{:.1} %", 100.0 * ratio))
}
