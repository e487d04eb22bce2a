//! `covey doctor`: prints the incidents, and the problems of a gateway's models and workers, with the remedies.

mod capture;
mod record;

use std::fmt::Write as _;

use covey_router::fleet::{Diagnosis, FeedState};
use covey_status::{PoolDetails, SelfCheckView, WorkerDetails};
use serde::Serialize;

use self::capture::Replayed;
use super::args::DoctorArgs;
use super::client::{AdminClient, ToolError};
use super::fleet::models;
use super::incidents;
use crate::admin::DoctorReport;
use crate::admin::printable::{json_line, printable_report};

/// Requests the report of a gateway, or records or replays a capture. Returns whether nothing needs attention, and the
/// text to print.
///
/// # Errors
/// [`ToolError`] if the gateway or the worker does not reply, or if a file cannot be read or written.
pub async fn doctor(args: &DoctorArgs) -> Result<(bool, String), ToolError> {
    if let Some(path) = &args.recording.record {
        let (recorded, text) = record::record(path, &args.recording).await?;
        return Ok((recorded.batches > 0 && recorded.has_cached_tokens, text));
    }
    if let Some(path) = &args.capture {
        let replayed = Replayed::new(path, args.requests.as_deref(), args.chunk_tokens)?;
        return Ok((replayed.is_ok(), output(args, &replayed, replayed.text())));
    }
    let admin = args.address.as_deref().unwrap_or(args.gateways.first());
    let report: DoctorReport = AdminClient::new(admin, args.timeout)?
        .json("/doctor")
        .await?;
    let text = text(&printable_report(&report));
    Ok((!report.needs_attention(), output(args, &report, text)))
}

/// Returns what is printed.
fn output(args: &DoctorArgs, report: &impl Serialize, text: String) -> String {
    if args.json { json_line(report) } else { text }
}

fn text(report: &DoctorReport) -> String {
    let mut text = incidents::text(&report.incidents, report.t_ms);
    for warning in &report.warnings {
        let _ = writeln!(text, "warning: {warning}");
    }
    for model in &report.models_without_workers {
        let _ = writeln!(
            text,
            "model {model}: the settings name it, but no worker serves it"
        );
        let _ = writeln!(
            text,
            "  to do: start a worker, or correct the name; `covey workers list` shows the models"
        );
    }
    for model in &report.models {
        let _ = writeln!(text, "model {}: {}", model.model, model_text(model));
        let checks = report.checks.iter();
        for check in checks.filter(|check| check.model == model.model) {
            check_text(&mut text, check);
        }
    }
    for (reason, count) in &report.untokenized {
        let _ = writeln!(
            text,
            "{count} requests were looked up by text, because they have no token ids ({reason})"
        );
    }
    for worker in &report.workers {
        worker_text(&mut text, worker);
    }
    text
}

fn model_text(model: &PoolDetails) -> String {
    let tokenizer = if model.tokenizer {
        "has a tokenizer"
    } else {
        "no --tokenizer: text has no token ids"
    };
    let blocks = match (model.block_tokens, model.flag, model.learned_from) {
        (None, _, _) => {
            "block size unknown, so requests are looked up by text (set tokens.block_tokens)"
                .to_owned()
        }
        (Some(used), Some(_), 0) => {
            format!("blocks of {used} tokens by the setting tokens.block_tokens")
        }
        (Some(used), None, 0) => format!("blocks of {used} tokens by the metrics of the workers"),
        (Some(used), Some(flag), _) if flag != used => {
            format!(
                "blocks of {used} tokens by KV events, which override the setting: correct tokens.block_tokens = {flag}"
            )
        }
        (Some(used), _, workers) => {
            format!("blocks of {used} tokens by the KV events of {workers} workers")
        }
    };
    let (workers, bytes) = (model.workers, model.bytes_per_100_tokens as f64 / 100.0);
    let noun = if workers == 1 { "worker" } else { "workers" };
    format!("{workers} {noun}; {tokenizer}; {blocks}; {bytes:.1} bytes per token")
}

fn check_text(text: &mut String, check: &SelfCheckView) {
    let SelfCheckView {
        kind,
        passed,
        failed,
        evidence,
        remedy,
        ..
    } = check;
    let counts = format!(
        "{passed} of {} prompts were found in the KV events",
        passed + failed
    );
    let _ = match check.cause {
        None => writeln!(text, "  self-check of {kind} requests: passed; {counts}"),
        Some(cause) => writeln!(
            text,
            "  self-check of {kind} requests: failed ({cause}), so placements are used; {counts}\n    \
             {evidence}\n    to do: {remedy}"
        ),
    };
}

fn worker_text(text: &mut String, worker: &WorkerDetails) {
    let diagnosis = &worker.diagnosis;
    let state = match worker.view.up {
        Some(false) => "cannot be reached",
        Some(true) | None if diagnosis.requests == 0 => "nothing to judge: no requests yet",
        Some(true) | None => diagnosis.mismatch.map_or("ok", |mismatch| mismatch.name()),
    };
    let feed = match worker.feed {
        FeedState::None => "no KV events",
        _ if worker.is_feed_late => "KV events late, so placements are used",
        FeedState::Partial => "KV events incomplete",
        FeedState::Complete => "KV events complete",
    };
    let blocks = worker
        .block_tokens
        .map(|tokens| format!(", blocks of {tokens} tokens"))
        .unwrap_or_default();
    let _ = writeln!(text, "worker {}: {state}; {feed}{blocks}", worker.view.id);
    service_text(text, worker);
    if diagnosis.requests > 0 {
        let Diagnosis {
            requests,
            reported,
            exact,
            close,
            predicted_tokens,
            reported_tokens,
            ..
        } = diagnosis;
        let _ = writeln!(
            text,
            "  last {requests} requests: {reported} with reported cached tokens, {exact} of them predicted exactly and {close} closely; \
             {predicted_tokens} tokens predicted, {reported_tokens} reported"
        );
    }
    if worker.lowered_percent > 0 {
        let _ = writeln!(
            text,
            "  its predictions are lowered by {} %, because it has reported fewer cached tokens",
            worker.lowered_percent
        );
    }
    if diagnosis.mismatch.is_some() {
        let _ = writeln!(text, "  {}\n  to do: {}", diagnosis.evidence, worker.remedy);
    }
    for advice in &worker.advice {
        let _ = writeln!(text, "  {advice}");
    }
}

/// Writes what a worker serves, and why it gets no requests.
fn service_text(text: &mut String, worker: &WorkerDetails) {
    let context = worker
        .context_tokens
        .map_or_else(|| "unknown".to_owned(), |tokens| format!("{tokens} tokens"));
    let slots = worker.slots.map(|slots| format!("; slots: {slots}"));
    let _ = writeln!(
        text,
        "  engine: {}; models: {}; context length: {context}{}",
        worker.engine,
        models(&worker.models),
        slots.unwrap_or_default()
    );
    for fact in &worker.unknown {
        let _ = writeln!(text, "  unknown: {fact}");
    }
    if let Some(lanes) = &worker.lanes {
        let _ = writeln!(text, "  lanes: {lanes}");
    }
    if let Some(advice) = &worker.unknown_rule {
        let _ = writeln!(text, "  its KV events are not used, because {advice}");
    }
    if let Some(reason) = &worker.view.ineligible {
        let _ = writeln!(text, "  not eligible: {reason}");
    }
    for failure in &worker.failing_probes {
        let _ = writeln!(text, "  {failure}");
    }
    for it in worker.problems() {
        let _ = writeln!(text, "  {}. {}\n  to do: {}", it.what, it.effect, it.action);
    }
    if worker.models == [covey::ANY_MODEL] {
        let _ = writeln!(
            text,
            "  it reports no model, so it gets the requests for all models that no other worker has\n  \
             to do: set `models` of the worker, or --model"
        );
    }
}
