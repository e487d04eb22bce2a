//! `POST /workers/…` and `covey workers`: operators add, drain and remove a worker on all gateways.
//!
//! Only bodies of the type JSON are accepted, so that a page of another site cannot send the request. Not here: replication to the other
//! gateways (`covey::registry`).

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use covey::AddedWorker;
use covey::runtime::workers::Worker;
use covey_crdt::id::WorkerId;
use serde::Deserialize;
use serde_json::json;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::printable::{json_line, printable_report};
use super::report::{MeshReport, WorkerReport};
use crate::app::Gateway;
use crate::cli::args::{WorkersArgs, WorkersCommand};
use crate::cli::client::{AdminClient, ToolError};
use crate::config::ClientProtocol;
use crate::picker::endpoint;

/// Time limit until a change is in the replica of this gateway.
const APPLIED_MAX: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(10);

/// Body of the requests.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Body {
    /// ID of a worker, or `[ID=]URL` of a new one.
    worker: String,
}

type Reply = (StatusCode, String);

/// Returns the workers with this ID. Without a rank, it stands for all ranks.
fn find(gateway: &Gateway, text: &str) -> Vec<WorkerId> {
    let mut ids: Vec<_> = gateway
        .workers()
        .all()
        .iter()
        .map(|worker| worker.id.clone())
        .collect();
    let records = gateway
        .plugin()
        .records()
        .into_iter()
        .filter(|record| !record.incarnation.is_removed());
    ids.extend(records.map(|record| record.worker));
    ids.retain(|id| id.name() == text || id.to_string() == text);
    ids.sort_unstable();
    ids.dedup();
    ids
}

fn unknown(text: &str) -> Reply {
    (
        StatusCode::NOT_FOUND,
        format!("there is no worker {text:?}; `covey workers list` shows the IDs\n"),
    )
}

/// Returns the reply if one of the workers has no record, which contains its state.
fn unreached(gateway: &Gateway, ids: &[WorkerId]) -> Option<Reply> {
    let id = ids
        .iter()
        .find(|id| gateway.plugin().incarnation(id).counter == 0)?;
    Some((
        StatusCode::CONFLICT,
        format!("{id} was never reached by a gateway: repeat the command when it is running\n"),
    ))
}

fn busy() -> Reply {
    (
        StatusCode::SERVICE_UNAVAILABLE,
        "the mesh thread is busy: repeat the request\n".to_owned(),
    )
}

/// Waits until the replica of this gateway contains a change. Returns `false` if it was lost.
async fn is_applied(is_so: impl Fn() -> bool) -> bool {
    let start = Instant::now();
    while !is_so() && start.elapsed() < APPLIED_MAX {
        sleep(POLL).await;
    }
    is_so()
}

async fn set_drained(gateway: &Gateway, ids: &[WorkerId], is_drained: bool) -> bool {
    let is_so = |id: &WorkerId| {
        let mut records = gateway.plugin().records().into_iter();
        let record = records.find(|record| record.worker == *id);
        record.is_some_and(|record| {
            record
                .labels
                .iter()
                .any(|label| **label == *covey::router::DRAINED)
                == is_drained
        })
    };
    ids.iter()
        .all(|id| is_so(id) || gateway.covey().drain_worker(id, is_drained))
        && is_applied(|| ids.iter().all(is_so)).await
}

/// 404: there is no such worker. 503: the mesh thread is busy, or the engine has just restarted.
pub(super) async fn serve_drain(
    State(gateway): State<Arc<Gateway>>,
    Json(Body { worker }): Json<Body>,
) -> Reply {
    let ids = find(&gateway, &worker);
    if ids.is_empty() {
        return unknown(&worker);
    }
    if let Some(reply) = unreached(&gateway, &ids) {
        return reply;
    }
    if !set_drained(&gateway, &ids, true).await {
        return busy();
    }
    tracing::info!(worker, "an operator drained the worker");
    let requests: u32 = ids
        .iter()
        .map(|id| gateway.plugin().accounted_requests(id))
        .sum();
    (
        StatusCode::OK,
        format!("{worker} gets no new requests; {requests} are in flight\n"),
    )
}

/// 422: the address cannot be used. 503: the mesh thread is busy.
pub(super) async fn serve_add(
    State(gateway): State<Arc<Gateway>>,
    Json(Body { worker }): Json<Body>,
) -> Reply {
    let invalid = |error: String| (StatusCode::UNPROCESSABLE_ENTITY, format!("{error}\n"));
    let config = gateway.config();
    let parsed = config.workers.added(&worker);
    let is_this = |known: &Arc<Worker>| {
        let spec = parsed.as_ref().ok().map(|(workers, _)| &workers[0]);
        known.id.name() == worker
            || spec.is_some_and(|spec| spec.id == known.id && spec.url == known.url)
    };
    let ids: Vec<_> = gateway
        .workers()
        .all()
        .iter()
        .filter(|known| is_this(known))
        .map(|known| known.id.clone())
        .collect();
    if !ids.is_empty() {
        return match unreached(&gateway, &ids) {
            Some(reply) => reply,
            None if set_drained(&gateway, &ids, false).await => {
                (StatusCode::OK, format!("{worker} gets requests\n"))
            }
            None => busy(),
        };
    }
    let (spec, events) = match parsed {
        Ok((mut workers, events)) => (
            workers.remove(0),
            events.into_iter().next().map(|(_, source)| source),
        ),
        Err(error) => return invalid(error.to_string()),
    };
    if matches!(config.protocol, ClientProtocol::Picker { .. }) && endpoint(&spec.url).is_none() {
        return invalid(format!(
            "{} is not http://IP:PORT; Envoy needs the address of a worker",
            spec.url
        ));
    }
    let covey = Arc::clone(gateway.covey());
    // It can take seconds.
    match spawn_blocking(move || covey.add_worker(AddedWorker { spec, events })).await {
        Ok(Ok(())) => {
            tracing::info!(worker, "an operator added the worker");
            (
                StatusCode::OK,
                format!(
                    "{worker} is added; the other gateways use it when this one has reached it\n"
                ),
            )
        }
        Ok(Err(error)) => invalid(error.to_string()),
        Err(_) => busy(),
    }
}

/// 404: there is no such worker. 409: this gateway has it in its configuration. 503: the mesh thread is busy.
pub(super) async fn serve_remove(
    State(gateway): State<Arc<Gateway>>,
    Json(Body { worker }): Json<Body>,
) -> Reply {
    let ids = find(&gateway, &worker);
    if ids.is_empty() {
        return unknown(&worker);
    }
    if gateway
        .config()
        .covey
        .workers
        .iter()
        .any(|listed| ids.contains(&listed.id))
    {
        let problem = "is in the configuration of this gateway, or was discovered: remove it there, or drain it";
        return (StatusCode::CONFLICT, format!("{worker} {problem}\n"));
    }
    let covey = Arc::clone(gateway.covey());
    let removed = ids.clone();
    let is_sent = spawn_blocking(move || removed.iter().all(|id| covey.remove_worker(id))).await;
    if !is_sent.unwrap_or(false) || !is_applied(|| find(&gateway, &worker).is_empty()).await {
        return busy();
    }
    tracing::info!(worker, "an operator removed the worker");
    (
        StatusCode::OK,
        format!("{worker} and its coverage are removed\n"),
    )
}

/// Removes the coverage of a worker on all gateways, for example after its cache was reset without a restart. If a gateway reads the
/// worker's KV events, their coverage is restored from them. 404: there is no such worker. 503: the mesh thread is busy.
pub(super) async fn serve_forget(
    State(gateway): State<Arc<Gateway>>,
    Json(Body { worker }): Json<Body>,
) -> Reply {
    let ids = find(&gateway, &worker);
    if ids.is_empty() {
        return unknown(&worker);
    }
    if !ids.iter().all(|id| gateway.plugin().worker_forgotten(id)) {
        return busy();
    }
    tracing::info!(worker, "an operator removed the coverage of the worker");
    (
        StatusCode::ACCEPTED,
        format!("the coverage of {worker} is being removed on all gateways\n"),
    )
}

/// Executes a command on a gateway. Returns the text to print.
///
/// # Errors
/// [`ToolError`] if the gateway does not reply, or refuses the change.
pub async fn workers(args: &WorkersArgs) -> Result<String, ToolError> {
    let client = AdminClient::new(&args.admin, args.timeout)?;
    let (action, worker) = match &args.command {
        WorkersCommand::List { json } => {
            let report: MeshReport = client.json("/mesh").await?;
            return Ok(if *json {
                json_line(&report.workers)
            } else {
                table(&printable_report(&report.workers))
            });
        }
        WorkersCommand::Add { worker } => ("add", worker),
        WorkersCommand::Drain { worker } => ("drain", worker),
        WorkersCommand::Remove { worker } => ("remove", worker),
    };
    let read = |path: &std::path::PathBuf| {
        let text = std::fs::read_to_string(path);
        text.map_err(|error| {
            ToolError(format!(
                "--token-file: {} cannot be read: {error}",
                path.display()
            ))
        })
    };
    let token = args.token_file.as_ref().map(read).transpose()?;
    let (path, body) = (format!("/workers/{action}"), json!({"worker": worker}));
    Ok(client
        .post(&path, token.as_deref().map(str::trim), &body)
        .await?
        + "\n")
}

fn table(workers: &[WorkerReport]) -> String {
    let width = workers
        .iter()
        .map(|worker| worker.id.chars().count())
        .max()
        .unwrap_or_default()
        .max(6);
    let mut out = format!(
        "{:<width$}  {:<11}  {:>8}  {:>14}\n",
        "WORKER", "STATE", "REQUESTS", "CACHE (TOKENS)"
    );
    for worker in workers {
        let state = match worker.up {
            Some(false) => "down",
            _ if worker.drained => "drained",
            Some(true) => "up",
            None => "not checked",
        };
        let cache = worker
            .capacity_tokens
            .map_or_else(|| "unknown".to_owned(), |tokens| tokens.to_string());
        let _ = writeln!(
            out,
            "{:<width$}  {state:<11}  {:>8}  {cache:>14}",
            worker.id, worker.requests
        );
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_worker_has_a_line_with_its_state() {
        let worker = |id: &str, up, drained| WorkerReport {
            id: id.to_owned(),
            up,
            drained,
            ..WorkerReport::default()
        };
        let known = WorkerReport {
            requests: 3,
            capacity_tokens: Some(512_000),
            ..worker("w-long", Some(true), false)
        };
        let text = table(&[
            known,
            worker("b", Some(true), true),
            worker("c", Some(false), true),
            worker("d", None, false),
        ]);
        let lines: Vec<Vec<&str>> = text
            .lines()
            .map(|line| line.split_whitespace().collect())
            .collect();
        assert_eq!(lines[1], ["w-long", "up", "3", "512000"]);
        assert_eq!(
            (lines[2][1], lines[3][1], &lines[4][1..3]),
            ("drained", "down", &["not", "checked"][..])
        );
    }
}
