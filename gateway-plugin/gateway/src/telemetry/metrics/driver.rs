//! Metrics from the mesh's QUIC driver: restarts, traffic, connections and saved state.
//!
//! Gateways exchange *frames*, which are counted by traffic class, such as push or repair.

use std::fmt::Error;

use covey_mesh::class::Class;
use covey_mesh_net::{LinkFailure, NetCounters, SavedState};

use crate::telemetry::page::Page;

/// Writes the restarts, queue drops, traffic and connections.
pub(super) fn write(page: &mut Page<'_>, net: &NetCounters) -> Result<(), Error> {
    let restarts = [
        ("panicked", net.restarts_panicked.get()),
        ("stalled", net.restarts_stalled.get()),
        ("new_replica_id", net.new_replica_ids.get()),
        ("failed", net.restarts_failed.get()),
    ];
    page.counters(
        "covey_mesh_restarts",
        "Replica ID changes by reason; panicked and stalled indicate mesh thread failures",
        "reason",
        restarts,
    )?;

    let dropped = Class::ALL.map(|class| (class.name(), net.frames_dropped.get(class)));
    page.counters(
        "covey_mesh_queue_dropped",
        "Frames and commands dropped because a queue was full",
        "queue",
        dropped
            .into_iter()
            .chain([("commands", net.commands_dropped.get())]),
    )?;

    page.counters(
        "covey_mesh_sent_bytes",
        "Bytes sent in frames, by class",
        "class",
        Class::ALL.map(|class| (class.name(), net.bytes_out.get(class))),
    )?;

    connections(page, net)
}

/// Writes the number of live peers, and the connection attempts that failed.
fn connections(page: &mut Page<'_>, net: &NetCounters) -> Result<(), Error> {
    page.gauge(
        "covey_mesh_members_live",
        "Peers that are connected and not suspected of having failed",
        net.members_live.get() as f64,
    )?;
    page.counters(
        "covey_mesh_dials_failed",
        "Failed connection attempts, by reason",
        "reason",
        LinkFailure::ALL
            .iter()
            .map(|&reason| (reason.name(), net.dials_failed.get(reason))),
    )?;

    let refused = LinkFailure::ALL
        .iter()
        .map(|&reason| (reason.name(), net.handshakes_refused.get(reason)));
    page.counters(
        "covey_mesh_handshakes_refused",
        "Failed incoming handshakes, by reason",
        "reason",
        refused,
    )?;
    page.counter(
        "covey_mesh_handshakes_ignored",
        "Incoming handshakes ignored because too many were in progress",
        net.handshakes_ignored.get(),
    )
}

/// Writes metrics about saving the replica to disk.
pub(super) fn saved_state(page: &mut Page<'_>, saved: &SavedState) -> Result<(), Error> {
    let saves = [("ok", saved.saves), ("failed", saved.failures)];
    page.counters(
        "covey_state_saves",
        "Attempts to save the replica to state_dir, by result",
        "result",
        saves,
    )?;
    page.gauge(
        "covey_state_file_bytes",
        "Size of the state file when it was last read or written",
        saved.bytes as f64,
    )
}
