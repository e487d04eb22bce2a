//! What operators see of zones: spillover, each zone's autoscaling signal, and worker IDs that clash.

use covey_status::IncidentKind;

use crate::kit::*;

/// Starts a zone's gateway. Its workers have the IDs `w0`, `w1` and so on.
async fn member(mesh: &Mesh, zone: &str, workers: &[&FakeWorker], extra: &str) -> Process {
    let member = mesh.add_member(&format!("gw-{zone}"));
    let zone = format!("--zone={zone}");
    Process::for_workers(workers, &[&member, &zone, FAST_PROBES, extra]).await
}

/// Hazard: a zone without workers never gets any, because its requests count for the zone that serves them.
#[tokio::test(flavor = "multi_thread")]
async fn a_zone_without_workers_shows_its_spillover_and_its_demand_at_every_gateway() {
    let mesh = Mesh::new().unwrap();
    let workers = FakeWorker::fleet(&[MODEL; 2]).await;
    let eu = member(&mesh, "eu", &[&workers[0]], "w0.zone = 'us'").await;
    let both = [&workers[0], &workers[1]];
    let ap = member(&mesh, "ap", &both, "w0.zone = 'us'\nw1.zone = 'ap'").await;
    until_converged(&[&eu, &ap]).await;

    // Peers skip the results that a gateway had before they met, so send requests until some have been counted.
    let awaited = [
        "covey_fleet_spillover_ratio".to_owned(),
        "covey_fleet_zone_spillover_ratio{zone=\"eu\"} 1.0".to_owned(),
        format!("covey_fleet_zone_needed_workers{{model=\"{MODEL}\",zone=\"eu\"}} "),
        format!("covey_fleet_zone_waiting_requests{{model=\"{MODEL}\",zone=\"eu\"}} 0"),
        format!("covey_fleet_zone_requests_per_second{{model=\"{MODEL}\",zone=\"ap\"}} 0"),
        "covey_mesh_zone_rtt_seconds{place=\"between\"} ".to_owned(),
    ];
    let mut requests = 0.0;
    let missing = async || {
        eu.ask("hello").await;
        requests += 1.0;

        let page = ap.page("/metrics").await;
        let mut missing = awaited.to_vec();
        missing.retain(|sample| !page.lines().any(|line| line.starts_with(sample)));
        missing
    };
    until_read("missing samples", missing, Vec::is_empty).await;

    let counter = "covey_gateway_spillover_requests_total";
    until_metric(&eu, counter, &[("zone", "us")], requests).await;

    // The gateway in `eu` does not list the worker in `ap`, but counts it.
    until("both workers are counted", || {
        report(&eu).1.assessment.models[0].eligible_workers == 2
    })
    .await;
    let assessment = report(&eu).1.assessment;
    assert!(assessment.is_healthy(), "{:?}", assessment.incidents);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_id_for_two_engines_is_reported_with_and_without_worker_zones() {
    for [eu_settings, us_settings] in [["w0.zone = 'eu'", "w0.zone = 'us'"], ["", ""]] {
        let mesh = Mesh::new().unwrap();
        let workers = FakeWorker::fleet(&[MODEL; 2]).await;
        // Without zones, only the engines' start times tell them apart.
        if eu_settings.is_empty() {
            workers[0].state().start_time = "1764400001.5";
        }

        let eu = member(&mesh, "eu", &[&workers[0]], eu_settings).await;
        let us = member(&mesh, "us", &[&workers[1]], us_settings).await;
        for gateway in [&eu, &us] {
            until("the clash is reported", || {
                has_incident(gateway, IncidentKind::WorkerDisputed)
            })
            .await;
        }
    }
}
