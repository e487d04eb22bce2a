//! A fault of a zone raises one incident, which names the zone.

use std::time::{Duration, Instant};

use covey_status::Incident;

use super::fleet::{AP, EU, Fleet, US};
use crate::kit::*;

/// Longer than it takes to report a worker that is down, and to turn the report into an incident.
const OBSERVATION: Duration = Duration::from_secs(5);

fn incidents(gateway: &Process) -> Vec<Incident> {
    report(gateway).1.assessment.incidents
}

/// Returns whether there is exactly one incident, and its summary contains `text`.
fn is_only(incidents: &[Incident], text: &str) -> bool {
    matches!(incidents, [only] if only.summary.contains(text))
}

async fn until_only(gateway: &Process, text: &str) {
    until_read(
        text,
        async || incidents(gateway),
        |found| is_only(found, text),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cut_is_one_incident_on_each_side() {
    let expected = "Zone ap is cut off";
    let fleet = Fleet::start().await;
    fleet.cut_off(AP);
    for (gateway, worker) in [(AP, EU), (AP, US), (US, AP)] {
        fleet.until_down(gateway, worker).await;
    }
    for gateway in &fleet.gateways {
        until_only(gateway, expected).await;
    }

    let start = Instant::now();
    until("the observation ends", || {
        for gateway in &fleet.gateways {
            let found = incidents(gateway);
            assert!(is_only(&found, expected), "{found:?}");
        }
        start.elapsed() >= OBSERVATION
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_incident_names_the_zone_whose_workers_have_died() {
    let fleet = Fleet::start().await;
    *fleet.network.lost_zone.lock() = Some(US);
    for gateway in &fleet.gateways {
        until_only(gateway, "in zone us is down").await;
    }
}
