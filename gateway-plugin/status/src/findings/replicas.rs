//! Describes problems with individual gateways and their replicas of the shared coverage: divergence,
//! replication lag, and a stalled mesh thread (the thread that runs the replication protocol).

use super::{Finding, OUT_OF_SYNC_EFFECT, Text};
use crate::incident_kind::IncidentKind;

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
