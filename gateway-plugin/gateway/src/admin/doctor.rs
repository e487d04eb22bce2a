//! `/doctor` and `covey doctor`: for each worker, the cached tokens that were predicted and reported, and the probable cause
//! of a difference.
//!
//! Not here: finding the cause (`plugin::Detector`).

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use covey_mesh::status::Status;
use serde::{Deserialize, Serialize};

use super::printable::printable_report;
use crate::app::Gateway;
use crate::cli::args::DoctorArgs;
use crate::cli::client::{AdminClient, ToolError};
use crate::status::warnings;
use covey::router::{Diagnosis, FeedState};
use covey::runtime::workers::Worker;

/// Tokenizer and block size of a model.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelDoctor {
    /// Name of the model.
    pub model: String,
    /// Whether prompts of text can be converted to token ids.
    pub tokenizer: bool,
    /// Block size of lookups in tokens; `None` if unknown.
    pub block_tokens: Option<u32>,
    /// Block size in the setting `tokens.block_tokens`.
    pub flag: Option<u32>,
    /// Number of workers that report the block size in their events.
    pub learned_from: usize,
}

/// Predictions for a worker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerDoctor {
    /// ID of the worker.
    pub worker: String,
    /// Whether this gateway can reach it; `None` before the first check.
    pub up: Option<bool>,
    /// Whether other gateways use its name for another worker.
    #[serde(default)]
    pub is_disputed: bool,
    /// Completeness of its KV events.
    pub feed: FeedState,
    /// Block size by its events.
    pub block_tokens: Option<u32>,
    /// Results of its last requests.
    #[serde(flatten)]
    pub diagnosis: Diagnosis,
    /// Action that corrects the mismatch; empty without one.
    pub remedy: String,
}

/// Predictions of a gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DoctorReport {
    /// Configuration errors.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// All models.
    pub models: Vec<ModelDoctor>,
    /// All workers.
    pub workers: Vec<WorkerDoctor>,
    /// Number of requests that were looked up by text although there is a block size in tokens, by reason.
    pub untokenized: BTreeMap<String, u64>,
}

impl DoctorReport {
    fn of(gateway: &Gateway, status: &Status) -> Self {
        let config = gateway.covey().config();
        let model = |model| {
            let size = gateway.covey().block_sizes().of(model);
            ModelDoctor {
                model: model.to_string(),
                tokenizer: config
                    .tokens
                    .tokenizers
                    .iter()
                    .any(|(known, _)| known == model),
                block_tokens: size.used,
                flag: size.flag,
                learned_from: size.workers.len(),
            }
        };
        let untokenized = gateway
            .covey()
            .tokenizers()
            .unscorable()
            .filter(|(_, count)| *count > 0);
        let other_blocks = (gateway.plugin().mesh_events().of("other_block_size", "") > 0).then(|| {
            "another gateway has a different setting block_bytes, so their coverage of text cannot be shared".to_owned()
        });
        Self {
            warnings: warnings(status).into_iter().chain(other_blocks).collect(),
            models: config.models.iter().map(model).collect(),
            workers: gateway
                .workers()
                .all()
                .iter()
                .map(|worker| WorkerDoctor::of(gateway, worker))
                .collect(),
            untokenized: untokenized
                .map(|(reason, count)| (reason.to_owned(), count))
                .collect(),
        }
    }
}

impl WorkerDoctor {
    fn of(gateway: &Gateway, worker: &Worker) -> Self {
        let (feed, diagnosis) = {
            let detector = worker.detector();
            (detector.feed_state(), detector.diagnose())
        };
        // Another gateway may read the events of the worker.
        let feed = match gateway.plugin().stored(&worker.id) {
            Some(stored) if feed == FeedState::None && stored.is_complete => FeedState::Complete,
            Some(_) if feed == FeedState::None => FeedState::Partial,
            Some(_) | None => feed,
        };
        let config = gateway.covey().config();
        let mut sizes = config
            .models
            .iter()
            .map(|model| gateway.covey().block_sizes().of(model));
        Self {
            worker: worker.id.to_string(),
            up: worker.is_up(),
            is_disputed: worker.is_disputed(),
            feed,
            block_tokens: sizes.find_map(|size| size.workers.get(&worker.id).copied()),
            remedy: diagnosis
                .mismatch
                .map(|mismatch| mismatch.remedy().to_owned())
                .unwrap_or_default(),
            diagnosis,
        }
    }

    fn needs_attention(&self) -> bool {
        self.up == Some(false) || self.is_disputed || self.diagnosis.mismatch.is_some()
    }
}

pub(super) async fn serve(State(gateway): State<Arc<Gateway>>) -> Json<DoctorReport> {
    let status = gateway.status().await;
    Json(DoctorReport::of(&gateway, &status))
}

/// Requests the report of a gateway. Returns whether no worker needs attention, and the text to print.
///
/// # Errors
/// [`ToolError`] if the gateway does not reply, or if the file of `--json` cannot be written.
pub async fn doctor(args: &DoctorArgs) -> Result<(bool, String), ToolError> {
    let report: DoctorReport = AdminClient::new(&args.admin, args.timeout)?
        .json("/doctor")
        .await?;
    if let Some(path) = &args.json {
        let json = serde_json::to_string_pretty(&report).expect("plain data serializes") + "\n";
        let written = std::fs::write(path, json);
        written.map_err(|error| {
            ToolError(format!(
                "--json: {} cannot be written: {error}",
                path.display()
            ))
        })?;
    }
    Ok((
        !report.workers.iter().any(WorkerDoctor::needs_attention),
        text(&printable_report(&report)),
    ))
}

fn text(report: &DoctorReport) -> String {
    let mut text = String::new();
    for warning in &report.warnings {
        let _ = writeln!(text, "warning: {warning}");
    }
    for model in &report.models {
        let _ = writeln!(text, "model {}: {}", model.model, model_text(model));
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

fn model_text(model: &ModelDoctor) -> String {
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
        (Some(used), _, 0) => format!("blocks of {used} tokens by the setting tokens.block_tokens"),
        (Some(used), Some(flag), _) if flag != used => {
            format!(
                "blocks of {used} tokens by KV events, which override the setting: correct tokens.block_tokens = {flag}"
            )
        }
        (Some(used), _, workers) => {
            format!("blocks of {used} tokens by the KV events of {workers} workers")
        }
    };
    format!("{tokenizer}; {blocks}")
}

fn worker_text(text: &mut String, worker: &WorkerDoctor) {
    let diagnosis = &worker.diagnosis;
    let state = match worker.up {
        Some(false) => "cannot be reached",
        Some(true) | None if diagnosis.requests == 0 => "nothing to judge: no requests yet",
        Some(true) | None => diagnosis.mismatch.map_or("ok", |mismatch| mismatch.name()),
    };
    let feed = match worker.feed {
        FeedState::None => "no KV events",
        FeedState::Partial => "KV events incomplete",
        FeedState::Complete => "KV events complete",
    };
    let blocks = worker
        .block_tokens
        .map(|tokens| format!(", blocks of {tokens} tokens"))
        .unwrap_or_default();
    let _ = writeln!(text, "worker {}: {state}; {feed}{blocks}", worker.worker);
    if diagnosis.requests > 0 {
        let Diagnosis {
            requests,
            reported,
            exact,
            predicted_tokens,
            reported_tokens,
            ..
        } = diagnosis;
        let _ = writeln!(
            text,
            "  last {requests} requests: {reported} with reported cached tokens, {exact} of them predicted exactly; \
             {predicted_tokens} tokens predicted, {reported_tokens} reported"
        );
    }
    if worker.is_disputed {
        let _ = writeln!(text, "  other gateways use its name for another worker");
        let _ = writeln!(
            text,
            "  to do: give each worker the same name on every gateway (--worker NAME=URL)"
        );
    }
    if diagnosis.mismatch.is_some() {
        let _ = writeln!(text, "  {}\n  to do: {}", diagnosis.evidence, worker.remedy);
    }
    if diagnosis.requests > 0 && diagnosis.reported == 0 {
        let _ = writeln!(
            text,
            "  it has never reported cached tokens: nothing was cached, or vLLM runs without --enable-prompt-tokens-details"
        );
    }
}
