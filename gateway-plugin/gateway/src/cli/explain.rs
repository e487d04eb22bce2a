//! `covey explain ID` shows what a request's client got, and why the request was routed to its worker.
//!
//! Each gateway stores its recent requests. The gateway that we query searches its entire mesh, so one admin
//! address is normally enough.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::client::{AdminClient, ToolError};
use crate::admin::printable::{json_line, printable, printable_report};
use crate::cli::args::ExplainArgs;
use crate::telemetry::decisions::{DecisionsReport, text};

const ESCAPED_IN_URL: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');

/// No gateway returned anything about the request.
#[derive(Debug, thiserror::Error)]
#[error(
    "request {} was not found{}\n  to do: pass the response's x-request-id, and the admin address of any \
     gateway in the mesh (--admin). Gateways store only recent requests (see the `decisions` setting)",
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
        match explain_at(args, admin).await {
            Ok(text) => return Ok(text),
            Err(error) => reasons.push(error),
        }
    }

    Err(ExplainError {
        id: args.id.clone(),
        reasons,
    })
}

/// Asks the gateway at `admin` about the request. The text ends with a link to the same explanation on its dashboard.
async fn explain_at(args: &ExplainArgs, admin: &str) -> Result<String, ToolError> {
    let client = AdminClient::new(admin, args.timeout)?;
    let id = utf8_percent_encode(&args.id, ESCAPED_IN_URL);
    let report: DecisionsReport = client.json(&format!("/decisions/{id}")).await?;
    if args.json {
        return Ok(json_line(&report));
    }

    let link = format!("{}/#/requests?id={id}", client.shareable_url());
    let explanation = text::text(&printable_report(&report));
    Ok(format!(
        "{explanation}\n{}",
        text::rows_text([("link", link)])
    ))
}
