//! `covey doctor` reports problems with a gateway's models and workers, and suggests fixes.
//!
//! Most findings concern how well the gateway predicts cache hits. The report uses these terms:
//!
//! - *KV events* are an engine's reports of the prompt blocks that it stored or evicted. A worker's event stream is its
//!   *feed*.
//! - *Placements* are the gateways' records of which prompts each worker computed. They are the fallback when KV events
//!   cannot be used.
//! - The *self-check* verifies that the gateway tokenizes prompts like the engine, by looking for them in the KV
//!   events.
//! - A *lane* is one of a worker's independently evicted caches.
//!
//! The command can also record a worker's KV events to a file, and replay such a *capture* offline.

mod capture;
mod record;

use std::fmt::Write as _;

use covey_router::prediction::{Diagnosis, FeedState};
use covey_status::{PoolDetails, SelfCheckView, WorkerDetails};
use serde::Serialize;

use self::capture::Replayed;
use super::args::DoctorArgs;
use super::client::{AdminClient, ToolError};
use super::fleet::models;
use super::incidents;
use crate::admin::DoctorReport;
use crate::admin::printable::{json_line, printable_report};

/// Records a capture, replays one, or fetches a gateway's report, depending on the flags. Returns whether everything is
/// fine, and the text to print.
///
/// # Errors
/// Returns [`ToolError`] if the gateway or worker does not respond, or a file cannot be read or written.
pub async fn doctor(args: &DoctorArgs) -> Result<(bool, String), ToolError> {
    if let Some(path) = &args.recording.record {
        let (recorded, text) = record::record(path, &args.recording).await?;
        let is_usable = recorded.batches > 0 && recorded.has_cached_tokens;
        return Ok((is_usable, text));
    }

    if let Some(path) = &args.capture {
        let replayed = Replayed::new(path, args.requests.as_deref(), args.chunk_tokens)?;
        return Ok((replayed.is_ok(), output(args, &replayed, replayed.text())));
    }

    let admin = args.address.as_deref().unwrap_or(args.gateways.first());
    let report: DoctorReport = AdminClient::new(admin, args.timeout)?
        .json("/doctor")
        .await?;
    let text = render(&printable_report(&report));
    Ok((!report.needs_attention(), output(args, &report, text)))
}

/// Returns `report` as JSON if `--json` was given, and otherwise `text`.
fn output(args: &DoctorArgs, report: &impl Serialize, text: String) -> String {
    if args.json { json_line(report) } else { text }
}

/// Formats a gateway's report: incidents and warnings first, then models, then workers.
fn render(report: &DoctorReport) -> String {
    let mut text = incidents::text(&report.incidents, report.t_ms);
    for warning in &report.warnings {
        let _ = writeln!(text, "warning: {warning}");
    }
    for hint in &report.hints {
        let _ = writeln!(text, "hint: {hint}");
    }

    for model in &report.models_without_workers {
        let _ = writeln!(text, "model {model}: configured, but no worker serves it");
        let _ = writeln!(
            text,
            "  to do: start a worker, or correct the name; `covey workers list` shows the models"
        );
    }

    for model in &report.models {
        let _ = writeln!(text, "model {}: {}", model.model, model_summary(model));
        let checks = report.checks.iter();
        for check in checks.filter(|check| check.model == model.model) {
            write_self_check(&mut text, check);
        }
    }

    for (reason, count) in &report.untokenized {
        let _ = writeln!(
            text,
            "{count} requests were looked up by text, because they have no token ids ({reason})"
        );
    }

    for worker in &report.workers {
        write_worker(&mut text, worker);
    }
    text
}

/// Summarizes a model's worker count, tokenizer, block size and average token length.
fn model_summary(model: &PoolDetails) -> String {
    let tokenizer = if model.tokenizer {
        "has a tokenizer"
    } else {
        "no --tokenizer: text has no token ids"
    };
    let block_size = describe_block_size(model);
    let workers = model.workers;
    let noun = if workers == 1 { "worker" } else { "workers" };
    let bytes_per_token = model.bytes_per_100_tokens as f64 / 100.0;

    format!("{workers} {noun}; {tokenizer}; {block_size}; {bytes_per_token:.1} bytes per token")
}

/// Describes a model's KV cache block size and where it came from: KV events, the configuration, or worker metrics.
fn describe_block_size(model: &PoolDetails) -> String {
    let Some(block_tokens) = model.block_tokens else {
        return "block size unknown, so requests are looked up by text (set tokens.block_tokens)"
            .to_owned();
    };
    let configured_size = model.flag;
    let workers_with_events = model.learned_from;

    let source = match (configured_size, workers_with_events) {
        (Some(_), 0) => "the tokens.block_tokens setting".to_owned(),
        (None, 0) => "worker metrics".to_owned(),
        (Some(size), _) if size != block_tokens => {
            format!("KV events, which override the setting: correct tokens.block_tokens = {size}")
        }
        _ => format!("the KV events of {workers_with_events} workers"),
    };
    format!("blocks of {block_tokens} tokens according to {source}")
}

/// Appends the self-check result for one request kind. A failed check includes the evidence and a suggested fix.
fn write_self_check(text: &mut String, check: &SelfCheckView) {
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

/// Appends a worker's section: a status line, its details, and how its predicted cache hits compare with the hits that
/// the engine reported.
fn write_worker(text: &mut String, worker: &WorkerDetails) {
    let diagnosis = &worker.diagnosis;
    let state = match worker.view.up {
        Some(false) if worker.is_in_maintenance => "stopped for maintenance",
        Some(false) => "cannot be reached",
        Some(true) | None if worker.is_failing => "fails requests that other workers serve",
        Some(true) | None if worker.lacks_prefix_cache => "prefix caching is off",
        Some(true) | None if diagnosis.requests == 0 => "no requests yet",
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
    write_worker_details(text, worker);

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
            "  predictions are lowered by {} %, because the worker reported fewer cached tokens than predicted",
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

/// Appends a worker's engine, models and limits, followed by any problems that affect routing to it.
fn write_worker_details(text: &mut String, worker: &WorkerDetails) {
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
    for problem in worker.problems() {
        let _ = writeln!(
            text,
            "  {}. {}\n  to do: {}",
            problem.summary, problem.effect, problem.action
        );
    }
    if worker.models == [covey::ANY_MODEL] {
        let _ = writeln!(
            text,
            "  the worker reports no model, so it receives requests for any model that no other worker serves\n  \
             to do: set the worker's `models`, or pass --model"
        );
    }
}
