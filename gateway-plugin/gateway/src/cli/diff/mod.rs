//! `covey diff`: compares the replicas of two running gateways, and explains their differences.
//!
//! Traffic changes both replicas, and two gateways are never read at the same moment. They are therefore read several
//! times, until the difference is explained.
//!
//! Upholds I12: parts that cannot be compared are reported as such.

mod compare;
mod reading;
mod report;

use tokio::time::sleep;

pub use report::{DiffReport, GatewayRow, LogDiff, PartDiff};

use self::reading::Reading;
use super::client::{AdminClient, ToolError};
use crate::admin::printable::json_line;
use crate::cli::args::DiffArgs;

/// Largest number of readings after the first one.
const READINGS_MAX: usize = 5;

/// Compares two gateways. Returns the report and the text to print.
///
/// # Errors
/// [`ToolError`] if one of them does not reply, or is not a gateway.
pub async fn diff(args: &DiffArgs) -> Result<(DiffReport, String), ToolError> {
    let addresses = match args.addresses.as_slice() {
        [] => args.gateways.admin.as_slice(),
        addresses => addresses,
    };
    let [one, other] = addresses else {
        let problem = "name two gateways: --admin ADDR:PORT,ADDR:PORT";
        return Err(ToolError(problem.to_owned()));
    };
    let clients = [
        AdminClient::new(one, args.timeout)?,
        AdminClient::new(other, args.timeout)?,
    ];
    let read = async || -> Result<[Reading; 2], ToolError> {
        let (one, other) = tokio::try_join!(
            reading::read(&clients[0], args.timeout),
            reading::read(&clients[1], args.timeout)
        )?;
        Ok([one, other])
    };
    let (mut before, mut readings) = (read().await?, 0);
    let report = loop {
        sleep(args.settle).await;
        let after = read().await?;
        readings += 1;
        let report = compare::compare(&before, &after);
        if report.is_final() || readings == READINGS_MAX {
            break report;
        }
        before = after;
    };
    let text = if args.json {
        json_line(&report)
    } else {
        report.text()
    };
    Ok((report, text))
}

#[cfg(test)]
mod tests;
