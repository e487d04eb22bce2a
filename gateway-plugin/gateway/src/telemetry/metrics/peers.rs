//! Metrics of each peer by its name: lag, last exchange, clock, connection.
//!
//! Gateways that have left have no series. The lag has two metrics: the duration, and the time up to which all ops are
//! applied. If the mesh thread stalls, the duration is absent (I12), and the age of the time grows.

use std::fmt::Error;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use covey_mesh::status::{PeerStatus, Status};
use covey_mesh_net::LinkSnapshot;
use covey_status::SILENT_MS_MAX;

use crate::telemetry::page::{Page, flag, seconds};

struct Peers<'a> {
    /// Peers that have not left.
    present: Vec<&'a PeerStatus>,
    links: &'a [LinkSnapshot],
    /// Whether the status is recent.
    is_recent: bool,
    /// Unix time of the status in seconds.
    at: f64,
}

/// Writes the peers of a status with the age `silent`.
pub(super) fn write(
    page: &mut Page<'_>,
    status: &Status,
    links: &[LinkSnapshot],
    silent: Duration,
) -> Result<(), Error> {
    let count = |keep: fn(&PeerStatus) -> bool| {
        status.peers.iter().filter(|peer| keep(peer)).count() as f64
    };
    let states = [
        ("linked", count(|peer| peer.linked)),
        ("unlinked", count(|peer| !peer.linked && !peer.left)),
        ("left", count(|peer| peer.left)),
    ];
    page.gauges(
        "covey_mesh_peers",
        "Other gateways by state",
        "state",
        states,
    )?;
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let peers = Peers {
        present: status.peers.iter().filter(|peer| !peer.left).collect(),
        links,
        is_recent: silent.as_millis() <= u128::from(SILENT_MS_MAX),
        at: now.saturating_sub(silent).as_secs_f64(),
    };
    peers.times(page)?;
    if peers.is_recent {
        peers.gauges(page)?;
        peers.connections(page)?;
    }
    Ok(())
}

fn ms(ms: u64) -> f64 {
    ms as f64 / 1e3
}

impl Peers<'_> {
    fn each(
        &self,
        page: &mut Page<'_>,
        name: &'static str,
        help: &str,
        value: impl Fn(&PeerStatus) -> Option<f64>,
    ) -> Result<(), Error> {
        let values = self
            .present
            .iter()
            .filter_map(|peer| Some((peer.name.as_str(), value(peer)?)));
        page.gauges(name, help, "peer", values)
    }

    fn times(&self, page: &mut Page<'_>) -> Result<(), Error> {
        self.each(
            page,
            "covey_mesh_last_seen_timestamp_seconds",
            "Time of the last exchange with a peer",
            |peer| Some(self.at - ms(peer.last_seen_ms?)),
        )?;
        self.each(
            page,
            "covey_mesh_replicated_timestamp_seconds",
            "Time up to which all ops of the peer are applied here",
            |peer| Some(self.at - ms(peer.lag_ms?)),
        )
    }

    fn gauges(&self, page: &mut Page<'_>) -> Result<(), Error> {
        self.each(
            page,
            "covey_mesh_peer_linked",
            "1 if the peer is connected",
            |peer| Some(flag(peer.linked)),
        )?;
        self.each(
            page,
            "covey_mesh_last_seen_seconds",
            "Seconds since the last exchange with a peer",
            |peer| peer.last_seen_ms.map(ms),
        )?;
        self.each(
            page,
            "covey_mesh_lag_ops",
            "Ops that the peer has and this gateway is missing",
            |peer| peer.lag_ops.map(|ops| ops as f64),
        )?;
        self.each(
            page,
            "covey_mesh_lag_seconds",
            "Time for which this gateway has been missing ops of the peer",
            |peer| peer.lag_ms.map(ms),
        )?;
        self.each(
            page,
            "covey_mesh_peer_lag_ops",
            "Ops that this gateway has and the peer is missing",
            |peer| peer.their_lag_ops.map(|ops| ops as f64),
        )?;
        self.each(
            page,
            "covey_mesh_peer_lag_seconds",
            "Time for which the peer has been missing ops of this gateway",
            |peer| peer.their_lag_ms.map(ms),
        )?;
        self.each(
            page,
            "covey_mesh_exchange_rtt_seconds",
            "Round-trip time of the last exchange with a peer",
            |peer| peer.rtt_us.map(seconds),
        )?;
        self.each(
            page,
            "covey_mesh_peer_clock_offset_seconds",
            "Offset of the clock of a peer from this one",
            |peer| peer.offset_ms.map(|ms| ms as f64 / 1e3),
        )
    }

    fn connections(&self, page: &mut Page<'_>) -> Result<(), Error> {
        self.each(
            page,
            "covey_mesh_peer_quic_rtt_seconds",
            "Smoothed round-trip time of the connection with a peer",
            |peer| Some(seconds(self.link(peer)?.rtt_us)),
        )?;
        self.each(
            page,
            "covey_mesh_peer_congestion_window_bytes",
            "Congestion window of the connection with a peer",
            |peer| Some(self.link(peer)?.congestion_window_bytes as f64),
        )?;
        self.each(
            page,
            "covey_mesh_peer_queued_bytes",
            "Bytes in the send queues to a peer",
            |peer| Some(self.link(peer)?.queued_bytes as f64),
        )?;
        self.each(
            page,
            "covey_mesh_peer_connection_age_seconds",
            "Age of the present connection with a peer",
            |peer| Some(ms(self.link(peer)?.up_ms)),
        )?;
        let lost = self
            .present
            .iter()
            .filter_map(|peer| Some((peer.name.as_str(), self.link(peer)?.packets_lost)));
        page.counters(
            "covey_mesh_peer_packets_lost",
            "Packets lost on the present connection with a peer",
            "peer",
            lost,
        )
    }

    /// Returns the connection of the present replica ID. An older replica ID with the same name can be connected for a
    /// moment.
    fn link(&self, peer: &PeerStatus) -> Option<&LinkSnapshot> {
        self.links
            .iter()
            .find(|link| link.replica_id == peer.replica_id)
    }
}
