//! Results of requests, headroom and cache curves as text, for `/plain` and `covey status`.

use covey_status::text::{duration, plural};
use covey_status::{Headroom, ModelView, ResultsView, TenantView};

/// Explanation of the columns.
pub(crate) const LEGEND: &str = "All gateways, last minute; requests/s and failed of models: last 10 s. Cached: share of the prompt tokens.";

/// Returns the heads of the columns of [`row`].
pub(crate) const fn head(subject: &str) -> [&str; 7] {
    [
        subject,
        "requests/s",
        "failed",
        "within SLO",
        "first token (p50, p99)",
        "per token",
        "cached",
    ]
}

/// Returns a row for each model, after a row for all of them if there are several.
pub(crate) fn rows(all: &ResultsView, models: &[ModelView]) -> Vec<[String; 7]> {
    let total = (models.len() > 1).then(|| row("all models", all));
    let each = models.iter().map(|model| row(&model.name, &model.results));
    total.into_iter().chain(each).collect()
}

pub(crate) fn key_row(key: &TenantView) -> [String; 7] {
    row(&format!("{} ({})", key.name, key.model), &key.results)
}

pub(crate) fn row(name: &str, results: &ResultsView) -> [String; 7] {
    let first_token = results.ttft_p50_ms.zip(results.ttft_p99_ms);
    [
        name.to_owned(),
        format!("{:.1}", results.requests_per_s),
        percent(results.failed_ratio),
        percent(results.goodput_ratio),
        first_token.map_or_else(
            || "-".to_owned(),
            |(p50, p99)| format!("{}, {}", time(p50), time(p99)),
        ),
        results.tpot_ms.map_or_else(|| "-".to_owned(), time),
        percent(results.cache_hit_ratio),
    ]
}

/// Returns sentences about a model, as far as their values are known.
pub(crate) fn notes(model: &ModelView) -> impl Iterator<Item = String> {
    let (name, results, queue) = (&model.name, &model.results, model.queue);
    let waiting = (queue.gateways > 0 || queue.engines > 0).then(|| {
        format!(
            "waiting for {name} now: {} requests in gateways, {} in engines",
            queue.gateways, queue.engines
        )
    });
    let phases = results.time_ms.map(|it| {
        let [queue, first, rest] = [it.queue, it.first_token, it.decoding].map(time);
        format!("a mean request for {name}: {queue} in the queue, {first} to the engine's first token, {rest} decoding")
    });
    let causes = results.miss_causes.map(|it| {
        let [new, evicted, elsewhere, lost] = [it.new, it.evicted, it.elsewhere, it.lost].map(Some).map(percent);
        format!("computed tokens of {name}: {new} new, {evicted} evicted, {elsewhere} cached at another worker, {lost} lost with a worker")
    });
    let unreported = (results.cache_hit_ratio.is_none() && results.miss_causes.is_some())
        .then(|| format!("the responses of {name} report no cached tokens, as in streams without `include_usage`; see `covey doctor`"));
    let headroom = model
        .headroom
        .as_ref()
        .filter(|it| it.needed_workers > 0.0)
        .map(|it| headroom(model, it));
    let shadow = results.shadow_covey_hit_ratio.map(|share| {
        format!(
            "{name} in shadow mode: {} predicted as cached now, {} with routing by the mesh",
            percent(results.shadow_selected_hit_ratio),
            percent(Some(share))
        )
    });
    let curve = model.curve.as_ref().map(|curve| {
        let point = |(size, ratio): &(f64, f64)| format!("{size}x: {}", percent(Some(*ratio)));
        let points: Vec<String> = curve.points.iter().map(point).collect();
        format!(
            "cached share of {name} with one pooled cache of this size (last 20 min): {}",
            points.join(", ")
        )
    });
    [waiting, phases, causes, unreported, headroom, shadow, curve]
        .into_iter()
        .flatten()
}

fn headroom(model: &ModelView, it: &Headroom) -> String {
    let (needed, [compute, caches]) = (
        it.needed_workers.ceil() as usize,
        [Some(it.compute_utilization), it.cache_utilization].map(percent),
    );
    let cheapest = it
        .cheapest_worker
        .as_ref()
        .filter(|_| needed < model.eligible_workers);
    format!(
        "{} needs {needed} {} and has {}: compute {compute}, caches {caches}{}",
        model.name,
        plural(needed, "worker", "workers"),
        model.eligible_workers,
        cheapest
            .map(|id| format!("; cheapest to remove: {id}"))
            .unwrap_or_default()
    )
}

fn time(ms: f64) -> String {
    duration(ms.round() as u64)
}

fn percent(share: Option<f64>) -> String {
    share.map_or_else(|| "-".to_owned(), |it| format!("{:.1} %", 100.0 * it))
}
