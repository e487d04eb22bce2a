//! `covey doctor --record` sends probe requests to a worker and saves a *capture*.
//!
//! A capture contains the requests and the worker's KV events, which report the prompt blocks that it stored and
//! evicted. `covey doctor --capture` replays the file offline to check the cache hit predictions.

use std::fmt::Write as _;
use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use axum::http::HeaderValue;
use covey::WorkerSpec;
use covey::internal::{RecordError, Recorded, Recorder};
use covey_router::KvEventSource;
use flate2::Compression;
use flate2::write::GzEncoder;

use super::super::args::RecordArgs;
use super::super::client::ToolError;
use crate::admin::printable::printable;
use crate::cli::gateway::default_file;
use crate::config::{Config, ConfigError, Settings, WorkerSettings};

/// Records a capture to a new file, compressed if `path` ends in `.gz`. Returns the recording's statistics and the text
/// to print.
pub(super) async fn record(
    path: &Path,
    args: &RecordArgs,
) -> Result<(Recorded, String), ToolError> {
    let (worker, authorization) =
        resolve_worker(args).map_err(|error| ToolError(error.to_string()))?;
    let recorder = Recorder::connect(worker, authorization)
        .await
        .map_err(with_remedy)?;

    let name = path.display();
    // The capture contains users' prompts. Never reuse an existing file, which others might be able to read.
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

    let privacy_notice = format!(
        "{name} contains the token IDs of all prompts and responses in the engine's events, including those of other clients. \
         Anyone with the model's tokenizer can read them. Share it only if those prompts and responses are not private."
    );
    let recorded = recorded.map_err(|error| {
        ToolError(format!(
            "{}\nThe recording is incomplete. {privacy_notice}",
            with_remedy(error)
        ))
    })?;

    let text = summarize(&recorded, path, &privacy_notice);
    Ok((recorded, text))
}

/// Describes a finished recording, warns about anything that it lacks, and suggests the next command.
fn summarize(recorded: &Recorded, path: &Path, privacy_notice: &str) -> String {
    let mut text = format!(
        "recorded {} requests and {} batches of KV events\nwarning: {privacy_notice}\n",
        recorded.requests, recorded.batches
    );

    if let Some(problem) = &recorded.replay_problem {
        let _ = writeln!(
            text,
            "warning: earlier events may be missing: {}; see --replay",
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
        _ => writeln!(text, "next: covey doctor --capture {}", path.display()),
    };
    text
}

/// Resolves `--worker` against the configuration and applies `--events` and `--replay`. Returns the worker and the
/// `Authorization` header to send to it.
fn resolve_worker(args: &RecordArgs) -> Result<(WorkerSpec, Option<HeaderValue>), ConfigError> {
    let url_or_id = args.worker.as_deref().unwrap_or_default();
    let url = WorkerSpec::parse(url_or_id).ok().map(|worker| worker.url);

    // An ID means nothing without a file. A URL needs none, and must not be sent the file's API key unasked.
    let mut file = args.config.clone();
    if file.is_none() && url.is_none() {
        file = default_file().inspect(|_| eprintln!("covey doctor: using ./covey.toml"));
    }
    let mut settings = match &file {
        Some(path) => Settings::read(path)?,
        None => Settings::default(),
    };

    // A URL may be missing from the file because the gateway discovers it at run time. Treat it as a configured
    // worker, so that the common `[engines]` settings apply to it.
    if let Some(url) = &url {
        let is_configured = settings
            .workers
            .iter()
            .any(|worker| WorkerSpec::parse(&worker.url).is_ok_and(|spec| spec.url == *url));
        if !is_configured {
            settings.workers = vec![WorkerSettings::parse(url_or_id)];
        }
    }

    let config = Config::new(&settings)?.covey;
    let found = config.workers.iter().find(|worker| {
        Some(&worker.url) == url.as_ref()
            || worker.id.to_string() == url_or_id
            || worker.id.name() == url_or_id
    });
    let Some(mut worker) = found.cloned() else {
        let ids: Vec<_> = config
            .workers
            .iter()
            .map(|worker| worker.id.to_string())
            .collect();
        let problem = format!(
            "{url_or_id} is neither a URL nor one of the configured workers: {}",
            ids.join(", ")
        );
        return Err(ConfigError::new("--worker", problem));
    };

    if let Some(events) = &args.events {
        worker.events = Some(KvEventSource {
            events: events.clone(),
            replay: args.replay.clone(),
            topic: settings.engines.events_topic,
        });
    }
    let authorization = worker.authorization.clone().or(config.worker_authorization);
    Ok((worker, authorization))
}

/// Converts a recording error into a message with a suggested fix.
fn with_remedy(error: RecordError) -> ToolError {
    let remedy = match error {
        RecordError::Request { .. } => {
            "; check --worker, and pass --config if the engine needs `engines.api_key_file`"
        }
        RecordError::NoEndpoint | RecordError::Events(..) => {
            "; start the engine with --kv-events-config, and pass its endpoint with --events tcp://HOST:PORT"
        }
        RecordError::Write(_) => "",
    };
    ToolError(format!("{}{remedy}", printable(&error.to_string())))
}
