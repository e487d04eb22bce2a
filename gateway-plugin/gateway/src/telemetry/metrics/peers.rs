//! Per-peer metrics: replication lag, last contact and connection statistics. Peers that left have no series.
//!
//! An *op* is one update to the replicated coverage. If the mesh thread stalls, the lag is unknown and omitted (I12).
//!
//! The lag is counted from when this gateway learned that it is missing ops. After a partition, those ops are much
//! older, so the lag cannot be turned into a time up to which the replica is complete.

use std::fmt::Error;
use std::time::Duration;

use covey_mesh::status::{PeerStatus, Status};
use covey_mesh_net::LinkSnapshot;
use covey_status::SILENT_MS_MAX;

use crate::telemetry::page::{Page, flag};

/// The peer data for one scrape.
struct Peers<'a> {
    /// Peers that have not left.
    present: Vec<&'a PeerStatus>,
    links: &'a [LinkSnapshot],
}

/// Writes all peer metrics. If `status` is stale, only the peer counts are written.
pub(super) fn write(
    page: &mut Page<'_>,
    status: &Status,
    links: &[LinkSnapshot],
    status_age: Duration,
) -> Result<(), Error> {
    let count = |predicate: fn(&PeerStatus) -> bool| {
        status.peers.iter().filter(|peer| predicate(peer)).count() as f64
    };
    let states = [
        ("linked", count(|peer| peer.linked)),
        ("unlinked", count(|peer| !peer.linked && peer.is_expected())),
        ("left", count(|peer| !peer.is_expected())),
    ];
    page.gauges(
        "covey_mesh_peers",
        "Other gateways by state",
        "state",
        states,
    )?;

    if status_age.as_millis() > u128::from(SILENT_MS_MAX) {
        return Ok(());
    }

    let peers = Peers {
        present: status
            .peers
            .iter()
            .filter(|peer| peer.is_expected())
            .collect(),
        links,
    };
    peers.write_replication(page)?;
    peers.write_connections(page)
}

fn ms_to_seconds(ms: u64) -> f64 {
    ms as f64 / 1e3
}

impl Peers<'_> {
    /// Writes a gauge with one series per peer, skipping peers whose value is unknown.
    fn gauge(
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

    /// Writes each peer's connectivity, last contact and replication lag.
    fn write_replication(&self, page: &mut Page<'_>) -> Result<(), Error> {
        self.gauge(
            page,
            "covey_mesh_peer_linked",
            "1 if the peer is connected",
            |peer| Some(flag(peer.linked)),
        )?;
        self.gauge(
            page,
            "covey_mesh_last_seen_seconds",
            "Seconds since the last exchange with a peer",
            |peer| peer.last_seen_ms.map(ms_to_seconds),
        )?;

        self.gauge(
            page,
            "covey_mesh_lag_ops",
            "Ops that the peer has and this gateway is missing",
            |peer| peer.lag_ops.map(|ops| ops as f64),
        )?;
        self.gauge(
            page,
            "covey_mesh_lag_seconds",
            "How long this gateway has been missing ops that the peer has",
            |peer| peer.lag_ms.map(ms_to_seconds),
        )
    }

    /// Writes the QUIC statistics for each connected peer.
    fn write_connections(&self, page: &mut Page<'_>) -> Result<(), Error> {
        self.gauge(
            page,
            "covey_mesh_peer_quic_rtt_seconds",
            "Smoothed QUIC round-trip time to the peer",
            |peer| Some(self.link(peer)?.rtt.as_secs_f64()),
        )?;
        self.gauge(
            page,
            "covey_mesh_peer_packet_loss_ratio",
            "Fraction of the packets sent to the peer that were lost, over the last 10 to 60 seconds",
            |peer| Some(f64::from(peer.quality?.loss_permille?) / 1e3),
        )?;
        self.gauge(
            page,
            "covey_mesh_peer_queued_bytes",
            "Bytes in the send queues to a peer",
            |peer| Some(self.link(peer)?.queued_bytes as f64),
        )?;
        self.gauge(
            page,
            "covey_mesh_peer_connection_age_seconds",
            "Age of the current connection to the peer",
            |peer| Some(self.link(peer)?.age.as_secs_f64()),
        )
    }

    /// Finds a peer's connection by replica ID. Names are ambiguous, because a restarted peer's old connection may
    /// linger.
    fn link(&self, peer: &PeerStatus) -> Option<&LinkSnapshot> {
        self.links
            .iter()
            .find(|link| link.replica_id == peer.replica_id)
    }
}
