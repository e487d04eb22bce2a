//! Metrics of the mesh: the verdict, the replica, the clock, and counters of events.
//!
//! Upholds I12: unknown values are absent.

use std::fmt::Error;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use covey_mesh::status::{Phase, Status};
use covey_router::{DELAY_BOUNDS_MS, MeshEventCounts};
use covey_status::{MeshSnapshot, SILENT_MS_MAX, Verdict, phase_name};
use strum::VariantArray as _;

use super::incidents;
use crate::telemetry::page::{Page, flag};

/// Counters without labels: name, description, and the kind of mesh event.
const COUNTED: [(&str, &str, &str); 12] = [
    (
        "covey_mesh_peers_refused",
        "Peers of another cluster that were refused",
        "other_cluster",
    ),
    (
        "covey_mesh_digest_mismatches",
        "Clean peers with the same ops and another digest; must be 0",
        "digest_mismatch",
    ),
    (
        "covey_mesh_pulled_logs",
        "Logs requested from a peer because of a gap",
        "pulled_logs",
    ),
    (
        "covey_mesh_repairs_deferred",
        "Repair requests that a busy donor deferred",
        "repair_deferred",
    ),
    (
        "covey_mesh_repair_replies",
        "Replies received in completed repair sessions",
        "repair_replies",
    ),
    (
        "covey_feed_ops_applied",
        "Ops of feeds applied from other gateways",
        "feed_ops",
    ),
    (
        "covey_feed_hashes_applied",
        "Block hashes that these ops added or removed",
        "feed_hashes",
    ),
    (
        "covey_feed_generations",
        "New generations of feeds, after lost events or a conflict",
        "generations",
    ),
    (
        "covey_feed_conflicts",
        "Peers with another state at the same position of a feed; must be 0",
        "feed_conflicts",
    ),
    (
        "covey_feed_taken_over",
        "Ops published by this gateway as standby",
        "taken_over",
    ),
    (
        "covey_feed_ops_dropped",
        "Ops of feeds dropped: the feed moved to another gateway, or a queue was full",
        "feed_ops_dropped",
    ),
    (
        "covey_feed_fetched_bytes",
        "Bytes of complete feeds received from peers",
        "fetched_feed_bytes",
    ),
];

/// Kinds of mesh events that are values of labels below, or that the driver counts. All other kinds are values of one
/// counter.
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

/// Writes verdicts, incidents and replica. `silent` is the age of the status. The verdict is that of the dashboard,
/// which includes reports of other gateways. Before the first snapshot, it is unknown.
pub(super) fn write(
    page: &mut Page<'_>,
    status: &Status,
    silent: Duration,
    snapshot: Option<&MeshSnapshot>,
) -> Result<(), Error> {
    let silent_ms = u64::try_from(silent.as_millis()).unwrap_or(u64::MAX);
    let recent = snapshot.filter(|snapshot| is_recent(snapshot));
    // The incidents do not need the mesh thread: its silence is one of them.
    recent.map_or(Ok(()), |it| super::fleet::write(page, it))?;
    incidents::write(page, recent)?;
    let verdict = recent
        .filter(|_| silent_ms <= SILENT_MS_MAX)
        .map_or(Verdict::Unknown, |snapshot| snapshot.verdict.word);
    page.one_of(
        "covey_mesh_verdict",
        "1 for the verdict about the mesh",
        "verdict",
        Verdict::VARIANTS
            .iter()
            .map(|each| (each.name(), *each == verdict)),
    )?;
    if verdict != Verdict::Unknown {
        page.gauge(
            "covey_mesh_converged",
            "1 if the verdict is converged; absent if it is unknown",
            flag(verdict == Verdict::Converged),
        )?;
    }
    if let Some(ms) = snapshot.and_then(|snapshot| snapshot.verdict.converged_ms) {
        page.gauge(
            "covey_mesh_last_converged_timestamp_seconds",
            "Time of the last verdict converged",
            ms as f64 / 1e3,
        )?;
    }
    let groups = snapshot.and_then(|snapshot| {
        snapshot
            .gateways
            .iter()
            .filter_map(|gateway| gateway.group)
            .max()
    });
    if let Some(last) = groups.filter(|_| verdict != Verdict::Unknown) {
        page.gauge(
            "covey_mesh_state_groups",
            "Number of different states among the gateways; normally 1",
            f64::from(last) + 1.0,
        )?;
    }
    node(page, status, silent)
}

fn node(page: &mut Page<'_>, status: &Status, silent: Duration) -> Result<(), Error> {
    page.gauge(
        "covey_mesh_silent_seconds",
        "Seconds since the mesh thread responded; above 1, routing uses load alone",
        silent.as_secs_f64(),
    )?;
    let phases = [Phase::Joining, Phase::Clean, Phase::Dirty];
    page.one_of(
        "covey_mesh_phase",
        "1 for the phase of the replica",
        "phase",
        phases.map(|phase| (phase_name(phase), status.phase == phase)),
    )?;
    if !status.clock.is_empty() {
        page.one_of(
            "covey_mesh_clock_state",
            "1 for the state of this clock; a gateway that is ahead publishes nothing",
            "state",
            ["good", "ahead", "behind"].map(|word| (word, status.clock == word)),
        )?;
    }
    if let Some(ms) = status.clock_ahead_ms {
        page.gauge(
            "covey_mesh_clock_ahead_seconds",
            "Offset of this clock from the median of all gateways",
            ms as f64 / 1e3,
        )?;
    }
    replica(page, status)
}

fn is_recent(snapshot: &MeshSnapshot) -> bool {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now_ms = now.unwrap_or_default().as_millis();
    now_ms.saturating_sub(u128::from(snapshot.t_ms)) <= u128::from(SILENT_MS_MAX)
}

fn replica(page: &mut Page<'_>, status: &Status) -> Result<(), Error> {
    for (name, help, value) in [
        (
            "covey_mesh_workers",
            "Workers in the replica",
            status.workers,
        ),
        (
            "covey_mesh_holders",
            "Holders with coverage",
            status.holders,
        ),
        (
            "covey_mesh_blocks",
            "Covered blocks, over all holders",
            status.blocks,
        ),
        (
            "covey_mesh_ops_held",
            "Ops that wait for earlier ops, chain content or the clock",
            status.ops_held,
        ),
        (
            "covey_mesh_log_bytes",
            "Size of the retained logs",
            status.log_bytes,
        ),
        (
            "covey_mesh_replica_ids",
            "Replica IDs in the vector",
            status.replica_ids,
        ),
        (
            "covey_mesh_name_shared",
            "1 while another live gateway has the same name",
            u64::from(status.shares_name),
        ),
        (
            "covey_mesh_repairing",
            "1 during a repair session of this gateway",
            u64::from(status.repairing),
        ),
    ] {
        page.gauge(name, help, value as f64)?;
    }
    page.counter(
        "covey_mesh_ops_applied",
        "Ops applied under this replica ID",
        status.ops_applied,
    )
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
    for (name, help, kind) in COUNTED {
        page.counter(name, help, of(kind))?;
    }
    page.counters(
        "covey_mesh_ops_received",
        "Ops received from peers: applied, or already known (duplicate)",
        "use",
        [
            ("applied", of("applied")),
            ("duplicate", of("duplicate_ops")),
        ],
    )?;
    page.counters(
        "covey_mesh_ops_unpublished",
        "Local ops that were not published, by reason",
        "reason",
        by_reason("dropped"),
    )?;
    page.counters(
        "covey_mesh_repairs_started",
        "Repair sessions started by this gateway, by reason",
        "reason",
        by_reason("repair_started"),
    )?;
    let done = [("done", of("repair_done"))];
    page.counters(
        "covey_mesh_repairs_ended",
        "Results of repair sessions: done, or the reason for the abort",
        "outcome",
        done.into_iter().chain(by_reason("repair_aborted")),
    )?;
    let (all, new) = (of("repair_segments"), of("repair_segments_new"));
    page.counters(
        "covey_mesh_repair_segments",
        "Segments received in completed repair sessions: new, or already known",
        "use",
        [("new", new), ("known", all.saturating_sub(new))],
    )?;
    let parts = [
        ("request", "repair_request_bytes"),
        ("reply", "repair_reply_bytes"),
        ("content", "repair_content_bytes"),
    ];
    page.counters(
        "covey_mesh_repair_bytes",
        "Bytes of completed repair sessions: requests, replies, chain content",
        "part",
        parts.map(|(part, kind)| (part, of(kind))),
    )?;
    other_events(page, mesh_events)
}

fn other_events(page: &mut Page<'_>, mesh_events: &MeshEventCounts) -> Result<(), Error> {
    let is_other =
        |of: &str| !LABELLED.contains(&of) && !COUNTED.iter().any(|(.., kind)| *kind == of);
    let others = mesh_events
        .counts
        .iter()
        .filter(|(kind, ..)| is_other(kind))
        .copied();
    page.counters_by_two(
        "covey_mesh_events",
        "Events of the mesh without a separate counter, by kind and reason",
        ["kind", "reason"],
        others,
    )?;
    let bounds = DELAY_BOUNDS_MS
        .iter()
        .map(|ms| *ms as f64 / 1e3)
        .chain([f64::INFINITY]);
    let buckets: Vec<(f64, u64)> = bounds.zip(mesh_events.delays).collect();
    page.histogram(
        "covey_mesh_propagation_seconds",
        "Time from the creation of an op on a peer to its application here",
        mesh_events.delay_ms_sum as f64 / 1e3,
        mesh_events.delays.iter().sum(),
        &buckets,
    )
}

#[cfg(test)]
mod tests {
    use covey_router::MeshEventCounters;

    use super::*;

    #[test]
    fn all_listed_kinds_of_events_exist() {
        let mesh_events = MeshEventCounters::default().snapshot();
        for kind in COUNTED.iter().map(|(.., kind)| kind).chain(&LABELLED) {
            assert!(
                mesh_events.counts.iter().any(|(known, ..)| known == kind),
                "there are no mesh events of the kind {kind}"
            );
        }
    }
}
