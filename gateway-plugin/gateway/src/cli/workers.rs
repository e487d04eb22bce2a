//! `covey workers`: lists, adds, drains and removes workers through the admin port.

use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep};

use super::args::{WorkersArgs, WorkersCommand};
use super::client::{AdminClient, ToolError, read_token};
use super::fleet::worker_table;
use crate::admin::MeshReport;
use crate::admin::printable::{json_line, printable_report};
use crate::admin::workers::NEVER_UP;

/// Pause between two looks at a draining worker.
const POLL: Duration = Duration::from_millis(500);
/// Pause between two lines about the progress.
const PROGRESS: Duration = Duration::from_secs(10);
/// Time for which a drain waits for a gateway that does not reply. Gateways can restart at the same time.
const OUTAGE_MAX: Duration = Duration::from_secs(30);

/// Executes a command on a gateway. Returns the text to print.
///
/// # Errors
/// [`ToolError`] if the gateway does not reply, or refuses the change.
pub async fn workers(args: &WorkersArgs) -> Result<String, ToolError> {
    let client = AdminClient::new(args.gateways.first(), args.timeout)?;
    let (action, body) = match &args.command {
        WorkersCommand::List { json } => {
            let report: MeshReport = client.json("/mesh").await?;
            return Ok(if *json {
                json_line(&report.workers)
            } else {
                worker_table(&printable_report(&report.workers))
            });
        }
        WorkersCommand::Add { worker } => ("add", json!({"worker": worker})),
        WorkersCommand::Drain { worker, grace, .. } => (
            "drain",
            json!({"worker": worker, "grace_ms": grace.as_millis() as u64}),
        ),
        WorkersCommand::Remove { worker } => ("remove", json!({"worker": worker})),
    };
    let (token, path) = (
        read_token(args.token_file.as_deref())?,
        format!("/workers/{action}"),
    );
    let waits = matches!(args.command, WorkersCommand::Drain { wait: true, .. });
    let patience = if waits { OUTAGE_MAX } else { Duration::ZERO };
    let reply = client
        .post_patiently(&path, token.as_deref(), &body, patience)
        .await?;
    // Control characters, and so the end of a line, have become spaces.
    let reply = reply.replace(" warning: ", "\nwarning: ");
    let WorkersCommand::Drain {
        worker,
        grace,
        wait: true,
    } = &args.command
    else {
        return Ok(reply + "\n");
    };
    eprintln!("{reply}");
    if !reply.contains(NEVER_UP) {
        until_idle(&client, worker, *grace).await?;
    }
    Ok(format!("{worker} is idle\n"))
}

/// Waits until the grace period has passed and the worker has no requests. It cannot end earlier, because a worker is
/// also idle between two turns of a conversation.
async fn until_idle(client: &AdminClient, worker: &str, grace: Duration) -> Result<(), ToolError> {
    let name = String::from_iter(url::form_urlencoded::byte_serialize(worker.as_bytes()));
    let (path, start) = (format!("/workers/requests?worker={name}"), Instant::now());
    let (mut replied, mut shown, mut was_idle) = (start, start, false);
    loop {
        let left = grace.saturating_sub(start.elapsed());
        match client.json::<u32>(&path).await {
            // Twice, because the drain and the last requests of other gateways can be in transit.
            Ok(0) if was_idle => return Ok(()),
            Ok(requests) => {
                (replied, was_idle) = (Instant::now(), requests == 0 && left.is_zero());
                if shown.elapsed() >= PROGRESS {
                    shown = replied;
                    eprintln!(
                        "{requests} requests are in flight; {} s of the grace period are left",
                        left.as_secs()
                    );
                }
            }
            Err(error) if replied.elapsed() >= OUTAGE_MAX => return Err(error),
            Err(_) => {}
        }
        sleep(POLL).await;
    }
}
