//! Metrics of the network driver: frames, connection attempts, queues, membership, new replica IDs.

use std::fmt::Error;

use covey_mesh::class::Class;
use covey_mesh_net::{ByClass, NetSnapshot, Quantiles, SavedState};

use crate::telemetry::page::{Page, seconds};

pub(super) fn write(page: &mut Page<'_>, net: &NetSnapshot) -> Result<(), Error> {
    quantiles(
        page,
        "covey_mesh_propagation_quantile_seconds",
        "Quantiles of the propagation time of ops since the process started",
        &net.propagation_ms,
        |ms| ms as f64 / 1e3,
    )?;
    quantiles(
        page,
        "covey_mesh_quic_rtt_seconds",
        "Quantiles of the round-trip times of all connections",
        &net.quic_rtt_us,
        seconds,
    )?;
    let restarts = [
        ("panicked", net.restarts_panicked),
        ("stalled", net.restarts_stalled),
        ("new_replica_id", net.new_replica_ids),
        ("failed", net.restarts_failed),
    ];
    page.counters(
        "covey_mesh_restarts",
        "New replica IDs; the reasons panicked and stalled are faults of the mesh thread",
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
            .chain([("commands", net.commands_dropped)]),
    )?;
    traffic(page, net)
}

fn traffic(page: &mut Page<'_>, net: &NetSnapshot) -> Result<(), Error> {
    by_class(
        page,
        "covey_mesh_frames_sent",
        "Frames sent, by class",
        &net.frames_out,
    )?;
    by_class(
        page,
        "covey_mesh_sent_bytes",
        "Bytes sent in frames, by class",
        &net.bytes_out,
    )?;
    by_class(
        page,
        "covey_mesh_frames_received",
        "Frames received, by class",
        &net.frames_in,
    )?;
    by_class(
        page,
        "covey_mesh_received_bytes",
        "Bytes received in frames, by class",
        &net.bytes_in,
    )?;
    page.counter(
        "covey_mesh_frames_malformed",
        "Connections closed because of a malformed frame",
        net.frames_malformed,
    )?;
    page.counter("covey_mesh_dials", "Connection attempts", net.dials)?;
    page.counters(
        "covey_mesh_dials_failed",
        "Failed connection attempts, by reason",
        "reason",
        net.dials_failed
            .iter()
            .map(|(reason, n)| (reason.name(), *n)),
    )?;
    let refused = net
        .handshakes_refused
        .iter()
        .map(|(reason, n)| (reason.name(), *n));
    page.counters(
        "covey_mesh_handshakes_refused",
        "Failed incoming handshakes, by reason",
        "reason",
        refused,
    )?;
    page.counter(
        "covey_mesh_handshakes_ignored",
        "Incoming handshakes ignored because too many were in progress",
        net.handshakes_ignored,
    )?;
    membership(page, net)
}

pub(super) fn saved_state(page: &mut Page<'_>, saved: &SavedState) -> Result<(), Error> {
    let saves = [("ok", saved.saves), ("failed", saved.failures)];
    page.counters(
        "covey_state_saves",
        "Saves of the replica in state_dir",
        "result",
        saves,
    )?;
    page.gauge(
        "covey_state_file_bytes",
        "Size of the saved replica that was last read or written",
        saved.bytes as f64,
    )
}

fn membership(page: &mut Page<'_>, net: &NetSnapshot) -> Result<(), Error> {
    page.gauge(
        "covey_mesh_members_live",
        "Other gateways that are linked and not suspected",
        net.members_live as f64,
    )?;
    page.counter(
        "covey_mesh_membership_restarts",
        "Restarts of the membership protocol",
        net.membership_restarts,
    )?;
    let messages = [
        ("sent", net.membership_messages_out),
        ("received", net.membership_messages_in),
    ];
    page.counters(
        "covey_mesh_membership_messages",
        "Membership messages, by direction",
        "direction",
        messages,
    )?;
    page.counter(
        "covey_mesh_membership_sent_bytes",
        "Bytes of membership messages sent",
        net.membership_bytes_out,
    )?;
    page.counter(
        "covey_mesh_membership_refused",
        "Invalid membership messages received",
        net.membership_refused,
    )
}

fn by_class(
    page: &mut Page<'_>,
    name: &'static str,
    help: &str,
    counts: &ByClass,
) -> Result<(), Error> {
    page.counters(
        name,
        help,
        "class",
        Class::ALL.map(|class| (class.name(), counts.get(class))),
    )
}

/// Writes quantiles if there are values.
fn quantiles(
    page: &mut Page<'_>,
    name: &'static str,
    help: &str,
    quantiles: &Quantiles,
    unit: fn(u64) -> f64,
) -> Result<(), Error> {
    let values = [
        ("p50", quantiles.p50),
        ("p99", quantiles.p99),
        ("max", quantiles.max),
    ];
    let values = values
        .into_iter()
        .filter(|_| quantiles.count > 0)
        .map(|(at, value)| (at, unit(value)));
    page.gauges(name, help, "at", values)
}
