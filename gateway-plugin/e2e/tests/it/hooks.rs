//! Faults of the mesh thread do not affect requests, and a new replica ID starts. Only a hidden flag enables the hooks
//! that cause them.

use std::time::{Duration, Instant};

use covey_mesh::status::Phase;

use crate::kit::*;

async fn post(gateway: &TestGateway, what: &str) -> u16 {
    status_of(gateway.admin_post(&format!("/test/mesh/{what}"))).await
}

/// Sends requests until the mesh has a new replica ID that is clean. Returns whether a request was routed by load
/// alone.
async fn chats_until_a_new_replica_id(
    gateway: &TestGateway,
    before: covey_crdt::id::ReplicaId,
) -> bool {
    let (start, mut stale) = (Instant::now(), false);
    let mesh = gateway.mesh();
    while mesh.replica_id() == before || mesh.basic_status().phase != Phase::Clean {
        assert!(start.elapsed() < TIMEOUT, "no clean new replica ID");
        let response = gateway
            .chat(&chat_body(&"a long prompt ".repeat(40), false))
            .await;
        assert_eq!(response.status(), 200, "no request fails");
        stale |= response.headers()["x-covey-outcome"] == "stale";
        pace(Duration::from_millis(20)).await;
    }
    stale
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_without_the_flag_has_no_hooks() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &[]).await;
    for what in ["panic", "stall"] {
        assert_eq!(post(&gateway, what).await, 404);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_fails_if_the_mesh_thread_panics_or_stalls() {
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = gateway(&[&worker], &["--test-hooks"]).await;
    gateway.ready().await;
    let is_ever_stale_after = async |what| {
        let before = gateway.mesh().replica_id();
        assert_eq!(post(&gateway, what).await, 202);
        chats_until_a_new_replica_id(&gateway, before).await
    };

    is_ever_stale_after("panic").await;
    // The index is stale only for about a second, until the watchdog replaces the thread.
    retry_if_late("a request has the outcome `stale`", async || {
        is_ever_stale_after("stall").await.then_some(())
    })
    .await;
}
