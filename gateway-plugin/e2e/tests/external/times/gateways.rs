//! How long gateways take to restart, to shut down, and to answer while something that they depend on hangs.

use std::time::Duration;

use super::{judge, time};
use crate::kit::*;

async fn start_pair(mesh: &Mesh, worker: &FakeWorker) -> [Process; 2] {
    let one = Process::start(worker, &[&mesh.add_member("one")]).await;
    let two = Process::start(worker, &[&mesh.add_member("two")]).await;
    until_converged(&[&one, &two]).await;
    [one, two]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_gateway_is_ready_again() {
    let (mesh, worker) = (Mesh::new().unwrap(), FakeWorker::serving(MODEL).await);
    let [one, mut two] = start_pair(&mesh, &worker).await;
    one.ask(&"x".repeat(3_000)).await;
    one.until_above("covey_mesh_blocks", 0.0).await;

    let restart = async {
        two.child.restart().unwrap();
        two.listening().await;
        two.started().await;
    };
    judge("restart", time(restart).await, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_is_in_the_snapshot_stream_of_a_peer() {
    let (mesh, worker) = (Mesh::new().unwrap(), FakeWorker::serving(MODEL).await);
    let [one, two] = start_pair(&mesh, &worker).await;
    let mut stream = response_of(one.admin_get("/api/snapshots").timeout(TIMEOUT)).await;

    let shutdown = async {
        two.signal(Signal::TERM);
        let mut text = String::new();
        while !text.contains("two shut down") {
            let chunk = stream.chunk().await.unwrap().expect("the stream is open");
            text += &String::from_utf8_lossy(&chunk);
        }
    };
    judge("news of a shutdown", time(shutdown).await, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_to_a_stalled_mesh_thread_ends() {
    let worker = FakeWorker::serving(MODEL).await;
    let gateway = Process::with_test_hooks(&worker).await;
    assert_eq!(status_of(gateway.admin_post("/test/mesh/stall")).await, 202);
    until("the thread stalls", || {
        gateway.child.log().contains("is stalling the mesh thread")
    })
    .await;

    judge("query", time(gateway.get("/mesh/state")).await, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broken_trace_collector_delays_neither_requests_nor_shutdown() {
    let worker = FakeWorker::serving(MODEL).await;
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();

    for (collector, address) in [
        ("missing", free_address().unwrap()),
        ("silent", silent.local_addr().unwrap()),
    ] {
        let endpoint = format!("traces.endpoint = 'http://{address}'");
        let gateway = Process::start(&worker, &[&endpoint]).await;

        // These requests have more spans than fit into the queue and a batch.
        let mut slowest = Duration::ZERO;
        for _ in 0..900 {
            slowest = slowest.max(time(gateway.ask("short")).await);
        }
        judge(
            &format!("slowest request with a {collector} collector"),
            slowest,
            2,
        );

        let shutdown = time(gateway.stop()).await;
        judge(
            &format!("shutdown with a {collector} collector"),
            shutdown,
            6,
        );
    }
}
