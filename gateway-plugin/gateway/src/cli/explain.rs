//! `covey explain ID` shows why a request was routed to its worker, and how the request ended.
//!
//! Each gateway stores its recent routing decisions. The gateway that we query searches its entire mesh, so one admin
//! address is normally enough.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::client::{AdminClient, ToolError};
use crate::admin::printable::{json_line, printable, printable_report};
use crate::cli::args::ExplainArgs;
use crate::telemetry::decisions::{DecisionsReport, text};

/// No gateway returned a routing decision for the request.
#[derive(Debug, thiserror::Error)]
#[error(
    "no gateway has a decision about request {}{}\n  to do: pass the response's x-request-id, and the admin \
     address of any gateway in the mesh (--admin). Gateways store only recent decisions (see the `decisions` \
     setting), and none for requests that they rejected themselves",
    printable(.id),
    indented(.reasons)
)]
pub struct ExplainError {
    id: String,
    /// Why each gateway's lookup failed.
    reasons: Vec<ToolError>,
}

/// Formats each reason on a new, indented line.
fn indented(reasons: &[ToolError]) -> String {
    let lines: Vec<_> = reasons
        .iter()
        .map(|reason| format!("\n  {reason}"))
        .collect();
    lines.concat()
}

/// Tries the gateways in order, and returns the first explanation found as text to print.
///
/// # Errors
/// Returns [`ExplainError`] if every gateway is unreachable or does not know the request.
pub async fn explain(args: &ExplainArgs) -> Result<String, ExplainError> {
    let addresses = args.gateways.admin.iter().map(|admin| admin.trim());
    let mut reasons = Vec::new();

    for admin in addresses.filter(|admin| !admin.is_empty()) {
        match fetch_decisions(args, admin).await {
            Ok(report) if args.json => return Ok(json_line(&report)),
            Ok(report) => return Ok(text::text(&printable_report(&report))),
            Err(error) => reasons.push(error),
        }
    }

    Err(ExplainError {
        id: args.id.clone(),
        reasons,
    })
}

/// Asks the gateway at `admin` for the request's routing decisions.
async fn fetch_decisions(args: &ExplainArgs, admin: &str) -> Result<DecisionsReport, ToolError> {
    let id = utf8_percent_encode(&args.id, NON_ALPHANUMERIC);
    AdminClient::new(admin, args.timeout)?
        .json(&format!("/decisions/{id}"))
        .await
}
