//! Formats a request for `covey explain`: what its client got, the selected worker and why, and the cache prediction.
//!
//! *Coverage* is what the gateway believes each worker has cached. It comes from *placements* (prompts that a worker
//! accepted earlier), *pending prompts* (requests in flight) and the engine's *KV events*. Events take precedence once
//! a *self-check* confirms that they match the gateway's tokenization.

mod result;

use std::fmt::Write as _;

use covey_router::index::with_commas as number;

use super::view::{
    CandidateView, DecisionView, DecisionsReport, QueuedView, ResponseView, SourcesView,
};

/// The position of the distance among the candidate table's numbers. The column is shown only if zones are in use.
const DISTANCE_COLUMN: usize = 6;

/// Formats everything in a report, in sections that are separated by blank lines. What the client got comes first.
pub(crate) fn text(report: &DecisionsReport) -> String {
    let mut sections = result::sections(report);
    for decision in &report.decisions {
        let gateway = decision.gateway.as_ref().unwrap_or(&report.gateway);
        sections.push(decision_text(gateway, decision));
    }
    sections.extend(report.queued.iter().map(queued_text));
    sections.join("\n")
}

/// Formats labeled rows. The dashboard splits them at the same column.
pub(crate) fn rows_text<'a>(rows: impl IntoIterator<Item = (&'a str, String)>) -> String {
    let mut out = String::new();
    for (label, text) in rows {
        let _ = writeln!(out, "{label:<10} {text}");
    }
    out
}

/// Formats a request that has no worker yet.
fn queued_text(queued: &QueuedView) -> String {
    format!(
        "request    {}, queued at {} for {} so far\n\
         queue      older requests for the same model at this gateway: {}\n\
         worker     none yet; `covey status` shows the pool's load. Ask again later to see which limit applied\n",
        queued.request_id,
        queued.gateway,
        age(queued.queue_ms),
        queued.older_requests
    )
}

/// Formats one decision as labeled rows, followed by the candidate table.
fn decision_text(gateway: &str, decision: &DecisionView) -> String {
    let rows = [
        selection_rows(gateway, decision),
        optional_rows(decision),
        prediction_rows(decision),
    ];

    rows_text(rows.into_iter().flatten()) + &candidates(decision)
}

/// Returns the rows that identify the request and explain why its worker was selected.
fn selection_rows(gateway: &str, decision: &DecisionView) -> Vec<(&'static str, String)> {
    let DecisionView {
        request_id,
        policy,
        reason,
        outcome,
        ..
    } = decision;

    let age = age(decision.age_ms);
    let mut request = format!("{request_id}, decided by {gateway} {age} ago");
    if decision.attempt > 1 {
        let _ = write!(request, ", attempt {}", decision.attempt);
    }

    let worker = &decision.chosen.worker;
    let zone = match &decision.zone {
        Some(zone) if decision.is_remote => format!(" in the remote zone {zone}"),
        Some(zone) => format!(" in zone {zone}"),
        None => String::new(),
    };
    let role = role_text(&decision.role);
    vec![
        ("request", request),
        (
            "worker",
            format!("{worker}{zone}, selected by policy {policy}{role}"),
        ),
        ("reason", format!("{} ({reason})", reason_text(decision))),
        (
            "coverage",
            format!("{} ({outcome})", coverage_text(outcome)),
        ),
    ]
}

/// Returns the rows that show the cache prediction, its sources, and what the worker actually reported.
fn prediction_rows(decision: &DecisionView) -> Vec<(&'static str, String)> {
    let sources = &decision.sources;
    let predicted = format!(
        "{} of {} prompt tokens cached on {}",
        number(decision.chosen.predicted_tokens),
        number(decision.prompt_tokens),
        decision.chosen.worker
    );
    let index = format!(
        "{} ms old; lookup by {} in {} µs",
        decision.view.age_ms, decision.looked_up_by, decision.lookup_us
    );

    let mut rows = vec![("predicted", predicted), ("sources", sources_text(sources))];
    if !sources.limits.is_empty() {
        rows.push(("limited by", sources.limits.join("; ")));
    }
    rows.extend([
        ("KV events", events_text(sources)),
        ("response", response_text(&decision.response)),
        ("reported", reported_text(decision)),
        ("index", index),
    ]);
    rows
}

/// Returns the rows for queue time and shadow mode, where they apply.
fn optional_rows(decision: &DecisionView) -> Vec<(&'static str, String)> {
    let mut rows = Vec::new();
    if decision.queue_ms > 0 {
        let ms = number(decision.queue_ms);
        let cause = match decision.waited_for.as_deref() {
            Some("headroom") => {
                "of the KV budget: active conversations left no headroom in the caches"
            }
            Some("worker") => "no worker could serve the request yet",
            Some("slot") => "of the concurrency limit: no suitable worker had a free slot",
            Some(_) | None => "no worker could take the request at once",
        };
        rows.push(("waited", format!("{ms} ms, because {cause}")));
    }

    if let Some(shadow) = &decision.shadow {
        let text = format!(
            "the mesh would select {} with {} cached tokens; {} has {}",
            shadow.worker,
            number(shadow.predicted_tokens),
            decision.chosen.worker,
            number(shadow.selected_tokens)
        );
        rows.push(("shadow", text));
    }
    rows
}

/// Formats the candidate workers and their score terms as a table, best first. The selected worker wins ties.
fn candidates(decision: &DecisionView) -> String {
    let mut rows: Vec<(&CandidateView, &str)> = vec![(&decision.chosen, "selected")];
    rows.extend(decision.runners_up.iter().map(|other| (other, "")));
    rows.sort_by_key(|(candidate, mark)| (candidate.score, mark.is_empty()));

    let width = rows
        .iter()
        .map(|(candidate, _)| candidate.worker.chars().count())
        .max()
        .unwrap_or(0)
        .max("WORKER".len());
    let has_zones = decision.zone.is_some()
        || rows
            .iter()
            .any(|(candidate, _)| candidate.distance_tokens.is_some());
    let row = |label: &str, worker: &str, cells: [String; 8], mark: &str| {
        let mut cells = cells.map(|cell| format!("{cell:>9}")).to_vec();
        if !has_zones {
            cells.remove(DISTANCE_COLUMN);
        }
        let cells = cells.join(" ");
        let row = format!("{label:<10} {worker:<width$} {cells}  {mark}");
        format!("{}\n", row.trim_end())
    };

    let titles = [
        "CACHED", "QUEUED", "UNCACHED", "EVICTED", "DELAY", "BUSY", "DISTANCE", "SCORE",
    ];
    let mut out = row("compared", "WORKER", titles.map(str::to_owned), "");
    for (candidate, mark) in rows {
        let values = [
            candidate.predicted_tokens,
            candidate.queued_tokens,
            candidate.uncached_tokens,
            candidate.evicted_tokens,
            candidate.delay_tokens,
            candidate.busy_tokens,
            candidate.distance_tokens.unwrap_or(0),
            candidate.score,
        ];
        out += &row("", &candidate.worker, values.map(number), mark);
    }

    for line in [
        "all values in tokens. The lowest score wins. It is the sum of these weighted terms: the queue,",
        "the uncached prompt (by default twice), evicted blocks, the delay of running requests, and the wait in a full engine (busy)",
    ] {
        let _ = writeln!(out, "{:<10} {line}", "");
    }
    if has_zones {
        let line = "a worker in another zone also pays for the round trip to that zone (distance)";
        let _ = writeln!(out, "{:<10} {line}", "");
    }
    out
}

/// Lists the cached tokens according to each source, and any correction based on the worker's earlier reports.
fn sources_text(sources: &SourcesView) -> String {
    let placed = number(sources.placed_tokens);
    let pending = number(sources.pending_tokens);
    let events = number(sources.event_tokens);
    let text = format!(
        "{placed} tokens from placements, {pending} from pending prompts, {events} from KV events"
    );

    match sources.lowered_tokens {
        0 => text,
        tokens => format!(
            "{text}; lowered by {}, because the worker has reported fewer cached tokens than predicted",
            number(tokens)
        ),
    }
}

/// Explains whether KV events overrode placements, supplemented them or were unused, and why.
fn events_text(sources: &SourcesView) -> String {
    if let Some(advice) = &sources.unknown_rule {
        return format!("not used: {advice}");
    }

    let kind = &sources.kind;
    let cause = sources.cause.as_deref().unwrap_or("unknown");
    match sources.self_check.as_deref() {
        None => "not used: the engine's tokens are unknown (no tokenizer, or media)".to_owned(),
        _ if sources.events_overrule => {
            format!("overrule placements: the self-check has passed for {kind} requests")
        }
        Some("passed") => {
            "only add to placements: the worker has no KV events, or they are incomplete or late"
                .to_owned()
        }
        Some("failed") => format!(
            "only add to placements: the self-check has failed for {kind} requests ({cause}); run covey doctor"
        ),
        Some(_) => format!("only add to placements: no {kind} request has been checked yet"),
    }
}

fn role_text(role: &str) -> &'static str {
    match role {
        "prefill" => ", to compute the prompt",
        "decode" => ", to generate the response",
        "encode" => ", to encode images, audio and video",
        _ => "",
    }
}

/// Explains the decision's reason code. In these messages, "it" is the selected worker.
fn reason_text(decision: &DecisionView) -> &'static str {
    match decision.reason.as_str() {
        "cache_hit" => "the worker has a useful part of the prompt cached, and the lowest score",
        "less_loaded" => {
            "other workers have more of the prompt cached, but their load costs more than the cache saves"
        }
        "load" => {
            "no compared worker has a useful part of the prompt cached; the selected worker has the lowest score"
        }
        "round_robin" => "the worker was next in round-robin order",
        "chance" => "random selection",
        "session" if decision.policy == "sticky" => "the session ID maps to this worker",
        "session" => "the session has affinity to this worker, and no other worker was better",
        "prefix" => "the prompt's prefix hashes to this worker",
        "headroom" => "the workers with better scores had no KV cache headroom",
        "reserve" => "one tenant is flooding the pool, so some workers are reserved for the others",
        "spillover" => {
            "the request left the gateway's zone, because the workers there were saturated or unavailable"
        }
        "imposed" => "the embedding gateway chose the worker itself, or Envoy failed over to it",
        "fallback" => {
            "the mesh is partitioned or not used, and without coverage all gateways send this prompt to the same worker"
        }
        _ => "unknown to this version of the command",
    }
}

/// Explains the cache lookup's outcome code. In these messages, "it" is the selected worker.
fn coverage_text(outcome: &str) -> &'static str {
    match outcome {
        "hit" => "the selected worker has a prefix of the prompt cached",
        "miss" => "only other workers have a prefix of the prompt cached",
        "none" => "no worker has a prefix of the prompt cached",
        "unscorable" => {
            "not usable: only unavailable workers have the prompt cached, or it has no text"
        }
        "too_short" => "not used: the prompt is shorter than a block",
        "stale" => {
            "not used: the mesh thread did not respond, or the replica was incomplete (see covey status)"
        }
        "sticky" => "not used by this policy",
        "off" => "not used because of the policy or routing_mode setting",
        _ => "unknown to this version of the command",
    }
}

/// Describes the response's state and, if known, when its first output arrived.
fn response_text(response: &ResponseView) -> String {
    let state = match response.state.as_str() {
        "waiting" => "not started".to_owned(),
        "responding" => "in progress".to_owned(),
        "aborted" => "the client disconnected".to_owned(),
        "cancelled" => "cancelled, because the request's other attempt ended first".to_owned(),
        "empty" => "completed without any output".to_owned(),
        "truncated" => "ended without its final event".to_owned(),
        "unread" => "completed, but compressed, so its token counts are unknown".to_owned(),
        "refused" => format!(
            "rejected with status {}",
            response.status.unwrap_or_default()
        ),
        "failed" => format!(
            "failed ({})",
            response.fault.as_deref().unwrap_or("unknown")
        ),
        other => other.to_owned(),
    };

    let ttft = response
        .ttft_ms
        .map(|ms| format!(", first output {} ms after the decision", number(ms)));
    state + &ttft.unwrap_or_default()
}

/// Compares the cached tokens that the worker reported with the prediction.
fn reported_text(decision: &DecisionView) -> String {
    let response = &decision.response;
    let Some(cached) = response.reported_cached_tokens else {
        return "no cached tokens reported (vLLM reports them with --enable-prompt-tokens-details)"
            .to_owned();
    };

    let predicted = decision.chosen.predicted_tokens;
    let result = if decision.looked_up_by != "tokens" {
        "the prediction is an estimate, because the prompt was looked up by its text".to_owned()
    } else if cached == predicted {
        "as predicted".to_owned()
    } else if cached > predicted {
        format!("{} more than predicted", number(cached - predicted))
    } else {
        format!(
            "{} fewer than predicted; if this persists, run covey doctor",
            number(predicted - cached)
        )
    };

    let out_of = response
        .reported_prompt_tokens
        .map(|prompt| format!(" of {}", number(prompt)))
        .unwrap_or_default();
    format!("{}{out_of} prompt tokens cached: {result}", number(cached))
}

fn age(ms: u64) -> String {
    match ms {
        0..60_000 => format!("{:.1} s", ms as f64 / 1e3),
        60_000..3_600_000 => format!("{} min", ms / 60_000),
        _ => format!("{} h {} min", ms / 3_600_000, ms / 60_000 % 60),
    }
}

#[cfg(test)]
mod tests;
