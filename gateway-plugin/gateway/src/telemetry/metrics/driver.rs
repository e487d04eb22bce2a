//! Metrics of the network driver: frames, connection attempts, queues, membership, new replica IDs.
//!
//! Not here: connections with single peers (`peers`).

use std::fmt::Error;

use covey_mesh::class::Class;
use covey_mesh::net::{ByClass, NetSnapshot, Quantiles, SavedState};

use super::page::{Page, seconds};
use crate::telemetry::metrics::mesh_names;
use crate::telemetry::metrics::names::Named;

pub(super) fn write(page: &mut Page<'_>, net: &NetSnapshot) -> Result<(), Error> {
    quantiles(
        page,
        mesh_names::PROPAGATION_QUANTILES,
        &net.propagation_ms,
        |ms| ms as f64 / 1e3,
    )?;
    quantiles(page, mesh_names::QUIC_RTT, &net.quic_rtt_us, seconds)?;
    let restarts = [
        ("panicked", net.restarts_panicked),
        ("stalled", net.restarts_stalled),
        ("new_replica_id", net.new_replica_ids),
        ("failed", net.restarts_failed),
    ];
    page.counters(mesh_names::RESTARTS, "reason", restarts)?;
    let dropped = Class::ALL.map(|class| (class.name(), net.frames_dropped.get(class)));
    page.counters(
        mesh_names::QUEUE_DROPS,
        "queue",
        dropped
            .into_iter()
            .chain([("commands", net.commands_dropped)]),
    )?;
    by_class(page, mesh_names::FRAMES_OUT, &net.frames_out)?;
    by_class(page, mesh_names::BYTES_OUT, &net.bytes_out)?;
    by_class(page, mesh_names::FRAMES_IN, &net.frames_in)?;
    by_class(page, mesh_names::BYTES_IN, &net.bytes_in)?;
    page.counter(mesh_names::FRAMES_MALFORMED, net.frames_malformed)?;
    page.counter(mesh_names::DIALS, net.dials)?;
    page.counters(
        mesh_names::DIALS_FAILED,
        "reason",
        net.dials_failed
            .iter()
            .map(|(reason, n)| (reason.name(), *n)),
    )?;
    let refused = net
        .handshakes_refused
        .iter()
        .map(|(reason, n)| (reason.name(), *n));
    page.counters(mesh_names::HANDSHAKES_REFUSED, "reason", refused)?;
    page.counter(mesh_names::HANDSHAKES_IGNORED, net.handshakes_ignored)?;
    membership(page, net)
}

pub(super) fn saved_state(page: &mut Page<'_>, saved: &SavedState) -> Result<(), Error> {
    let saves = [("ok", saved.saves), ("failed", saved.failures)];
    page.counters(mesh_names::STATE_SAVES, "result", saves)?;
    page.gauge(mesh_names::STATE_BYTES, saved.bytes as f64)
}

fn membership(page: &mut Page<'_>, net: &NetSnapshot) -> Result<(), Error> {
    page.gauge(mesh_names::MEMBERS_LIVE, net.members_live as f64)?;
    page.counter(mesh_names::MEMBERSHIP_RESTARTS, net.membership_restarts)?;
    let messages = [
        ("sent", net.membership_messages_out),
        ("received", net.membership_messages_in),
    ];
    page.counters(mesh_names::MEMBERSHIP_MESSAGES, "direction", messages)?;
    page.counter(mesh_names::MEMBERSHIP_BYTES, net.membership_bytes_out)?;
    page.counter(mesh_names::MEMBERSHIP_REFUSED, net.membership_refused)
}

fn by_class(page: &mut Page<'_>, named: Named, counts: &ByClass) -> Result<(), Error> {
    page.counters(
        named,
        "class",
        Class::ALL.map(|class| (class.name(), counts.get(class))),
    )
}

/// Writes quantiles if there are values.
fn quantiles(
    page: &mut Page<'_>,
    named: Named,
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
    page.gauges(named, "at", values)
}
