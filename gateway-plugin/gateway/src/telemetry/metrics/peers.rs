//! Metrics of each peer by its name: lag, last exchange, clock, connection.
//!
//! Not here: sums over peers (`mesh`, `driver`). Gateways that have left have no series. The lag has two metrics: the duration, and
//! the time up to which all ops are applied. If the mesh thread stalls, the duration is absent (I12), and the age of the time grows.

use std::fmt::Error;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use covey_mesh::net::LinkSnapshot;
use covey_mesh::status::{PeerStatus, Status};

use super::page::{Page, flag, seconds};
use crate::status::SILENT_MS_MAX;
use crate::telemetry::metrics::mesh_names;
use crate::telemetry::metrics::names::Named;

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
    page.gauges(mesh_names::PEERS, "state", states)?;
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
        named: Named,
        value: impl Fn(&PeerStatus) -> Option<f64>,
    ) -> Result<(), Error> {
        let values = self
            .present
            .iter()
            .filter_map(|peer| Some((peer.name.as_str(), value(peer)?)));
        page.gauges(named, "peer", values)
    }

    fn times(&self, page: &mut Page<'_>) -> Result<(), Error> {
        self.each(page, mesh_names::EXCHANGE_TIME, |peer| {
            Some(self.at - ms(peer.last_seen_ms?))
        })?;
        self.each(page, mesh_names::REPLICATED, |peer| {
            Some(self.at - ms(peer.lag_ms?))
        })
    }

    fn gauges(&self, page: &mut Page<'_>) -> Result<(), Error> {
        self.each(page, mesh_names::LINKED, |peer| Some(flag(peer.linked)))?;
        self.each(page, mesh_names::EXCHANGE_AGE, |peer| {
            peer.last_seen_ms.map(ms)
        })?;
        self.each(page, mesh_names::LAG, |peer| {
            peer.lag_ops.map(|ops| ops as f64)
        })?;
        self.each(page, mesh_names::LAG_SECONDS, |peer| peer.lag_ms.map(ms))?;
        self.each(page, mesh_names::PEER_LAG, |peer| {
            peer.their_lag_ops.map(|ops| ops as f64)
        })?;
        self.each(page, mesh_names::PEER_LAG_SECONDS, |peer| {
            peer.their_lag_ms.map(ms)
        })?;
        self.each(page, mesh_names::EXCHANGE_RTT, |peer| {
            peer.rtt_us.map(seconds)
        })?;
        self.each(page, mesh_names::CLOCK_OFFSET, |peer| {
            peer.offset_ms.map(|ms| ms as f64 / 1e3)
        })
    }

    fn connections(&self, page: &mut Page<'_>) -> Result<(), Error> {
        self.each(page, mesh_names::LINK_RTT, |peer| {
            Some(seconds(self.link(peer)?.rtt_us))
        })?;
        self.each(page, mesh_names::LINK_WINDOW, |peer| {
            Some(self.link(peer)?.congestion_window_bytes as f64)
        })?;
        self.each(page, mesh_names::LINK_QUEUED, |peer| {
            Some(self.link(peer)?.queued_bytes as f64)
        })?;
        self.each(page, mesh_names::LINK_AGE, |peer| {
            Some(ms(self.link(peer)?.up_ms))
        })?;
        let lost = self
            .present
            .iter()
            .filter_map(|peer| Some((peer.name.as_str(), self.link(peer)?.packets_lost)));
        page.counters(mesh_names::LINK_LOST, "peer", lost)
    }

    /// Returns the connection of the present replica ID. An older replica ID with the same name can be connected for a moment.
    fn link(&self, peer: &PeerStatus) -> Option<&LinkSnapshot> {
        self.links
            .iter()
            .find(|link| link.replica_id == peer.replica_id)
    }
}
