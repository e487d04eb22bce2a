//! Builds a snapshot's gateway rows.
//!
//! There are two sources. Every gateway sends a *report* about itself once a second. The *viewer*, which is the gateway
//! that builds the snapshot, also has a fresher local *status* that covers itself and its peers.
//!
//! Rows are keyed by gateway name. A gateway gets a new *replica ID* when it restarts, and data from its previous
//! replica ID is discarded.

use std::collections::BTreeMap;

use covey_mesh::class::Class;
use covey_mesh::status::{PeerStatus, Status};
use covey_mesh::summary::{Counters, GatewayReport, MeshView, PeerSummary};

use super::{GatewayView, LinkView, RepairView, RoutingView, TrafficView};

/// Maximum number of trailing digits that are sorted numerically. The limit keeps the number within a `u64`.
const SUFFIX_DIGITS_MAX: usize = 15;

/// A name's prefix, its numeric suffix, and the whole name as a tie-breaker.
type NaturalSortKey = (String, u64, String);
type Rows = BTreeMap<NaturalSortKey, GatewayView>;

/// Returns a key for natural sort order, in which `gw-2` comes before `gw-10`.
pub(super) fn natural_sort_key(name: &str) -> NaturalSortKey {
    let digits = name.bytes().rev().take_while(u8::is_ascii_digit).count();
    let (prefix, suffix) = name.split_at(name.len() - digits.min(SUFFIX_DIGITS_MAX));
    (
        prefix.to_owned(),
        suffix.parse().unwrap_or(0),
        name.to_owned(),
    )
}

/// Returns one row per gateway, sorted by name, without links. `stopped` lists the name and replica ID of each gateway
/// that the simulator has stopped.
pub(super) fn rows(
    view: &MeshView,
    viewer: Option<&Status>,
    stopped: &[(String, String)],
) -> Vec<GatewayView> {
    let mut rows = Rows::new();
    for (name, replica_id) in stopped {
        row_mut(&mut rows, name).replica_id.clone_from(replica_id);
    }

    for report in &view.gateways {
        let name = report.name.as_str();
        // A leftover report must not bring back a gateway that the viewer has forgotten.
        let is_listed = viewer.is_none_or(|status| {
            status.name == name || status.peers.iter().any(|peer| peer.name == name)
        });
        if is_listed {
            apply_report(row_mut(&mut rows, name), report);
        }
    }

    // The viewer's status is applied last, so that it overrides the older reports.
    if let Some(status) = viewer {
        for peer in &status.peers {
            apply_peer_status(row_mut(&mut rows, &peer.name), peer);
        }
        apply_viewer_status(row_mut(&mut rows, &status.name), status);
    }
    rows.into_values().collect()
}

/// Gives the gateways without a report the zones that they had in the `previous` rows, so that an outage is still
/// attributed to its zone.
pub(super) fn keep_zones(rows: &mut [GatewayView], previous: &[GatewayView]) {
    for row in rows {
        if row.zone.is_none() && row.age_ms.is_none() {
            let earlier = previous.iter().find(|earlier| earlier.name == row.name);
            row.zone = earlier.and_then(|earlier| earlier.zone.clone());
        }
    }
}

/// Makes each silence grow by the `elapsed_ms` since the `previous` rows. Gateways tell each other when they last heard
/// from a peer, and each retelling omits its own transit time, so the reported silence grows too slowly on slow links.
pub(super) fn continue_silences(
    rows: &mut [GatewayView],
    previous: &[GatewayView],
    elapsed_ms: u64,
) {
    for row in rows {
        // After a silence that is shorter than `elapsed_ms`, the gateway has been heard from in between.
        let Some(silent_ms) = row.health.silent_ms.filter(|ms| *ms > elapsed_ms) else {
            continue;
        };

        let earlier = previous.iter().find(|earlier| earlier.name == row.name);
        if let Some(earlier_ms) = earlier.and_then(|earlier| earlier.health.silent_ms) {
            row.health.silent_ms = Some(silent_ms.max(earlier_ms + elapsed_ms));
        }
    }
}

/// Returns a gateway's report, unless it was sent under a different replica ID than the row's.
pub(super) fn current_report<'a>(
    view: &'a MeshView,
    row: &GatewayView,
) -> Option<&'a GatewayReport> {
    view.gateways
        .iter()
        .find(|report| report.name.as_str() == row.name)
        .filter(|report| report.replica_id.to_string() == row.replica_id)
}

/// Returns the row for a gateway, creating it if necessary.
fn row_mut<'a>(rows: &'a mut Rows, name: &str) -> &'a mut GatewayView {
    rows.entry(natural_sort_key(name))
        .or_insert_with(|| GatewayView {
            name: name.to_owned(),
            ..GatewayView::default()
        })
}

/// Copies a gateway's reported replica state and counters into its row.
fn apply_report(row: &mut GatewayView, report: &GatewayReport) {
    row.replica_id = report.replica_id.to_string();
    row.age_ms = Some(report.age_ms);

    let summary = &report.summary;
    row.zone = summary.zone.as_ref().map(ToString::to_string);
    row.phase = Some(summary.phase);
    row.digest.clone_from(&summary.digest);
    row.vector = Some(format!("{:016x}", summary.vector));
    row.clock_ahead_ms = summary.clock_ahead_ms;

    row.traffic = Some(traffic_view(&summary.counters));
    row.repair = Some(repair_view(&summary.counters));
    row.propagation = Some(summary.counters.delays.to_vec());
    row.routing = summary.routing.as_ref().map(|stats| RoutingView {
        measured: stats.measured,
        prompt_tokens: stats.prompt_tokens,
        predicted_tokens: stats.predicted_tokens,
        cached_tokens: stats.cached_tokens,
        outcomes: stats.outcomes.iter().cloned().collect(),
    });
}

/// Sets the row's replica ID, and clears the row if its data belongs to a different one.
fn set_replica_id(row: &mut GatewayView, replica_id: &str) {
    if row.replica_id != replica_id {
        *row = GatewayView {
            name: std::mem::take(&mut row.name),
            replica_id: replica_id.to_owned(),
            ..GatewayView::default()
        };
    }
}

/// Copies what the viewer last heard from a peer into the peer's row. This is fresher than the peer's report, and its
/// digest and version vector were taken at the same instant.
fn apply_peer_status(row: &mut GatewayView, peer: &PeerStatus) {
    set_replica_id(row, &peer.replica_id);
    if peer.zone.is_some() {
        row.zone.clone_from(&peer.zone);
    }
    row.left = !peer.is_expected();
    row.dropped_from_dns = peer.dropped_from_dns;
    if peer.last_seen_ms.is_some() {
        row.phase = peer.phase;
        row.digest.clone_from(&peer.digest);
        row.vector.clone_from(&peer.vector);
    }
}

/// Marks a row as the viewer's, and fills it with the current state of the local replica.
fn apply_viewer_status(row: &mut GatewayView, status: &Status) {
    set_replica_id(row, &status.replica_id);
    row.me = true;
    row.zone.clone_from(&status.zone);
    row.age_ms = Some(0);

    row.phase = Some(status.phase);
    row.digest.clone_from(&status.digest);
    row.vector = Some(status.vector.clone());
    row.clock_ahead_ms = status.clock_ahead_ms;
}

/// Fills in the link matrix, so that `rows[a].links[b]` is what gateway `a` knows about its link to gateway `b`.
pub(super) fn set_links(rows: &mut [GatewayView], view: &MeshView, viewer: Option<&Status>) {
    let indices: BTreeMap<String, usize> =
        rows.iter().map(|row| row.name.clone()).zip(0..).collect();
    let has_left: Vec<bool> = rows.iter().map(|row| row.left).collect();

    for (from, row) in rows.iter_mut().enumerate() {
        let report = current_report(view, row);
        row.links = match viewer {
            Some(status) if status.name == row.name => {
                let peers: Vec<PeerSummary> =
                    status.peers.iter().cloned().map(Into::into).collect();
                links_by_index(&peers, &indices)
            }
            _ => links_by_index(report.map_or(&[], |report| &report.summary.peers), &indices),
        };

        // To stay small in a large mesh, a report omits most healthy links and only counts them.
        let Some(omitted) = report.and_then(|report| report.summary.omitted) else {
            continue;
        };
        let unlisted: Vec<usize> = (0..has_left.len())
            .filter(|&to| to != from && !has_left[to] && row.links[to].is_none())
            .collect();

        // If the counts differ, the reporter knows a different set of gateways. Those links then stay unknown rather
        // than being guessed (I12: a displayed value is either correct or shown as unknown).
        if unlisted.len() == usize::from(omitted.count) {
            let healthy_link = link_view(&omitted.row());
            for to in unlisted {
                row.links[to] = Some(healthy_link);
            }
        }
    }
}

/// Arranges a gateway's links by the row index of the peer at the other end.
fn links_by_index(
    peers: &[PeerSummary],
    indices: &BTreeMap<String, usize>,
) -> Vec<Option<LinkView>> {
    let mut links = vec![None; indices.len()];
    // Iterate in reverse, so that the first entry wins if two peers share a name.
    for peer in peers.iter().rev() {
        if let Some(&index) = indices.get(peer.name.as_str()) {
            links[index] = Some(link_view(peer));
        }
    }
    links
}

fn link_view(peer: &PeerSummary) -> LinkView {
    LinkView {
        linked: peer.linked,
        last_seen_ms: peer.last_seen_ms,
        lag_ops: peer.lag_ops,
        lag_ms: peer.lag_ms,
        rtt_us: peer.rtt_us,
        offset_ms: peer.offset_ms,
        loss_permille: peer.loss_permille,
        works: None,
    }
}

fn traffic_view(counters: &Counters) -> TrafficView {
    TrafficView {
        sent_bytes: counters.bytes.iter().sum(),
        repair_bytes: counters.bytes[Class::Repair as usize],
    }
}

const fn repair_view(counters: &Counters) -> RepairView {
    RepairView {
        aborted: counters.repairs_aborted,
        segments_new: counters.segments_new,
        mismatches: counters.mismatches,
    }
}
