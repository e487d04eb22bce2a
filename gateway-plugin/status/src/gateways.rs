//! Builds the rows of gateways from their reports and from the status of the viewer, the gateway that builds the
//! snapshot.

use std::collections::BTreeMap;

use covey_mesh::status::{PeerStatus, Status};
use covey_mesh::summary::{Counters, GatewayReport, MeshView, PeerSeen};

use super::{GatewayView, LinkView, RepairView, ReplicaView, RoutingView, Sent, TrafficView};

/// Returns a sort key that orders `gw-2` before `gw-10`.
pub(super) fn natural(name: &str) -> (String, u64, String) {
    let digits = name
        .bytes()
        .rev()
        .take_while(u8::is_ascii_digit)
        .count()
        .min(15);
    let (head, tail) = name.split_at(name.len() - digits);
    (head.to_owned(), tail.parse().unwrap_or(0), name.to_owned())
}

/// Returns a row for each gateway in the order of their names. `stopped` contains names and replica IDs of gateways
/// that do not run.
pub(super) fn rows(
    view: &MeshView,
    viewer: Option<&Status>,
    stopped: &[(String, String)],
) -> Vec<GatewayView> {
    let mut rows = Rows::new();
    for (name, replica_id) in stopped {
        row(&mut rows, name).replica_id.clone_from(replica_id);
    }
    // Old reports do not restore gateways that the viewer has removed from its list.
    let is_listed = |report: &&GatewayReport| {
        let name = report.name.as_str();
        viewer.is_none_or(|status| {
            status.name == name || status.peers.iter().any(|peer| peer.name == name)
        })
    };
    for report in view.gateways.iter().filter(is_listed) {
        apply_report(row(&mut rows, report.name.as_str()), report);
    }
    if let Some(status) = viewer {
        for peer in &status.peers {
            apply_exchange(row(&mut rows, &peer.name), peer);
        }
        apply_status(row(&mut rows, &status.name), status);
    }
    rows.into_values().collect()
}

type Rows = BTreeMap<(String, u64, String), GatewayView>;

fn row<'a>(rows: &'a mut Rows, name: &str) -> &'a mut GatewayView {
    rows.entry(natural(name)).or_insert_with(|| GatewayView {
        name: name.to_owned(),
        ..GatewayView::default()
    })
}

fn apply_report(row: &mut GatewayView, report: &GatewayReport) {
    let summary = &report.summary;
    row.replica_id = report.replica_id.to_string();
    row.age_ms = Some(report.age_ms);
    row.phase = Some(summary.phase);
    row.digest.clone_from(&summary.digest);
    row.vector = Some(format!("{:016x}", summary.vector));
    row.clock = Some(summary.clock.name().to_owned());
    row.clock_ahead_ms = summary.clock_ahead_ms;
    row.replica = Some(summary.replica);
    row.traffic = Some(traffic(&summary.counters));
    row.repair = Some(repair(&summary.counters));
    row.propagation = Some(summary.counters.delays.to_vec());
    row.routing = summary.routing.as_ref().map(|routing| RoutingView {
        measured: routing.measured,
        prompt_tokens: routing.prompt_tokens,
        predicted_tokens: routing.predicted_tokens,
        cached_tokens: routing.cached_tokens,
        in_flight: routing.in_flight,
        outcomes: routing.outcomes.iter().cloned().collect(),
    });
}

/// Removes the data of another replica ID.
fn set_replica_id(row: &mut GatewayView, replica_id: &str) {
    if row.replica_id != replica_id {
        *row = GatewayView {
            name: std::mem::take(&mut row.name),
            replica_id: replica_id.to_owned(),
            ..GatewayView::default()
        };
    }
}

/// An exchange is more recent than a report, and its digest and vector show the same moment.
fn apply_exchange(row: &mut GatewayView, peer: &PeerStatus) {
    set_replica_id(row, &peer.replica_id);
    row.left = peer.left;
    if peer.last_seen_ms.is_some() {
        row.phase = peer.phase;
        row.digest.clone_from(&peer.digest);
        row.vector.clone_from(&peer.vector);
    }
}

fn apply_status(row: &mut GatewayView, status: &Status) {
    set_replica_id(row, &status.replica_id);
    row.me = true;
    row.age_ms = Some(0);
    row.phase = Some(status.phase);
    row.digest.clone_from(&status.digest);
    row.vector = Some(status.vector.clone());
    row.clock = Some(status.clock.clone());
    row.clock_ahead_ms = status.clock_ahead_ms;
    row.replica = Some(ReplicaView {
        ops_applied: status.ops_applied,
        ops_held: status.ops_held,
        replica_ids: status.replica_ids,
        workers: status.workers,
        holders: status.holders,
        blocks: status.blocks,
        log_bytes: status.log_bytes,
        repairing: status.repairing,
    });
}

/// Sets the links between the gateways.
pub(super) fn set_links(rows: &mut [GatewayView], view: &MeshView, viewer: Option<&Status>) {
    let names = rows.iter().map(|row| row.name.clone());
    let positions: BTreeMap<String, usize> = names.zip(0..).collect();
    let have_left: Vec<bool> = rows.iter().map(|row| row.left).collect();
    for (own, row) in rows.iter_mut().enumerate() {
        let report = view
            .gateways
            .iter()
            .find(|report| report.name.as_str() == row.name);
        // Reports of an older replica ID do not describe this one.
        let report = report.filter(|report| report.replica_id.to_string() == row.replica_id);
        let links = |peers: &[PeerSeen]| -> Vec<Option<LinkView>> {
            let mut links = vec![None; positions.len()];
            for peer in peers.iter().rev() {
                if let Some(position) = positions.get(peer.name.as_str()) {
                    links[*position] = Some(link(peer));
                }
            }
            links
        };
        row.links = match viewer.filter(|status| status.name == row.name) {
            Some(status) => links(
                &status
                    .peers
                    .iter()
                    .map(|peer| peer.clone().into())
                    .collect::<Vec<_>>(),
            ),
            None => links(report.map_or(&[], |report| &report.summary.peers)),
        };
        if let Some(omitted) = report.and_then(|report| report.summary.omitted) {
            let is_omitted =
                |nth: &usize| *nth != own && !have_left[*nth] && row.links[*nth].is_none();
            let others: Vec<usize> = (0..have_left.len()).filter(is_omitted).collect();
            // Otherwise, the report is about other gateways than those of the snapshot, and the links are unknown (I12).
            if others.len() == usize::from(omitted.count) {
                let shared = link(&omitted.row());
                for nth in others {
                    row.links[nth] = Some(shared);
                }
            }
        }
    }
}

fn link(peer: &PeerSeen) -> LinkView {
    LinkView {
        linked: peer.linked,
        last_seen_ms: peer.last_seen_ms,
        lag_ops: peer.lag_ops,
        lag_ms: peer.lag_ms,
        rtt_us: peer.rtt_us,
        offset_ms: peer.offset_ms,
    }
}

fn traffic(counters: &Counters) -> TrafficView {
    let [push, control, repair] = [0, 1, 2].map(|class| Sent {
        frames: counters.frames[class],
        bytes: counters.bytes[class],
    });
    TrafficView {
        push,
        control,
        repair,
    }
}

fn repair(counters: &Counters) -> RepairView {
    RepairView {
        applied_ops: counters.applied(),
        duplicate_ops: counters.duplicate_ops,
        pulled_logs: counters.pulled_logs,
        started: counters.repairs_started,
        done: counters.repairs_done,
        aborted: counters.repairs_aborted,
        deferred: counters.repairs_deferred,
        segments: counters.segments,
        segments_new: counters.segments_new,
        mismatches: counters.mismatches,
    }
}
