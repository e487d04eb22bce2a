//! Formats the first part of `covey explain`: what the client got.

use covey_router::index::with_commas as number;
use covey_status::text::{list, utc_time};

use super::rows_text;
use crate::telemetry::decisions::{DecisionView, DecisionsReport, ResultView};
use crate::telemetry::summary::FROM_WORKER;

/// Returns a section for each request that the report covers, newest first. Clients may reuse an ID.
pub(super) fn sections(report: &DecisionsReport) -> Vec<String> {
    // A decision that precedes the end of a finished request may belong to it.
    let end_ms = |result: &ResultView| result.unix_ms.saturating_add(result.duration_ms);
    let last_end_ms = report.results.iter().map(end_ms).max();
    let is_running = |decision: &DecisionView| {
        matches!(decision.response.state.as_str(), "waiting" | "responding")
            && Some(decision.unix_ms) > last_end_ms
    };

    let without_result = if !report.queued.is_empty() {
        Some("none yet: the request is queued")
    } else if report.decisions.iter().any(is_running) {
        Some("none yet: the request is in flight")
    } else if report.results.is_empty() {
        Some("not stored: see the worker's response below")
    } else {
        None
    };

    let mut sections = Vec::new();
    sections.extend(without_result.map(|text| rows_text([("result", text.to_owned())])));
    sections.extend(report.results.iter().map(result_text));

    if !report.unanswered.is_empty() {
        let gateways = list(&report.unanswered);
        let text = format!("no response from {gateways}, which may know more about this ID");
        sections.push(rows_text([("missing", text)]));
    }
    sections
}

fn result_text(result: &ResultView) -> String {
    let mut rows = vec![("result", summary(result))];
    if let Some(error) = &result.error {
        let cause = match &result.message {
            Some(message) => format!("{error}: {message}"),
            None if error == FROM_WORKER => "the worker responded with this status".to_owned(),
            None => error.clone(),
        };
        rows.push(("cause", cause));
    }

    let time = utc_time(result.unix_ms);
    let arrival = format!("{} at {}, {time}", result.request_id, result.gateway);
    rows.push(("received", arrival));
    rows.extend(result.tenant.clone().map(|tenant| ("tenant", tenant)));
    rows.extend(result.model.clone().map(|model| ("model", model)));
    rows_text(rows)
}

/// Says how the request ended, as in "status 200, served in 350 ms, first token after 40 ms, 8 output tokens".
fn summary(result: &ResultView) -> String {
    let ending = match (result.status, &result.error) {
        (None, _) => "the client left after",
        (Some(_), None) => "served in",
        (Some(200..300), Some(_)) => "but the response was incomplete after",
        (Some(_), Some(_)) if result.attempts == 0 => "rejected by the gateway after",
        (Some(_), Some(_)) => "failed after",
    };

    let mut parts = vec![
        result.status.map_or_else(
            || "no response".to_owned(),
            |status| format!("status {status}"),
        ),
        format!("{ending} {} ms", number(result.duration_ms)),
    ];
    if let Some(ms) = result.ttft_ms {
        parts.push(format!("first token after {} ms", number(ms)));
    }
    if let Some(tokens) = result.output_tokens {
        let noun = if tokens == 1 { "token" } else { "tokens" };
        parts.push(format!("{} output {noun}", number(tokens)));
    }
    parts.join(", ")
}
