//! Formats workers and pools for `covey status`, `covey workers` and `covey doctor`.
//!
//! A *pool* is the set of workers that serve one model. A worker is *eligible* if it can currently receive requests.

use std::fmt::Write as _;

use covey_status::{PoolDetails, WorkerDetails};

/// Formats a table with one row per worker. If any worker has a zone, the table has a column for it.
pub(super) fn worker_table(workers: &[WorkerDetails]) -> String {
    let header = [
        "WORKER",
        "STATE",
        "REQUESTS",
        "CACHE (TOKENS)",
        "CONTEXT",
        "MODELS",
    ]
    .map(str::to_owned);
    let id_width = workers
        .iter()
        .map(|worker| worker.view.id.chars().count())
        .fold(header[0].len(), usize::max);

    let rows = std::iter::once(header).chain(workers.iter().map(worker_row));

    let mut out = String::new();
    for ([id, state, requests, cache, context, models], zone) in rows.zip(zone_column(workers)) {
        let _ = writeln!(
            out,
            "{id:<id_width$}  {zone}{state:<11}  {requests:>8}  {cache:>14}  {context:>8}  {models}"
        );
    }
    out
}

/// Returns the padded cells of the `ZONE` column, starting with its header. All are empty if no worker has a zone.
fn zone_column(workers: &[WorkerDetails]) -> Vec<String> {
    let zones = workers.iter().map(|worker| worker.view.zone.as_deref());
    if zones.clone().all(|zone| zone.is_none()) {
        return vec![String::new(); 1 + workers.len()];
    }

    let cells = std::iter::once("ZONE").chain(zones.map(|zone| zone.unwrap_or("-")));
    let width = cells.clone().map(|cell| cell.chars().count()).max();
    let width = width.unwrap_or(0);
    cells.map(|cell| format!("{cell:<width$}  ")).collect()
}

fn worker_row(worker: &WorkerDetails) -> [String; 6] {
    [
        worker.view.id.clone(),
        state(worker).to_owned(),
        worker.view.requests.to_string(),
        token_count(worker.view.capacity_tokens),
        token_count(worker.context_tokens),
        models(&worker.models),
    ]
}

fn token_count(tokens: Option<u64>) -> String {
    tokens.map_or_else(|| "unknown".to_owned(), |tokens| tokens.to_string())
}

/// Joins a worker's model names, or returns "unknown" if there are none.
pub(super) fn models(names: &[String]) -> String {
    if names.is_empty() {
        "unknown".to_owned()
    } else {
        names.join(",")
    }
}

/// Returns the `STATE` column, which for an ineligible worker shows the reason.
fn state(worker: &WorkerDetails) -> &str {
    match (&worker.view.ineligible, worker.view.up) {
        (Some(reason), _) => reason,
        (None, Some(_)) => "up",
        (None, None) => "not checked",
    }
}

/// Summarizes a pool in one line: its workers, cache usage, queued requests, and any adapters or model aliases.
pub(super) fn pool_line(pool: &PoolDetails) -> String {
    let mut line = format!(
        "pool {}: {} of {} workers eligible",
        pool.model, pool.eligible_workers, pool.workers
    );
    if let Some(percent) = pool.working_set_percent {
        let _ = write!(line, ", live conversations fill {percent} % of the caches");
    }

    // Queued requests need either KV cache headroom or just a free slot under a worker's concurrency limit.
    let waiting_for_slot = pool
        .waiting_requests
        .saturating_sub(pool.waiting_for_kv_cache);
    for (requests, resource) in [
        (waiting_for_slot, "a slot"),
        (pool.waiting_for_kv_cache, "KV cache headroom"),
    ] {
        if requests > 0 {
            let _ = write!(line, ", {requests} requests waiting for {resource}");
        }
    }

    if !pool.other_names.is_empty() {
        let _ = write!(line, "; also serves {}", pool.other_names.join(", "));
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;
    use covey_status::WorkerView;

    #[test]
    fn each_worker_has_a_line_with_its_models_and_the_reason_why_it_is_not_eligible() {
        let worker = |id: &str, up, ineligible: Option<&str>| WorkerDetails {
            view: WorkerView {
                id: id.to_owned(),
                up,
                ineligible: ineligible.map(str::to_owned),
                ..WorkerView::default()
            },
            ..WorkerDetails::default()
        };
        let mut known = WorkerDetails {
            context_tokens: Some(8_192),
            models: vec!["llama".to_owned(), "sql".to_owned()],
            ..worker("w-long", Some(true), None)
        };
        (known.view.requests, known.view.capacity_tokens) = (3, Some(512_000));
        let text = worker_table(&[
            known,
            worker("b", Some(true), Some("asleep")),
            worker("c", None, None),
        ]);
        let lines: Vec<Vec<&str>> = text
            .lines()
            .map(|line| line.split_whitespace().collect())
            .collect();
        assert_eq!(
            lines[1],
            ["w-long", "up", "3", "512000", "8192", "llama,sql"]
        );
        assert_eq!(
            (lines[2][1], &lines[3][1..3]),
            ("asleep", &["not", "checked"][..])
        );
    }
}
