//! Describes problems with individual gateways and their replicas of the shared coverage: clock skew, divergence,
//! replication lag, and a stalled mesh thread (the thread that runs the replication protocol).

use super::{Finding, OUT_OF_SYNC_EFFECT, Text};
use crate::GatewayView;
use crate::incident_kind::IncidentKind;
use crate::text::{duration, list};

/// Returns a finding if any gateway with a fresh report has a skewed clock. The text describes the first such gateway,
/// and the location lists them all.
pub(crate) fn wrong_clocks(rows: &[GatewayView], has_fresh_report: &[bool]) -> Option<Finding> {
    let mut skewed = Vec::new();
    for (row, &is_fresh) in rows.iter().zip(has_fresh_report) {
        if is_fresh && matches!(row.clock.as_deref(), Some("ahead" | "behind")) {
            skewed.push(row);
        }
    }
    let first = skewed.first()?;

    let offset = match first.clock_ahead_ms {
        Some(ms) => duration(ms.unsigned_abs()) + " ",
        None => String::new(),
    };
    let (direction, effect) = match first.clock.as_deref() {
        Some("ahead") => (
            "ahead of",
            "Peers do not learn where this gateway sends prompts",
        ),
        _ => (
            "behind",
            "This gateway is slow to learn where its peers send prompts",
        ),
    };
    let text = Text::new(
        format!(
            "The clock on {} is {offset}{direction} the other gateways",
            first.name
        ),
        format!("No requests fail. {effect}, so conversations may miss the cache."),
        "Fix the machine's time synchronization (NTP). Up to 0.25 s of skew is allowed.",
    );

    let names: Vec<&str> = skewed.iter().map(|row| row.name.as_str()).collect();
    Some(Finding::new(
        IncidentKind::WrongClock,
        "",
        list(&names),
        text,
    ))
}

/// Describes two gateways whose replicas differ although they applied the same updates.
pub(crate) fn diverged(one: &str, other: &str) -> Finding {
    let text = Text::new(
        "Replicas have applied the same updates, but differ",
        "No requests fail, but these gateways may select different workers for the same prompt.",
        "This is a bug: report it with the output of `covey diff` and both logs. If automatic repair does not resolve it, restart one of the gateways.",
    );
    Finding::new(IncidentKind::Diverged, "", format!("{one}, {other}"), text)
}

/// Describes replicas that are out of sync. `reason` says which gateway is affected, and how.
pub(crate) fn lagging(reason: &str) -> Finding {
    let text = Text::new(
        "The replicas are not converging, although all gateways are connected",
        OUT_OF_SYNC_EFFECT,
        "Check this gateway's CPU, network and log. If there is no progress, restart it so that it fetches a new replica.",
    );
    Finding::new(IncidentKind::Lagging, "", reason.to_owned(), text)
}

/// Describes the local gateway when its mesh thread has not responded for `silent_ms`.
pub(crate) fn stalled_thread(name: &str, silent_ms: u64) -> Finding {
    let text = Text::new(
        "The gateway is stalled: its mesh thread is not responding",
        "The gateway routes by load alone, so requests miss the cache.",
        "Check whether the process is starved of CPU. If not, this is a bug: save the log, report it, and restart the gateway.",
    );
    Finding::new(IncidentKind::MeshThreadStalled, "", name.to_owned(), text)
        .with_duration(silent_ms)
}
