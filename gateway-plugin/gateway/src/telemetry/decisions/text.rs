//! Text of a decision: the worker, the reason, the workers that were compared, the prediction and the result.

use std::fmt::Write as _;

use covey_router::index::with_commas as number;

use super::view::{CandidateView, DecisionView, DecisionsReport, ResponseView, SourcesView};

pub(crate) fn text(report: &DecisionsReport) -> String {
    let decisions: Vec<String> = report
        .decisions
        .iter()
        .map(|of| decision(of.gateway.as_ref().unwrap_or(&report.gateway), of))
        .collect();
    decisions.join("\n")
}

fn decision(gateway: &str, decision: &DecisionView) -> String {
    let DecisionView {
        chosen,
        view,
        policy,
        reason,
        outcome,
        looked_up_by,
        lookup_us,
        ..
    } = decision;
    let (worker, age) = (&chosen.worker, age(decision.age_ms));
    let attempt = if decision.attempt > 1 {
        format!(", attempt {}", decision.attempt)
    } else {
        String::new()
    };
    let mut rows = vec![
        (
            "request",
            format!(
                "{}, decided by {gateway} {age} ago{attempt}",
                decision.request_id
            ),
        ),
        (
            "worker",
            format!(
                "{worker}, selected by policy {policy}{}",
                role_text(&decision.role)
            ),
        ),
        ("reason", format!("{} ({reason})", reason_text(decision))),
        (
            "coverage",
            format!("{} ({outcome})", coverage_text(outcome)),
        ),
    ];
    rows.extend(unusual_rows(decision));
    let (predicted, prompt) = (
        number(chosen.predicted_tokens),
        number(decision.prompt_tokens),
    );
    rows.extend([
        (
            "predicted",
            format!("{predicted} of {prompt} prompt tokens cached on {worker}"),
        ),
        ("sources", sources_text(&decision.sources)),
    ]);
    if !decision.sources.limits.is_empty() {
        rows.push(("limited by", decision.sources.limits.join("; ")));
    }
    rows.extend([
        ("KV events", events_text(&decision.sources)),
        ("response", response_text(&decision.response)),
        ("reported", reported_text(decision)),
        (
            "index",
            format!(
                "{} ms old; lookup by {looked_up_by} in {lookup_us} µs",
                view.age_ms
            ),
        ),
    ]);
    let rows: String = rows
        .into_iter()
        .map(|(name, text)| format!("{name:<10} {text}\n"))
        .collect();
    rows + &candidates(decision)
}

/// Returns the rows that most decisions do not have.
fn unusual_rows(decision: &DecisionView) -> Vec<(&'static str, String)> {
    let mut rows = Vec::new();
    if decision.queue_ms > 0 {
        let ms = number(decision.queue_ms);
        let cause = match decision.waited_for.as_deref() {
            Some("room") => "live conversations filled the caches or the engines",
            Some("worker") => "no worker could serve it yet",
            Some(_) | None => "all engines had waiting requests",
        };
        rows.push(("waited", format!("{ms} ms, because {cause}")));
    }
    if let Some(shadow) = &decision.shadow {
        let [other, own] = [shadow.predicted_tokens, shadow.selected_tokens].map(number);
        let (instead, worker) = (&shadow.worker, &decision.chosen.worker);
        let text = format!(
            "the mesh would select {instead} with {other} cached tokens; {worker} has {own}"
        );
        rows.push(("shadow", text));
    }
    rows
}

/// Returns a table of the compared workers, the best first.
fn candidates(decision: &DecisionView) -> String {
    let mut rows: Vec<(&CandidateView, &str)> = vec![(&decision.chosen, "selected")];
    rows.extend(decision.runners_up.iter().map(|other| (other, "")));
    rows.sort_by_key(|(candidate, mark)| (candidate.score, mark.is_empty()));
    let width = rows
        .iter()
        .map(|(candidate, _)| candidate.worker.chars().count())
        .max()
        .unwrap_or(0)
        .max(6);
    let row = |label: &str, worker: &str, cells: [String; 7], mark: &str| {
        let cells = cells.map(|cell| format!("{cell:>9}")).join(" ");
        let row = format!("{label:<10} {worker:<width$} {cells}  {mark}");
        format!("{}\n", row.trim_end())
    };
    let titles = [
        "CACHED", "QUEUED", "UNCACHED", "EVICTED", "DELAY", "BUSY", "SCORE",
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
            candidate.score,
        ];
        out += &row("", &candidate.worker, values.map(number), mark);
    }
    for line in [
        "all values in tokens. The lowest score wins. It is the sum of five weighted terms: the queue,",
        "the uncached prompt (by default twice), evicted blocks, the delay of running requests, and the wait for a slot (busy)",
    ] {
        let _ = writeln!(out, "{:<10} {line}", "");
    }
    out
}

fn sources_text(sources: &SourcesView) -> String {
    let [placed, pending, events] = [
        sources.placed_tokens,
        sources.pending_tokens,
        sources.event_tokens,
    ]
    .map(number);
    let text = format!(
        "{placed} tokens by placements, {pending} by pending prompts, {events} by KV events"
    );
    match sources.lowered_tokens {
        0 => text,
        tokens => format!(
            "{text}; lowered by {}, because the worker has reported fewer",
            number(tokens)
        ),
    }
}

fn events_text(sources: &SourcesView) -> String {
    if let Some(advice) = &sources.unknown_rule {
        return format!("not used: {advice}");
    }
    let (kind, cause) = (&sources.kind, sources.cause.as_deref().unwrap_or("unknown"));
    match sources.self_check.as_deref() {
        None => "not used: the engine's tokens are unknown (no tokenizer, or media)".to_owned(),
        _ if sources.events_overrule => {
            format!("overrule placements: the self-check has passed for {kind} requests")
        }
        Some("passed") => {
            "only add to placements: the worker has none, or they are incomplete or late".to_owned()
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

fn reason_text(decision: &DecisionView) -> &'static str {
    match decision.reason.as_str() {
        "cache_hit" => "it has a useful part of the prompt cached, and the lowest score",
        "lighter" => {
            "other workers have more of the prompt cached, but their load costs more than the cache saves"
        }
        "load" => {
            "no compared worker has a useful part of the prompt cached; it has the lowest score"
        }
        "turn" => "it was next in turn",
        "chance" => "random selection",
        "session" if decision.policy == "sticky" => "the session key selects it",
        "session" => "it is the worker of the session, and no other one was better",
        "prefix" => "the first blocks of the prompt select it",
        "room" => "the workers with better scores had no room in their caches",
        "reserve" => "one key floods the pool, so some workers are reserved for the other keys",
        "fallback" => {
            "the mesh is partitioned or not used, and without coverage all gateways send this prompt there"
        }
        _ => "unknown to this version of the command",
    }
}

fn coverage_text(outcome: &str) -> &'static str {
    match outcome {
        "hit" => "it has a prefix of the prompt cached",
        "miss" => "only other workers have a prefix of the prompt cached",
        "none" => "no worker has a prefix of the prompt cached",
        "unscorable" => {
            "not usable: only unavailable workers have the prompt cached, or it has no text"
        }
        "too_short" => "not used: the prompt is shorter than a block",
        "stale" => {
            "not used: the mesh thread did not respond, or the replica was incomplete (see covey status)"
        }
        "clock" => "outdated: the clock of the gateway is wrong (see covey status)",
        "sticky" => "not used by this policy",
        "off" => "not used because of the setting policy or routing_mode",
        _ => "unknown to this version of the command",
    }
}

fn response_text(response: &ResponseView) -> String {
    let state = match response.state.as_str() {
        "waiting" => "not started".to_owned(),
        "responding" => "in progress".to_owned(),
        "aborted" => "the client disconnected".to_owned(),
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
    let first = response
        .ttft_ms
        .map(|ms| format!(", first part {} ms after the decision", number(ms)));
    state + &first.unwrap_or_default()
}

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
    let of = response
        .reported_prompt_tokens
        .map(|prompt| format!(" of {}", number(prompt)))
        .unwrap_or_default();
    format!("{}{of} prompt tokens cached: {result}", number(cached))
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
