//! Incidents of discovery in Kubernetes.

use super::POOL;
use super::cluster::Cluster;
use crate::incidents::{only_incident, until_no_incident, until_snapshot};
use crate::kit::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_pool_name_and_an_empty_pool_are_named_and_a_starting_pod_is_normal() {
    let cluster = Cluster::start().await;
    let gateway = gateway_at(&[], &[POOL, &cluster.setting()]).await;
    let what = only_incident(&gateway, "no_worker").await.summary;
    assert!(what.contains("no valid InferencePool llama"), "{what}");
    cluster.pool(&[8000]);
    until_snapshot(
        &gateway,
        "the pool is empty",
        |it| matches!(&it.incidents[..], [only] if only.summary.contains("the pool is empty")),
    )
    .await;
    cluster.pod(1, false);
    until_no_incident(&gateway).await;
}

/// Hazard: the incident never ends, because a watch that continues has no event.
#[tokio::test(flavor = "multi_thread")]
async fn an_api_server_that_is_down_is_an_incident_until_the_watch_continues() {
    let cluster = Cluster::start().await;
    cluster.pool(&[8000]);
    cluster.pod(1, false);
    let gateway = gateway_at(&[], &[POOL, &cluster.setting()]).await;
    until_snapshot(&gateway, "the pod is listed", |it| it.workers.len() == 1).await;
    cluster.stop().await;
    only_incident(&gateway, "discovery_failed").await;
    cluster.restart().await;
    until_no_incident(&gateway).await;
}
