//! Problems of single replicas: clocks, divergence, lag, and a mesh thread that does not respond.

use super::{Finding, SEPARATE, Text};
use crate::GatewayView;
use crate::incident_kind::IncidentKind;
use crate::text::{duration, list};

/// Returns the finding about the gateways with a recent report whose clocks are wrong.
pub(crate) fn wrong_clocks(rows: &[GatewayView], reports: &[bool]) -> Option<Finding> {
    let is_wrong = |row: &&GatewayView| matches!(row.clock.as_deref(), Some("ahead" | "behind"));
    let recent = rows
        .iter()
        .zip(reports)
        .filter(|(_, is_recent)| **is_recent);
    let wrong: Vec<&GatewayView> = recent.map(|(row, _)| row).filter(is_wrong).collect();
    let first = wrong.first()?;
    let offset = first
        .clock_ahead_ms
        .map(|ms| duration(ms.unsigned_abs()) + " ");
    let (direction, effect) = match first.clock.as_deref() {
        Some("ahead") => ("ahead of", "The others do not learn its placements"),
        _ => ("behind", "It learns the placements of the others late"),
    };
    let text = Text::new(
        format!(
            "The clock of {} is {}{direction} the other gateways",
            first.name,
            offset.unwrap_or_default()
        ),
        format!("This fails no request. {effect}, so conversations can miss their cache."),
        "Correct the time synchronization (NTP) of the machine. Up to 0.25 s is allowed.",
    );
    let names: Vec<&str> = wrong.iter().map(|row| row.name.as_str()).collect();
    let location = list(&names);
    Some(Finding::new(IncidentKind::WrongClock, "", location, text))
}

/// Describes two gateways that have applied the same ops and differ.
pub(crate) fn diverged(one: &str, other: &str) -> Finding {
    let text = Text::new(
        "Replicas have applied the same updates, but differ",
        "This fails no request, but these gateways can select different workers for a prompt.",
        "This is a defect: report it with the output of `covey diff` and both logs. If repair does not end it, restart one of the gateways.",
    );
    Finding::new(IncidentKind::Diverged, "", format!("{one}, {other}"), text)
}

/// Describes replicas that are not equal. `difference` is the reason.
pub(crate) fn lagging(difference: &str) -> Finding {
    let text = Text::new(
        "The replicas do not converge, although all gateways are connected",
        SEPARATE,
        "Check the CPU, the network and the log of this gateway. If there is no progress, restart it: it then fetches a new replica.",
    );
    Finding::new(IncidentKind::Lagging, "", difference.to_owned(), text)
}

/// Describes the viewer if its mesh thread does not respond.
pub(crate) fn silent_thread(name: &str, silent_ms: u64) -> Finding {
    let text = Text::new(
        "The gateway is stalled: its mesh thread does not respond",
        "It routes requests by load alone, so they miss their cache.",
        "Check whether the process has CPU time. If it has, this is a defect: keep the log, report it, and restart the gateway.",
    );
    Finding::new(IncidentKind::MeshThreadStalled, "", name.to_owned(), text).lasting(silent_ms)
}
