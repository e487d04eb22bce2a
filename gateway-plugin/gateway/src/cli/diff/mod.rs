//! `covey diff` compares two running gateways' replicas of the coverage, and explains their differences.
//!
//! Traffic keeps changing both replicas, and they cannot be read at exactly the same moment. The command therefore
//! reads them repeatedly, to tell updates that are still in flight from real divergence.
//!
//! Parts that change too quickly to compare are reported as such (I12: a displayed value is either correct or shown as
//! unknown).

mod compare;
mod reading;
mod report;

use std::time::Duration;

use tokio::time::sleep;

pub use report::{DiffReport, GatewayRow, LogDiff, PartDiff};

use self::reading::StateDump;
use super::client::{AdminClient, ToolError};
use crate::admin::printable::json_line;
use crate::cli::args::DiffArgs;

/// The maximum number of comparisons before the latest result is reported.
const COMPARISONS_MAX: usize = 5;

/// Compares two gateways, retrying while the differences may be temporary. Returns the report and the text to print.
///
/// # Errors
/// Returns [`ToolError`] unless there are exactly two addresses and a gateway responds at each.
pub async fn diff(args: &DiffArgs) -> Result<(DiffReport, String), ToolError> {
    let addresses = match args.addresses.as_slice() {
        [] => args.gateways.admin.as_slice(),
        addresses => addresses,
    };
    let [one, other] = addresses else {
        let problem = "specify two gateways: --admin ADDR:PORT,ADDR:PORT";
        return Err(ToolError(problem.to_owned()));
    };
    let clients = [
        AdminClient::new(one, args.timeout)?,
        AdminClient::new(other, args.timeout)?,
    ];

    let mut before = read_both(&clients, args.timeout).await?;
    let mut comparisons = 0;
    let report = loop {
        sleep(args.settle).await;
        let after = read_both(&clients, args.timeout).await?;
        comparisons += 1;

        let report = compare::compare(&before, &after);
        if report.is_final() || comparisons == COMPARISONS_MAX {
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

/// Reads both gateways' state concurrently.
async fn read_both(
    clients: &[AdminClient; 2],
    timeout: Duration,
) -> Result<[StateDump; 2], ToolError> {
    let (one, other) = tokio::try_join!(
        reading::read(&clients[0], timeout),
        reading::read(&clients[1], timeout)
    )?;
    Ok([one, other])
}

#[cfg(test)]
mod tests;
