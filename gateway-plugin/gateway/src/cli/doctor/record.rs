//! `covey doctor --record`: finds the worker in the flags or the configuration, and writes a capture of it.

use std::fmt::Write as _;
use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use axum::http::HeaderValue;
use covey::WorkerSpec;
use covey::internal::{RecordError, Recorded, Recorder};
use covey_router::Source;
use flate2::Compression;
use flate2::write::GzEncoder;

use super::super::args::RecordArgs;
use super::super::client::ToolError;
use crate::admin::printable::printable;
use crate::config::{Config, ConfigError, Settings, WorkerSettings};

/// Records a capture. Returns its content, and the text to print.
pub(super) async fn record(
    path: &Path,
    args: &RecordArgs,
) -> Result<(Recorded, String), ToolError> {
    let (worker, authorization) = worker(args).map_err(|error| ToolError(error.to_string()))?;
    let recorder = Recorder::connect(worker, authorization)
        .await
        .map_err(explained)?;
    let name = path.display();
    // The file contains the prompts of clients. An existing one could be readable by others.
    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path);
    let mut file =
        file.map_err(|error| ToolError(format!("--record: {name} cannot be created: {error}")))?;
    let recorded = if path.extension().is_some_and(|extension| extension == "gz") {
        let mut file = GzEncoder::new(file, Compression::fast());
        let recorded = recorder.record(args.pause, &mut file).await;
        recorded.and_then(|recorded| file.finish().map(|_| recorded).map_err(RecordError::Write))
    } else {
        recorder.record(args.pause, &mut file).await
    };
    let privacy = format!(
        "{name} contains the token IDs of all prompts and responses in the engine's events, also those of other clients. \
         Anyone with the model's tokenizer can read them. Share it only if these are not private."
    );
    let recorded = recorded.map_err(|error| {
        ToolError(format!(
            "{}\nThe recording is incomplete. {privacy}",
            explained(error)
        ))
    })?;
    let mut text = format!(
        "recorded {} requests and {} batches of KV events\nwarning: {privacy}\n",
        recorded.requests, recorded.batches
    );
    if let Some(problem) = &recorded.replay_problem {
        let _ = writeln!(
            text,
            "warning: earlier events can be missing: {}; see --replay",
            printable(problem)
        );
    }
    if !recorded.has_cached_tokens {
        text += "warning: no response reported cached tokens; start vLLM with --enable-prompt-tokens-details, or SGLang with \
                 --enable-cache-report\n";
    }
    let _ = match recorded.batches {
        0 => writeln!(
            text,
            "warning: no events arrived; check --events, `engines.events_topic`, and that prefix caching is enabled"
        ),
        _ => writeln!(text, "next: covey doctor --capture {name}"),
    };
    Ok((recorded, text))
}

/// Returns the worker to record, and the key for it.
fn worker(args: &RecordArgs) -> Result<(WorkerSpec, Option<HeaderValue>), ConfigError> {
    let mut settings = args
        .config
        .as_deref()
        .map_or_else(|| Ok(Settings::default()), Settings::read)?;
    let given = args.worker.as_deref().unwrap_or_default();
    let url = WorkerSpec::parse(given).ok().map(|worker| worker.url);
    let has_url = |worker: &WorkerSettings| {
        WorkerSpec::parse(&worker.url).ok().map(|worker| worker.url) == url
    };
    if url.is_some() && !settings.workers.iter().any(has_url) {
        // The settings of all engines also apply to a worker that the gateway discovers.
        settings.workers = vec![WorkerSettings::parse(given)];
    }
    let config = Config::new(&settings)?.covey;
    let is_given = |worker: &&WorkerSpec| {
        Some(&worker.url) == url.as_ref()
            || worker.id.to_string() == given
            || worker.id.name() == given
    };
    let Some(mut worker) = config.workers.iter().find(is_given).cloned() else {
        let ids: Vec<_> = config
            .workers
            .iter()
            .map(|worker| worker.id.to_string())
            .collect();
        let problem = format!(
            "{given} is neither a URL nor one of the configured workers: {}",
            ids.join(", ")
        );
        return Err(ConfigError::new("--worker", problem));
    };
    if let Some(events) = &args.events {
        worker.events = Some(Source {
            events: events.clone(),
            replay: args.replay.clone(),
            topic: settings.engines.events_topic,
        });
    }
    let authorization = worker.authorization.clone().or(config.worker_authorization);
    Ok((worker, authorization))
}

fn explained(error: RecordError) -> ToolError {
    let remedy = match error {
        RecordError::Request { .. } => {
            "; check --worker, and pass --config if the engine needs `engines.api_key_file`"
        }
        RecordError::NoEndpoint | RecordError::Events(..) => {
            "; start the engine with --kv-events-config, and name its endpoint with --events tcp://HOST:PORT"
        }
        RecordError::Write(_) => "",
    };
    ToolError(format!("{}{remedy}", printable(&error.to_string())))
}
