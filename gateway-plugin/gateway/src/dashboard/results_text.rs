//! Results of requests and cache curves as text, for `/plain` and `covey status`.

use covey_status::{ModelView, ResultsView};

/// Heads of the columns of [`rows`].
pub(crate) const HEAD: [&str; 6] = [
    "model",
    "requests/s",
    "failed",
    "first token (p50, p99)",
    "cached",
    "through other gateways",
];

/// Explanation of the columns.
pub(crate) const LEGEND: &str = "Cached: share of the prompt tokens. Through other gateways: the part that only the mesh made known.";

/// Returns a row for each model, after a row for all of them if there are several.
pub(crate) fn rows(all: &ResultsView, models: &[ModelView]) -> Vec<[String; 6]> {
    let total = (models.len() > 1).then(|| row("all models", all));
    let each = models.iter().map(|model| row(&model.name, &model.results));
    total.into_iter().chain(each).collect()
}

/// Returns sentences about the shadow mode and the cache curve of a model, as far as they are known.
pub(crate) fn notes(model: &ModelView) -> impl Iterator<Item = String> {
    let (name, results) = (&model.name, &model.results);
    let shadow = results.shadow_mesh_share.map(|share| {
        format!(
            "{name} in shadow mode: {} predicted as cached now, {} with routing by the mesh",
            percent(results.shadow_selected_share),
            percent(Some(share))
        )
    });
    let curve = model.curve.as_ref().map(|curve| {
        let point = |(size, ratio): &(f64, f64)| format!("{size}x: {}", percent(Some(*ratio)));
        let points: Vec<String> = curve.points.iter().map(point).collect();
        format!(
            "hit ratio of {name}: {}; with one pooled cache of this size: {}",
            percent(curve.actual),
            points.join(", ")
        )
    });
    shadow.into_iter().chain(curve)
}

fn row(name: &str, results: &ResultsView) -> [String; 6] {
    let first_token = match (results.first_token_p50_ms, results.first_token_p99_ms) {
        (Some(median), Some(p99)) => format!("{median:.0} ms, {p99:.0} ms"),
        _ => "-".to_owned(),
    };
    [
        name.to_owned(),
        format!("{:.1}", results.requests_per_s),
        percent(results.failed_share),
        first_token,
        percent(results.cached_share),
        percent(results.through_mesh_share),
    ]
}

fn percent(share: Option<f64>) -> String {
    share.map_or_else(|| "-".to_owned(), |it| format!("{:.1} %", 100.0 * it))
}
