//! Metrics about zones: spillover, each zone's autoscaling signal, and the distance between zones. Without `zone`
//! settings, none of them has a series.
//!
//! A request *spills over* if a worker in another zone than its gateway's serves it. Every gateway exports the
//! `covey_fleet_` metrics for the whole mesh, so aggregate them with `max`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Error;
use std::time::Duration;

use covey_mesh::status::Status;
use covey_router::Router;
use covey_status::{MeshSnapshot, SILENT_MS_MAX, ZoneDemand, peer_rtt_us};

use crate::telemetry::counters::Counters;
use crate::telemetry::page::Page;

/// Starts the spillover counter of each listed remote zone at 0, so that PromQL's `rate()` sees its first requests.
pub(super) fn create_spillover_series(counters: &Counters, router: &Router) {
    let fleet = router.fleet_snapshot();
    let remote_workers = fleet.workers().filter(|worker| worker.is_remote());
    let zones: BTreeSet<_> = remote_workers.filter_map(|worker| worker.zone()).collect();
    for zone in zones {
        counters.count_spillovers(zone.as_str(), 0);
    }
}

/// Writes the spillover and the autoscaling signals of the whole mesh.
pub(super) fn fleet(page: &mut Page<'_>, snapshot: &MeshSnapshot) -> Result<(), Error> {
    if let Some(ratio) = snapshot.spillover_ratio {
        page.gauge(
            "covey_fleet_spillover_ratio",
            "Fraction of requests that a worker in another zone served; whole mesh, last minute",
            ratio,
        )?;
    }
    page.gauges(
        "covey_fleet_zone_spillover_ratio",
        "Fraction of the requests at a zone's gateways that a worker in another zone served; last minute",
        "zone",
        snapshot
            .zones
            .iter()
            .filter_map(|zone| Some((zone.name.as_str(), zone.spillover_ratio?))),
    )?;

    let mut demand = |name, help, value: fn(&ZoneDemand) -> Option<f64>| {
        let mut values = Vec::new();
        for model in &snapshot.models {
            for demand in &model.zones {
                let labels = [model.name.as_str(), demand.zone.as_str()];
                values.extend(value(demand).map(|number| (labels, number)));
            }
        }
        page.gauges_by(name, help, ["model", "zone"], values)
    };
    demand(
        "covey_fleet_zone_needed_workers",
        "Minimum number of workers needed for the last minute's requests at a zone's gateways, wherever they were served",
        |demand| Some(demand.headroom.as_ref()?.needed_workers),
    )?;
    demand(
        "covey_fleet_zone_requests_per_second",
        "Valid requests per second at a zone's gateways; last minute",
        |demand| Some(demand.requests_per_s),
    )?;
    demand(
        "covey_fleet_zone_waiting_requests",
        "Requests queued in a zone's gateways",
        |demand| Some(demand.waiting_requests.into()),
    )
}

/// Writes the round-trip times from which the alert rules derive the propagation delay to expect.
pub(super) fn round_trips(
    page: &mut Page<'_>,
    status: &Status,
    status_age: Duration,
) -> Result<(), Error> {
    let mut values = Vec::new();
    if status_age.as_millis() <= u128::from(SILENT_MS_MAX) {
        values = longest_round_trips(status);
    }

    page.gauges(
        "covey_mesh_zone_rtt_seconds",
        "Round-trip time to the farthest peer inside this gateway's zone, and between this zone and the farthest other one",
        "place",
        values.into_iter().map(|(place, us)| (place, us as f64 / 1e6)),
    )
}

/// Returns the known round-trip times `inside` and `between` zones, in microseconds.
fn longest_round_trips(status: &Status) -> Vec<(&'static str, u64)> {
    let Some(own_zone) = &status.zone else {
        return Vec::new();
    };

    let mut inside_us = None;
    let mut distances_us: BTreeMap<&str, u64> = BTreeMap::new();
    for peer in status.peers.iter().filter(|peer| peer.is_reachable()) {
        let Some((zone, rtt_us)) = peer.zone.as_ref().zip(peer_rtt_us(peer)) else {
            continue;
        };

        if zone == own_zone {
            inside_us = inside_us.max(Some(rtt_us));
        } else {
            // A zone is as far away as its nearest gateway, so that one slow link does not pass for distance.
            let distance_us = distances_us.entry(zone).or_insert(rtt_us);
            *distance_us = rtt_us.min(*distance_us);
        }
    }

    let inside = inside_us.map(|us| ("inside", us));
    let between = distances_us.into_values().max().map(|us| ("between", us));
    inside.into_iter().chain(between).collect()
}

#[cfg(test)]
mod tests {
    use covey_mesh::status::PeerStatus;

    use super::*;

    #[test]
    fn a_slow_link_does_not_pass_for_the_distance_to_its_zone() {
        let peer = |(zone, rtt_us): (&str, u64)| PeerStatus {
            zone: Some(zone.to_owned()),
            linked: true,
            last_seen_ms: Some(100),
            rtt_us: Some(rtt_us),
            ..PeerStatus::default()
        };
        let peers = [
            ("eu", 1),
            ("eu", 40),
            ("us", 100),
            ("us", 900),
            ("asia", 250),
        ];
        let mut status = Status {
            zone: Some("eu".to_owned()),
            peers: peers.map(peer).into(),
            ..Status::default()
        };
        assert_eq!(
            longest_round_trips(&status),
            [("inside", 40), ("between", 250)]
        );

        status.zone = None;
        assert_eq!(longest_round_trips(&status), []);
    }
}
