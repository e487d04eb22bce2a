//! A gateway of the last release ignores that a worker is disabled, but cannot erase that state (I25).

use super::Release;
use super::fleet::command;
use crate::kit::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_of_the_last_release_keeps_a_worker_disabled_for_its_successors() {
    let workers = FakeWorker::fleet(&[MODEL, MODEL]).await;
    let mesh = Mesh::new().unwrap();
    let settings = |name| {
        Process::settings("gateway", &urls(&workers)).with(&[FAST_PROBES, &mesh.add_member(name)])
    };
    let mut old = Process::launch(
        command(&Release::last().program),
        &settings("old").with(&["state_dir = 'state'"]),
    )
    .await;
    let new = Process::launch(covey(&[]), &settings("new")).await;
    until_metric(&new, "covey_mesh_peer_linked", &[], 1.0).await;
    new.started().await;

    let reply = workers_command(&new, &["disable", "w0"]);
    assert!(
        reply.contains("from old; a gateway of release 0.1.0 ignores"),
        "{reply}"
    );
    until_read(
        "the replicas agree",
        async || [old.json("/mesh").await, new.json("/mesh").await],
        |[old, new]| old["status"]["digest"] == new["status"]["digest"],
    )
    .await;
    assert!(!workers_command(&old, &["list"]).contains("maintenance"));
    new.stop().await;

    // Everything that ends a drain now happens while only the old gateway runs.
    for action in ["drain", "add", "forget"] {
        workers_command(&old, &[action, "w0"]);
    }
    workers[0].state().start_time = "1.9e9";
    until_probed(&workers[0], "/metrics", 3).await;
    old.signal(Signal::TERM);
    old.child.exit_code().await.unwrap();
    old.child.restart().unwrap();
    old.listening().await;
    old.started().await;

    let successor = Process::launch(covey(&[]), &settings("successor")).await;
    until_worker_is(&successor, "w0", "disabled").await;
}
