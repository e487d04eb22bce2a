//! `covey quarantine` lists and releases the requests that the gateways refuse because they crashed engines.

use std::fmt::Write as _;

use serde_json::json;

use super::args::{QuarantineArgs, QuarantineCommand};
use super::client::{AdminClient, ToolError, read_token};
use crate::admin::printable::{json_line, printable_report};
use crate::admin::quarantine::QuarantineEntry;

/// Runs a `covey quarantine` subcommand and returns the text to print.
///
/// # Errors
/// Returns [`ToolError`] if the token file is unreadable, or the gateway does not respond or rejects the change.
pub async fn quarantine(args: &QuarantineArgs) -> Result<String, ToolError> {
    let client = AdminClient::new(args.access.gateways.first(), args.access.timeout)?;

    match &args.command {
        QuarantineCommand::List { json } => {
            let entries: Vec<QuarantineEntry> = client.json("/quarantine").await?;
            if *json {
                Ok(json_line(&entries))
            } else {
                Ok(table(&printable_report(&entries)))
            }
        }
        QuarantineCommand::Clear { id, all } => {
            let token = read_token(args.access.token_file.as_deref())?;
            let body = json!({"id": id, "all": all});
            let reply = client
                .post("/quarantine/clear", token.as_deref(), &body)
                .await?;
            Ok(reply + "\n")
        }
    }
}

fn table(entries: &[QuarantineEntry]) -> String {
    if entries.is_empty() {
        return "no requests are quarantined\n".to_owned();
    }

    let mut out = format!(
        "{:<16}  {:<16}  REMAINING  CRASHED WORKERS\n",
        "ID", "TENANT"
    );
    for entry in entries {
        let tenant = entry.tenant.as_deref().unwrap_or("-");
        let workers = entry.workers.join(", ");
        let _ = writeln!(
            out,
            "{:<16}  {tenant:<16}  {:>7} s  {workers}",
            entry.id, entry.remaining_s
        );
    }
    out
}
