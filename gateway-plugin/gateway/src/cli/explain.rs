//! `covey explain ID`: the reason for a routing decision, and its result. Requests the decision from each given gateway until one
//! has it.
//!
//! Not here: storing decisions (`server::decisions`), the routes (`decisions`).

mod text;

use std::fmt;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::client::{AdminClient, ToolError};
use crate::admin::decisions::DecisionsReport;
use crate::admin::printable::{json_line, printable, printable_report};
use crate::cli::args::ExplainArgs;

/// No gateway has a decision about the request.
#[derive(Debug)]
pub struct ExplainError {
    id: String,
    /// One reason for each gateway.
    reasons: Vec<ToolError>,
}

impl fmt::Display for ExplainError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "no gateway has a decision about request {}",
            printable(&self.id)
        )?;
        for reason in &self.reasons {
            write!(f, "\n  {reason}")?;
        }
        f.write_str(
            "\n  to do: pass the x-request-id of the response, and the admin address of the gateway that sent it (--admin, \
             repeatable). A gateway stores a limited number of decisions (setting decisions), and none about \
             requests that it rejected itself",
        )
    }
}

impl std::error::Error for ExplainError {}

/// Returns the text to print.
///
/// # Errors
/// [`ExplainError`] with a reason for each gateway.
pub async fn explain(args: &ExplainArgs) -> Result<String, ExplainError> {
    let mut reasons = Vec::new();
    for admin in args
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
