//! Metrics about mesh convergence, the local replica, the clock and protocol events. Unknown values are omitted (I12).
//!
//! Each gateway holds a *replica* of the shared coverage, and an *op* is one update to it. A *feed* carries one
//! worker's KV events. *Repair* (anti-entropy) fetches missing state from a peer.

use std::fmt::Error;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use covey_mesh::mesh_event::{AbortReason, DropReason, MeshEventKind, RepairReason};
use covey_mesh::status::Status;
use covey_router::{DELAY_BOUNDS_MS, MeshEventCounts};
use covey_status::{MeshSnapshot, SILENT_MS_MAX, Verdict};
use strum::{VariantArray as _, VariantNames as _};

use super::incidents;
use crate::telemetry::page::{Page, flag};

/// Mesh events that have a dedicated counter without labels, as (metric name, help text, event kind).
const PLAIN_COUNTERS: [(&str, &str, MeshEventKind); 8] = [
    (
        "covey_mesh_peers_refused",
        "Peers refused because they belong to another cluster",
        MeshEventKind::OtherCluster,
    ),
    (
        "covey_mesh_digest_mismatches",
        "Times an in-sync peer had the same ops but a different digest; must be 0",
        MeshEventKind::DigestMismatch,
    ),
    (
        "covey_mesh_pulled_logs",
        "Logs requested from a peer because of a gap",
        MeshEventKind::Pulled,
    ),
    (
        "covey_mesh_repairs_deferred",
        "Repair requests deferred by a busy peer",
        MeshEventKind::RepairDeferred,
    ),
    (
        "covey_feed_generations",
        "Feed generations started after lost events or a conflict",
        MeshEventKind::Generation,
    ),
    (
        "covey_feed_conflicts",
        "Times a peer had different state at the same feed position; must be 0",
        MeshEventKind::FeedConflict,
    ),
    (
        "covey_feed_taken_over",
        "KV event ops that this gateway published while on standby",
        MeshEventKind::TakenOver,
    ),
    (
        "covey_feed_ops_dropped",
        "KV event ops dropped because the feed moved to another gateway or a queue was full",
        MeshEventKind::FeedOpDropped,
    ),
];

/// Event kinds that [`events`] exports with labels, or that the network driver counts. Kinds in neither list go into
/// the catch-all counter in [`other_events`].
const EXPORTED_ELSEWHERE: [MeshEventKind; 7] = [
    MeshEventKind::Applied,
    MeshEventKind::Duplicate,
    MeshEventKind::Dropped,
    MeshEventKind::RepairStarted,
    MeshEventKind::RepairDone,
    MeshEventKind::RepairAborted,
    MeshEventKind::Sent,
];

/// Writes the fleet statistics, incidents, convergence verdict and local node state.
///
/// The verdict comes from the dashboard snapshot, which includes the peers' reports. It is `unknown` unless both the
/// snapshot and the mesh thread's `status` are recent.
pub(super) fn write(
    page: &mut Page<'_>,
    status: &Status,
    status_age: Duration,
    snapshot: Option<&MeshSnapshot>,
) -> Result<(), Error> {
    let status_age_ms = u64::try_from(status_age.as_millis()).unwrap_or(u64::MAX);
    let recent = snapshot.filter(|snapshot| is_recent(snapshot));

    // Incidents are exported even if the mesh thread is stalled, because the stall is itself an incident.
    if let Some(snapshot) = recent {
        super::fleet::write(page, snapshot)?;
        super::zones::fleet(page, snapshot)?;
    }
    incidents::write(page, recent)?;

    let verdict = match recent {
        Some(snapshot) if status_age_ms <= SILENT_MS_MAX => snapshot.verdict.state,
        _ => Verdict::Unknown,
    };
    page.state_set(
        "covey_mesh_verdict",
        "1 for the current verdict on mesh convergence",
        "verdict",
        Verdict::VARIANTS
            .iter()
            .map(|candidate| (candidate.name(), *candidate == verdict)),
    )?;

    let recovery = snapshot.and_then(|snapshot| snapshot.network.last_recovery);
    page.labeled_gauges(
        "covey_mesh_last_recovery_seconds",
        "How long the replicas needed to get back in sync after the last fault had ended",
        recovery.map(|recovery| (Vec::new(), recovery.duration_ms as f64 / 1e3)),
    )?;

    // Gateways with equal replicas share a group. Groups are numbered from 0.
    let highest_group = snapshot.and_then(|snapshot| {
        snapshot
            .gateways
            .iter()
            .filter_map(|gateway| gateway.group)
            .max()
    });
    if verdict != Verdict::Unknown
        && let Some(highest) = highest_group
    {
        page.gauge(
            "covey_mesh_state_groups",
            "Number of distinct replica states among the gateways; normally 1",
            f64::from(highest) + 1.0,
        )?;
    }

    node(page, status, status_age)
}

/// Writes the local mesh node's responsiveness, wall clock, index size and name conflict.
fn node(page: &mut Page<'_>, status: &Status, status_age: Duration) -> Result<(), Error> {
    page.gauge(
        "covey_mesh_silent_seconds",
        "Seconds since the mesh thread responded; above 1, routing uses load alone",
        status_age.as_secs_f64(),
    )?;

    if let Some(ms) = status.clock_ahead_ms {
        page.gauge(
            "covey_mesh_clock_ahead_seconds",
            "Local wall clock offset from the median of all gateways",
            ms as f64 / 1e3,
        )?;
    }

    page.gauge(
        "covey_mesh_blocks",
        "Indexed blocks across all worker caches",
        status.blocks as f64,
    )?;
    page.gauge(
        "covey_mesh_name_shared",
        "1 while another live gateway has the same name",
        flag(status.shares_name),
    )
}

fn is_recent(snapshot: &MeshSnapshot) -> bool {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now_ms = now.unwrap_or_default().as_millis();
    now_ms.saturating_sub(u128::from(snapshot.t_ms)) <= u128::from(SILENT_MS_MAX)
}

/// Writes the mesh event counters, which accumulate over the process's lifetime.
pub(super) fn events(page: &mut Page<'_>, mesh_events: &MeshEventCounts) -> Result<(), Error> {
    let count = |kind| mesh_events.get(kind, "");
    for (name, help, kind) in PLAIN_COUNTERS {
        page.counter(name, help, count(kind))?;
    }

    page.counters(
        "covey_mesh_ops_received",
        "Ops received from peers: applied, or already known (duplicate)",
        "use",
        [
            ("applied", count(MeshEventKind::Applied)),
            ("duplicate", count(MeshEventKind::Duplicate)),
        ],
    )?;
    page.counters(
        "covey_mesh_ops_unpublished",
        "Local ops that were not published, by reason",
        "reason",
        by_reason(mesh_events, MeshEventKind::Dropped, DropReason::VARIANTS),
    )?;

    page.counters(
        "covey_mesh_repairs_started",
        "Repair sessions started by this gateway, by reason",
        "reason",
        by_reason(
            mesh_events,
            MeshEventKind::RepairStarted,
            RepairReason::VARIANTS,
        ),
    )?;
    let done = [("done", count(MeshEventKind::RepairDone))];
    page.counters(
        "covey_mesh_repairs_ended",
        "Finished repair sessions, by outcome: done, or the abort reason",
        "outcome",
        done.into_iter().chain(by_reason(
            mesh_events,
            MeshEventKind::RepairAborted,
            AbortReason::VARIANTS,
        )),
    )?;

    other_events(page, mesh_events)
}

/// Returns one event kind's count for each of `reasons`, including the counts that are still 0.
fn by_reason(
    mesh_events: &MeshEventCounts,
    kind: MeshEventKind,
    reasons: &'static [&'static str],
) -> impl Iterator<Item = (&'static str, u64)> {
    reasons
        .iter()
        .map(move |reason| (*reason, mesh_events.get(kind, reason)))
}

fn has_dedicated_metric(kind: MeshEventKind) -> bool {
    EXPORTED_ELSEWHERE.contains(&kind)
        || PLAIN_COUNTERS.iter().any(|(.., counted)| *counted == kind)
}

/// Writes the catch-all counter for the remaining event kinds, and the propagation delay histogram.
fn other_events(page: &mut Page<'_>, mesh_events: &MeshEventCounts) -> Result<(), Error> {
    let others = MeshEventKind::VARIANTS
        .iter()
        .filter(|kind| !has_dedicated_metric(**kind))
        .map(|kind| (<&str>::from(kind), mesh_events.get(*kind, "")));
    page.counters(
        "covey_mesh_events",
        "Mesh events that have no dedicated counter, by kind",
        "kind",
        others,
    )?;

    let bounds = DELAY_BOUNDS_MS
        .iter()
        .map(|ms| *ms as f64 / 1e3)
        .chain([f64::INFINITY]);
    let buckets: Vec<(f64, u64)> = bounds.zip(mesh_events.delays).collect();
    page.histogram(
        "covey_mesh_propagation_seconds",
        "Delay between a peer creating an op and this gateway applying it",
        mesh_events.delay_ms_sum as f64 / 1e3,
        mesh_events.delays.iter().sum(),
        &buckets,
    )
}
