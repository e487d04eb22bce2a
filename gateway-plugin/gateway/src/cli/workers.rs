//! `covey workers` lists, adds, drains, disables and removes workers through a gateway's admin port. That gateway replicates each
//! change to the rest of the mesh.
//!
//! A draining worker gets no new conversations, but keeps serving its existing ones for an optional grace period.

use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep};

use super::args::{DrainArgs, WorkersArgs, WorkersCommand};
use super::client::{AdminClient, ToolError, read_token};
use super::fleet::worker_table;
use crate::admin::MeshReport;
use crate::admin::printable::{json_line, printable, printable_report};
use crate::admin::workers::NEVER_UP;

/// How often to check whether a draining worker is idle.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often to print a drain's progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// How long `drain --wait` tolerates an unresponsive gateway, which may be restarting along with the worker.
const OUTAGE_MAX: Duration = Duration::from_secs(30);

/// Runs a `covey workers` subcommand and returns the text to print.
///
/// # Errors
/// Returns [`ToolError`] if the token file is unreadable, or the gateway does not respond or rejects the change.
pub async fn workers(args: &WorkersArgs) -> Result<String, ToolError> {
    let client = AdminClient::new(args.access.gateways.first(), args.access.timeout)?;
    let (action, body) = match &args.command {
        WorkersCommand::List { json } => return list(&client, *json).await,
        WorkersCommand::Forget { workers } => return forget(&client, args, workers).await,
        WorkersCommand::Add { worker, zone: None } => ("add", json!({"worker": worker})),
        WorkersCommand::Add { worker, zone } => ("add", json!({"worker": worker, "zone": zone})),
        WorkersCommand::Drain(drain) => ("drain", drain_body(drain)),
        WorkersCommand::Disable(drain) => ("disable", drain_body(drain)),
        WorkersCommand::Enable { worker } => ("enable", json!({"worker": worker})),
        WorkersCommand::Remove { worker } => ("remove", json!({"worker": worker})),
    };

    let token = read_token(args.access.token_file.as_deref())?;
    let path = format!("/workers/{action}");
    let awaited =
        if let WorkersCommand::Drain(drain) | WorkersCommand::Disable(drain) = &args.command {
            drain.wait.then_some(drain)
        } else {
            None
        };
    let retry_for = if awaited.is_some() {
        OUTAGE_MAX
    } else {
        Duration::ZERO
    };
    let reply = client
        .post_with_retries(&path, token.as_deref(), &body, retry_for)
        .await?;
    // The client replaces control characters with spaces, so restore the line break before a warning.
    let reply = reply.replace(" warning: ", "\nwarning: ");

    if let Some(DrainArgs { worker, grace, .. }) = awaited {
        eprintln!("{reply}");
        // A worker that never started has no requests to wait for.
        if !reply.contains(NEVER_UP) {
            wait_until_idle(&client, worker, *grace).await?;
        }
        return Ok(format!("{worker} is idle\n"));
    }
    Ok(reply + "\n")
}

fn drain_body(args: &DrainArgs) -> serde_json::Value {
    json!({"worker": args.worker, "grace_ms": args.grace.as_millis() as u64})
}

/// Discards the coverage of each worker in turn. Stops at the first failure.
async fn forget(
    client: &AdminClient,
    args: &WorkersArgs,
    workers: &[String],
) -> Result<String, ToolError> {
    let token = read_token(args.access.token_file.as_deref())?;

    let mut text = String::new();
    for worker in workers {
        let body = json!({"worker": worker});
        text += &client
            .post_with_retries("/workers/forget", token.as_deref(), &body, Duration::ZERO)
            .await?;
        text.push('\n');
    }
    Ok(text)
}

/// Fetches the gateway's workers and formats them as JSON or as a table.
async fn list(client: &AdminClient, as_json: bool) -> Result<String, ToolError> {
    let report: MeshReport = client.json("/mesh").await?;
    if as_json {
        return Ok(json_line(&report.workers));
    }

    let mut text = worker_table(&printable_report(&report.workers));
    for name in &report.disabled_workers {
        if !report.workers.iter().any(|worker| worker.view.id == *name) {
            text += &format!(
                "{} is disabled, and this gateway does not list it\n",
                printable(name)
            );
        }
    }
    Ok(text)
}

/// Polls until the grace period is over and the worker has no requests in flight.
///
/// Always waits for the full grace period, because a worker also looks idle between two turns of a conversation. Fails
/// if polling keeps failing for [`OUTAGE_MAX`].
async fn wait_until_idle(
    client: &AdminClient,
    worker: &str,
    grace: Duration,
) -> Result<(), ToolError> {
    let encoded_id = String::from_iter(url::form_urlencoded::byte_serialize(worker.as_bytes()));
    let path = format!("/workers/requests?worker={encoded_id}");

    let start = Instant::now();
    let mut last_response = start;
    let mut last_printed = start;
    let mut was_idle = false;

    loop {
        let grace_left = grace.saturating_sub(start.elapsed());
        match client.json::<u32>(&path).await {
            // Require two idle polls in a row. Other gateways may not have seen the drain yet, or may not have
            // reported their latest requests.
            Ok(0) if was_idle => return Ok(()),
            Ok(requests) => {
                last_response = Instant::now();
                was_idle = requests == 0 && grace_left.is_zero();

                if last_printed.elapsed() >= PROGRESS_INTERVAL {
                    last_printed = last_response;
                    eprintln!(
                        "{requests} requests are in flight; {} s left in the grace period",
                        grace_left.as_secs()
                    );
                }
            }
            Err(error) if last_response.elapsed() >= OUTAGE_MAX => return Err(error),
            Err(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}
