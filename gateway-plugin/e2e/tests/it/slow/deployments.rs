//! Deployment mistakes with four workers, as the gateways report them. `--nocapture` prints each incident and how long it
//! took. `make check-times` limits these times.

use std::time::Duration;

use covey_status::{Incident, MeshSnapshot, Serving};
use serde_json::json;

use super::prometheus::RULES;
use super::prometheus::server::Prometheus;
use crate::kit::deployment::{Deployment, WARM_UP, engines, redeploy};
use crate::kit::*;

/// Waits until a real Prometheus with the unmodified rules fires the alert for failing requests.
async fn until_paged(deployment: &Deployment) {
    let targets: Vec<_> = deployment
        .gateways
        .iter()
        .map(|gateway| gateway.admin.as_str())
        .collect();
    let prometheus = Prometheus::start(&targets, RULES).await;
    let firing = "ALERTS{alertname='CoveyRequestsFailing', alertstate='firing'}";
    prometheus.until_some("the alert", firing).await;
}

fn follows(incident: &Incident, change: &str) -> bool {
    incident
        .changes
        .iter()
        .any(|entry| entry.text.contains(change))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renamed_model_is_an_outage_that_names_both_models() {
    let (mut engines, urls) = engines("").await;
    let deployment = Deployment::serving(&urls).await;
    let needed = deployment.needed_workers().await;

    redeploy(&mut engines, "--model=renamed").await;
    let incident = deployment
        .incident(Serving::Outage, "requests_failing")
        .await;
    assert!(incident.summary.contains(MODEL) && incident.summary.contains("renamed"));
    assert!(follows(&incident, "restarted"));

    until_paged(&deployment).await;
    assert!(deployment.needed_workers().await >= needed);
}

#[tokio::test(flavor = "multi_thread")]
async fn rotated_keys_are_an_outage_and_the_autoscaling_target_holds() {
    let (_engines, urls) = engines("").await;
    let deployment = Deployment::serving(&urls).await;
    let needed = deployment.needed_workers().await;
    assert!(needed > 0.0);

    deployment.replace_key_files();
    for gateway in &deployment.gateways {
        gateway.signal(Signal::HUP);
    }
    let incident = deployment
        .incident(Serving::Outage, "requests_failing")
        .await;
    assert!(incident.summary.contains("401 invalid_api_key"));
    assert!(follows(&incident, "reloaded"));

    let failed = &deployment.gateways[1]
        .json("/api/requests?order=failed")
        .await["requests"][0];
    assert_eq!(failed["status"], 401);
    assert_eq!(failed["error"], "invalid_api_key");

    until_paged(&deployment).await;
    assert!(deployment.needed_workers().await >= needed);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_with_new_keys_does_not_erase_the_evidence() {
    let workers = FakeWorker::fleet(&[MODEL; 4]).await;
    let mut deployment = Deployment::serving(&urls(&workers)).await;

    deployment.replace_key_files();
    deployment.restart_into_failures().await;
    deployment
        .incident(Serving::Outage, "requests_failing")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_with_empty_answers_or_status_400_is_named() {
    let check = async |response, defect: &str| {
        let workers = FakeWorker::fleet(&[MODEL; 4]).await;
        let mut deployment = Deployment::serving(&urls(&workers)).await;

        deployment.break_worker(&workers[2], response);
        deployment.until_worker_fails("w2", defect).await;
    };
    tokio::join!(
        check(empty_stream(), "empty responses"),
        check(bad_request(), "status 400")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn slower_engines_are_not_mistaken_for_an_overload() {
    let (mut engines, urls) = engines("").await;
    let deployment = Deployment::serving(&urls).await;

    redeploy(&mut engines, "--decode-step-ms=96").await;
    let incident = deployment.incident(Serving::Slow, "slowdown").await;
    assert!(
        incident.summary.starts_with("TPOT rose from")
            && incident.summary.contains("after the restart")
    );

    deployment
        .until("no other incident", |snapshot| {
            snapshot.incidents.len() == 1
        })
        .await;
    assert!(deployment.needed_workers().await <= 4.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_restarts_every_20_seconds_is_a_crash_loop() {
    let (mut engines, urls) = engines("").await;
    let deployment = Deployment::serving(&urls).await;

    let incident = deployment.crash_loop(&mut engines[1]).await;
    assert_eq!(incident.location, "w1");
}

#[tokio::test(flavor = "multi_thread")]
async fn long_streams_count_before_they_finish() {
    let (_engines, urls) =
        engines("--running-max=16\n--decode-step-ms=40\n--stream-interval=50").await;
    let mut deployment = Deployment::start(&urls).await;

    deployment.send(
        56,
        Duration::from_millis(50),
        json!({"stream": true, "max_tokens": 3_750}),
    );
    deployment.send(
        usize::MAX,
        Duration::from_secs(10),
        json!({"max_tokens": 1}),
    );
    // The estimate must have had the time to overshoot. The streams last for 150 s.
    let_run(2 * WARM_UP).await;

    let read = async || deployment.needed_workers().await;
    let needed = until_read("the estimate", read, |needed| *needed >= 3.0).await;
    eprintln!("56 long streams need {needed} workers");
    assert!(needed <= 5.0, "{needed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn default_sdk_settings_give_a_hit_rate_and_no_false_first_token_time() {
    let check = async |is_stream: bool| {
        let (_engines, urls) = engines("--omit-cached-tokens").await;
        let mut deployment = Deployment::start(&urls).await;
        deployment.send(
            usize::MAX,
            Duration::from_millis(333),
            json!({"stream": is_stream, "max_tokens": 8}),
        );
        let_run(WARM_UP).await;

        // Every prompt is sent twice.
        let has_hit_rate = |snapshot: &MeshSnapshot| {
            snapshot
                .results
                .cache_hit_ratio
                .is_some_and(|ratio| (0.3..0.55).contains(&ratio))
        };
        let results = deployment.until("a hit rate", has_hit_rate).await.results;
        assert!(results.cache_hits_from_engines);
        assert_eq!(results.time_ms.unwrap().first_token.is_some(), is_stream);
    };
    tokio::join!(check(true), check(false));
}
