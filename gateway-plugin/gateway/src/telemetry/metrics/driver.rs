//! Metrics from the mesh's QUIC driver: latency, restarts, traffic, connections, membership and saved state.
//!
//! Gateways exchange *frames*, which are counted by traffic class, such as push or repair. An *op* is one update to the
//! replicated coverage.

use std::fmt::Error;

use covey_mesh::class::Class;
use covey_mesh_net::{ClassCounter, LinkFailure, NetCounters, Quantiles, SavedState};

use crate::telemetry::page::{Page, seconds};

/// Writes mesh latency, restarts and queue drops, followed by the traffic and membership metrics.
pub(super) fn write(page: &mut Page<'_>, net: &NetCounters) -> Result<(), Error> {
    quantiles(
        page,
        "covey_mesh_propagation_quantile_seconds",
        "Op propagation delay quantiles since the process started",
        &net.propagation_ms.quantiles(),
        |ms| ms as f64 / 1e3,
    )?;
    quantiles(
        page,
        "covey_mesh_quic_rtt_seconds",
        "Round-trip time quantiles across all peer connections",
        &net.quic_rtt_us.quantiles(),
        seconds,
    )?;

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

    traffic(page, net)?;
    membership(page, net)
}

/// Writes frame and byte counts, and the results of connection attempts.
fn traffic(page: &mut Page<'_>, net: &NetCounters) -> Result<(), Error> {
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
        net.frames_malformed.get(),
    )?;

    page.counter("covey_mesh_dials", "Connection attempts", net.dials.get())?;
    page.counters(
        "covey_mesh_dials_failed",
        "Failed connection attempts, by reason",
        "reason",
        LinkFailure::ALL.map(|reason| (reason.name(), net.dials_failed.get(reason))),
    )?;

    let refused =
        LinkFailure::ALL.map(|reason| (reason.name(), net.handshakes_refused.get(reason)));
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

/// Writes metrics about the membership protocol, which tracks the gateways that are alive.
fn membership(page: &mut Page<'_>, net: &NetCounters) -> Result<(), Error> {
    page.gauge(
        "covey_mesh_members_live",
        "Peers that are connected and not suspected of having failed",
        net.members_live.get() as f64,
    )?;
    page.counter(
        "covey_mesh_membership_restarts",
        "Membership protocol restarts",
        net.membership_restarts.get(),
    )?;

    let messages = [
        ("sent", net.membership_messages_out.get()),
        ("received", net.membership_messages_in.get()),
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
        net.membership_bytes_out.get(),
    )?;
    page.counter(
        "covey_mesh_membership_refused",
        "Invalid membership messages received",
        net.membership_refused.get(),
    )
}

/// Writes a counter with one series per traffic class.
fn by_class(
    page: &mut Page<'_>,
    name: &'static str,
    help: &str,
    counts: &ClassCounter,
) -> Result<(), Error> {
    page.counters(
        name,
        help,
        "class",
        Class::ALL.map(|class| (class.name(), counts.get(class))),
    )
}

/// Writes the median, 99th percentile and maximum as gauges. An empty histogram produces no series.
fn quantiles(
    page: &mut Page<'_>,
    name: &'static str,
    help: &str,
    quantiles: &Quantiles,
    to_seconds: fn(u64) -> f64,
) -> Result<(), Error> {
    let mut values = Vec::new();
    if quantiles.count > 0 {
        values.push(("p50", to_seconds(quantiles.p50)));
        values.push(("p99", to_seconds(quantiles.p99)));
        values.push(("max", to_seconds(quantiles.max)));
    }

    page.gauges(name, help, "at", values)
}
