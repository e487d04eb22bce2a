//! `covey workers`: lists, adds, drains and removes workers through the admin port.

use serde_json::json;

use super::args::{WorkersArgs, WorkersCommand};
use super::client::{AdminClient, ToolError, read_token};
use super::fleet::worker_table;
use crate::admin::MeshReport;
use crate::admin::printable::{json_line, printable_report};

/// Executes a command on a gateway. Returns the text to print.
///
/// # Errors
/// [`ToolError`] if the gateway does not reply, or refuses the change.
pub async fn workers(args: &WorkersArgs) -> Result<String, ToolError> {
    let client = AdminClient::new(args.gateways.first(), args.timeout)?;
    let (action, worker) = match &args.command {
        WorkersCommand::List { json } => {
            let report: MeshReport = client.json("/mesh").await?;
            return Ok(if *json {
                json_line(&report.workers)
            } else {
                worker_table(&printable_report(&report.workers))
            });
        }
        WorkersCommand::Add { worker } => ("add", worker),
        WorkersCommand::Drain { worker } => ("drain", worker),
        WorkersCommand::Remove { worker } => ("remove", worker),
    };
    let token = read_token(args.token_file.as_deref())?;
    let (path, body) = (format!("/workers/{action}"), json!({"worker": worker}));
    Ok(client.post(&path, token.as_deref(), &body).await? + "\n")
}
