//! `covey explain ID`: the reason for a routing decision, and its result. Each given gateway asks its whole mesh, until
//! one finds the request.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::client::{AdminClient, ToolError};
use crate::admin::printable::{json_line, printable, printable_report};
use crate::cli::args::ExplainArgs;
use crate::telemetry::decisions::{DecisionsReport, text};

/// No gateway has a decision about the request.
#[derive(Debug, thiserror::Error)]
#[error(
    "no gateway has a decision about request {}{}\n  to do: pass the x-request-id of the response, and the admin \
     address of a gateway of its mesh (--admin, repeatable). A gateway stores a limited number of decisions \
     (setting decisions), and none about requests that it rejected itself",
    printable(.id),
    indented(.reasons)
)]
pub struct ExplainError {
    id: String,
    /// One reason for each gateway.
    reasons: Vec<ToolError>,
}

fn indented(reasons: &[ToolError]) -> String {
    let lines: Vec<_> = reasons
        .iter()
        .map(|reason| format!("\n  {reason}"))
        .collect();
    lines.concat()
}

/// Returns the text to print.
///
/// # Errors
/// [`ExplainError`] with a reason for each gateway.
pub async fn explain(args: &ExplainArgs) -> Result<String, ExplainError> {
    let mut reasons = Vec::new();
    for admin in args
        .gateways
        .admin
        .iter()
        .map(|admin| admin.trim())
        .filter(|admin| !admin.is_empty())
    {
        match request(args, admin).await {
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

async fn request(args: &ExplainArgs, admin: &str) -> Result<DecisionsReport, ToolError> {
    let id = utf8_percent_encode(&args.id, NON_ALPHANUMERIC);
    AdminClient::new(admin, args.timeout)?
        .json(&format!("/decisions/{id}"))
        .await
}
