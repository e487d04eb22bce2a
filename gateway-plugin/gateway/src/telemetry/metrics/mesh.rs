//! Metrics of the mesh: the verdict, the replica, the clock, and counters of events.
//!
//! Not here: single peers (`peers`), connections and bytes (`driver`). Upholds I12: unknown values are absent.

use std::fmt::Error;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use covey_mesh::status::{Phase, Status};
use strum::VariantArray as _;

use super::incidents;
use super::page::{Page, flag};
use crate::status::{MeshSnapshot, SILENT_MS_MAX, Verdict, phase_name};
use crate::telemetry::metrics::mesh_names;
use crate::telemetry::metrics::names::Named;
use covey::router::{DELAY_BOUNDS_MS, MeshEventCounts};

/// Kinds of mesh events that have a counter without labels.
const COUNTED: [(Named, &str); 12] = [
    (mesh_names::PEERS_REFUSED, "other_cluster"),
    (mesh_names::MISMATCHES, "digest_mismatch"),
    (mesh_names::PULLED_LOGS, "pulled_logs"),
    (mesh_names::REPAIRS_DEFERRED, "repair_deferred"),
    (mesh_names::REPAIR_REPLIES, "repair_replies"),
    (mesh_names::FEED_OPS, "feed_ops"),
    (mesh_names::FEED_HASHES, "feed_hashes"),
    (mesh_names::FEED_GENERATIONS, "generations"),
    (mesh_names::FEED_CONFLICTS, "feed_conflicts"),
    (mesh_names::FEED_TAKEN_OVER, "taken_over"),
    (mesh_names::FEED_OPS_DROPPED, "feed_ops_dropped"),
    (mesh_names::FEED_FETCHED, "fetched_feed_bytes"),
];

/// Kinds of mesh events that are values of labels below, or that the driver counts. All other kinds are values of one counter.
const LABELLED: [&str; 13] = [
    "applied",
    "duplicate_ops",
    "dropped",
    "repair_started",
    "repair_done",
    "repair_aborted",
    "repair_request_bytes",
    "repair_reply_bytes",
    "repair_content_bytes",
    "repair_segments",
    "repair_segments_new",
    "sent_frames",
    "sent_bytes",
];

/// Writes verdicts, incidents and replica. `silent` is the age of the status. The verdict is that of the dashboard, which includes reports of
/// other gateways. Before the first snapshot, it is unknown.
pub(super) fn write(
    page: &mut Page<'_>,
    status: &Status,
    silent: Duration,
    snapshot: Option<&MeshSnapshot>,
) -> Result<(), Error> {
    let silent_ms = u64::try_from(silent.as_millis()).unwrap_or(u64::MAX);
    let recent = snapshot.filter(|snapshot| is_recent(snapshot));
    // The incidents do not need the mesh thread: its silence is one of them.
    incidents::write(page, recent)?;
    let verdict = recent
        .filter(|_| silent_ms <= SILENT_MS_MAX)
        .map_or(Verdict::Unknown, |snapshot| snapshot.verdict.word);
    page.one_of(
        mesh_names::VERDICT,
        "word",
        Verdict::VARIANTS
            .iter()
            .map(|each| (each.name(), *each == verdict)),
    )?;
    if verdict != Verdict::Unknown {
        page.gauge(mesh_names::CONVERGED, flag(verdict == Verdict::Converged))?;
    }
    if let Some(ms) = snapshot.and_then(|snapshot| snapshot.verdict.converged_ms) {
        page.gauge(mesh_names::LAST_CONVERGED, ms as f64 / 1e3)?;
    }
    let groups = snapshot.and_then(|snapshot| {
        snapshot
            .gateways
            .iter()
            .filter_map(|gateway| gateway.group)
            .max()
    });
    if let Some(last) = groups.filter(|_| verdict != Verdict::Unknown) {
        page.gauge(mesh_names::STATE_GROUPS, f64::from(last) + 1.0)?;
    }
    page.gauge(mesh_names::SILENT, silent.as_secs_f64())?;
    let phases = [Phase::Joining, Phase::Clean, Phase::Dirty];
    page.one_of(
        mesh_names::PHASE,
        "phase",
        phases.map(|phase| (phase_name(phase), status.phase == phase)),
    )?;
    if !status.clock.is_empty() {
        page.one_of(
            mesh_names::CLOCK_STATE,
            "state",
            ["good", "ahead", "behind"].map(|word| (word, status.clock == word)),
        )?;
    }
    if let Some(ms) = status.clock_ahead_ms {
        page.gauge(mesh_names::CLOCK_AHEAD, ms as f64 / 1e3)?;
    }
    replica(page, status)
}

fn is_recent(snapshot: &MeshSnapshot) -> bool {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now_ms = now.unwrap_or_default().as_millis();
    now_ms.saturating_sub(u128::from(snapshot.t_ms)) <= u128::from(SILENT_MS_MAX)
}

fn replica(page: &mut Page<'_>, status: &Status) -> Result<(), Error> {
    for (named, value) in [
        (mesh_names::WORKERS, status.workers),
        (mesh_names::HOLDERS, status.holders),
        (mesh_names::BLOCKS, status.blocks),
        (mesh_names::OPS_HELD, status.ops_held),
        (mesh_names::LOG_BYTES, status.log_bytes),
        (mesh_names::REPLICA_IDS, status.replica_ids),
        (mesh_names::NAME_SHARED, u64::from(status.shares_name)),
        (mesh_names::REPAIRING, u64::from(status.repairing)),
    ] {
        page.gauge(named, value as f64)?;
    }
    page.counter(mesh_names::OPS_APPLIED, status.ops_applied)
}

/// Writes the counters of events since the process started.
pub(super) fn events(page: &mut Page<'_>, mesh_events: &MeshEventCounts) -> Result<(), Error> {
    let of = |kind: &str| mesh_events.of(kind, "");
    let by_reason = |of: &'static str| {
        mesh_events
            .counts
            .iter()
            .filter(move |(kind, ..)| *kind == of)
            .map(|(_, reason, count)| (*reason, *count))
    };
    for (named, kind) in COUNTED {
        page.counter(named, of(kind))?;
    }
    page.counters(
        mesh_names::OPS_RECEIVED,
        "use",
        [
            ("applied", of("applied")),
            ("duplicate", of("duplicate_ops")),
        ],
    )?;
    page.counters(mesh_names::OPS_UNPUBLISHED, "reason", by_reason("dropped"))?;
    page.counters(
        mesh_names::REPAIRS_STARTED,
        "reason",
        by_reason("repair_started"),
    )?;
    let done = [("done", of("repair_done"))];
    page.counters(
        mesh_names::REPAIRS_ENDED,
        "outcome",
        done.into_iter().chain(by_reason("repair_aborted")),
    )?;
    let (all, new) = (of("repair_segments"), of("repair_segments_new"));
    page.counters(
        mesh_names::REPAIR_SEGMENTS,
        "use",
        [("new", new), ("known", all.saturating_sub(new))],
    )?;
    let parts = [
        ("request", "repair_request_bytes"),
        ("reply", "repair_reply_bytes"),
        ("content", "repair_content_bytes"),
    ];
    page.counters(
        mesh_names::REPAIR_BYTES,
        "part",
        parts.map(|(part, kind)| (part, of(kind))),
    )?;
    let is_other =
        |of: &str| !LABELLED.contains(&of) && !COUNTED.iter().any(|(_, kind)| *kind == of);
    let others = mesh_events
        .counts
        .iter()
        .filter(|(kind, ..)| is_other(kind))
        .copied();
    page.counters_by_two(mesh_names::MESH_EVENTS, ["what", "why"], others)?;
    let bounds = DELAY_BOUNDS_MS
        .iter()
        .map(|ms| *ms as f64 / 1e3)
        .chain([f64::INFINITY]);
    let buckets: Vec<(f64, u64)> = bounds.zip(mesh_events.delays).collect();
    page.histogram(
        mesh_names::PROPAGATION,
        mesh_events.delay_ms_sum as f64 / 1e3,
        mesh_events.delays.iter().sum(),
        &buckets,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use covey::router::MeshEventCounters;

    #[test]
    fn all_listed_kinds_of_events_exist() {
        let mesh_events = MeshEventCounters::default().snapshot();
        for kind in COUNTED.iter().map(|(_, kind)| kind).chain(&LABELLED) {
            assert!(
                mesh_events.counts.iter().any(|(known, ..)| known == kind),
                "there are no mesh events of the kind {kind}"
            );
        }
    }
}
