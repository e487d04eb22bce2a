//! Texts about workers and pools, for `covey status` and `covey workers`.

use std::fmt::Write as _;

use covey_status::{PoolDetails, WorkerDetails};

/// Returns a table with one line for each worker.
pub(super) fn worker_table(workers: &[WorkerDetails]) -> String {
    let tokens =
        |tokens: Option<u64>| tokens.map_or_else(|| "unknown".to_owned(), |n| n.to_string());
    let head = [
        "WORKER",
        "STATE",
        "REQUESTS",
        "CACHE (TOKENS)",
        "CONTEXT",
        "MODELS",
    ]
    .map(str::to_owned);
    let row = |worker: &WorkerDetails| {
        [
            worker.view.id.clone(),
            state(worker).to_owned(),
            worker.view.requests.to_string(),
            tokens(worker.view.capacity_tokens),
            tokens(worker.context_tokens),
            models(&worker.models),
        ]
    };
    let width = workers
        .iter()
        .map(|worker| worker.view.id.chars().count())
        .fold(head[0].len(), usize::max);
    let mut out = String::new();
    for [id, state, requests, cache, context, models] in
        std::iter::once(head).chain(workers.iter().map(row))
    {
        let _ = writeln!(
            out,
            "{id:<width$}  {state:<11}  {requests:>8}  {cache:>14}  {context:>8}  {models}"
        );
    }
    out
}

/// Returns the names of a worker's models.
pub(super) fn models(names: &[String]) -> String {
    if names.is_empty() {
        "unknown".to_owned()
    } else {
        names.join(",")
    }
}

fn state(worker: &WorkerDetails) -> &str {
    match (&worker.view.ineligible, worker.view.up) {
        (Some(reason), _) => reason,
        (None, Some(_)) => "up",
        (None, None) => "not checked",
    }
}

/// Returns one line about a pool.
pub(super) fn pool_line(pool: &PoolDetails) -> String {
    let mut line = format!(
        "pool {}: {} of {} workers eligible",
        pool.model, pool.eligible_workers, pool.workers
    );
    if let Some(percent) = pool.working_set_percent {
        let _ = write!(line, ", live conversations fill {percent} % of the caches");
    }
    let for_slots = pool
        .waiting_requests
        .saturating_sub(pool.waiting_for_kv_cache);
    for (requests, what) in [
        (for_slots, "a slot"),
        (pool.waiting_for_kv_cache, "room in a cache"),
    ] {
        if requests > 0 {
            let _ = write!(line, ", {requests} requests wait for {what}");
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
