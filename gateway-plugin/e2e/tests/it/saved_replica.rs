//! `state_dir` of one gateway process: shutdown, unusable files and directories, and requests during a large save.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use covey_crdt::hash::{BlockHash, HashKey};
use covey_crdt::id::{BootId, GatewayName, Incarnation, ModelName, WorkerId};
use covey_crdt::keyspace::{Keyspace, Unit};
use covey_mesh::input::Local;
use covey_mesh::node::NodeConfig;
use covey_mesh_net::{MeshConfig, NoHost, StateConfig};
use covey_status::IncidentKind;
use xxhash_rust::xxh3::xxh3_64;

use crate::kit::*;

async fn start(worker: &FakeWorker, dir: &Path, extra: &[&str]) -> Process {
    let flags = ["--state-dir", dir.to_str().expect("a path")];
    Process::start(worker, &[&flags, extra].concat()).await
}

/// Sends a prompt. Returns the result of its lookup.
async fn outcome(gateway: &Process) -> String {
    let response = gateway.chat(&chat_body(&"x".repeat(3_000), false)).await;
    assert_eq!(response.status(), 200);
    let outcome = header(&response, "x-covey-outcome").to_owned();
    response.bytes().await.expect("a body");
    outcome
}

async fn until_hit(gateway: &Process) {
    until_read("a hit", async || outcome(gateway).await, |it| it == "hit").await;
}

const SAVES: &str = "covey_state_saves_total{result=\"ok\"}";

#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_saves_the_replica_and_a_foreign_one_is_ignored() {
    let (dir, hourly) = (
        tempfile::tempdir().expect("a directory"),
        "save_interval = '1h'",
    );
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let first = start(&worker, dir.path(), &[hourly]).await;
    until_hit(&first).await;
    first.stop().await;

    let second = start(&worker, dir.path(), &[hourly]).await;
    assert_eq!(outcome(&second).await, "hit");
    second.stop().await;

    let other = start(&worker, dir.path(), &[hourly, "mesh.cluster = 'other'"]).await;
    assert_eq!(outcome(&other).await, "none");
    until("it is named", || {
        has_incident(&other, IncidentKind::StateUnusable)
    })
    .await;
    let log = other.stop().await;
    assert!(
        log.contains("cannot use a state file, because it belongs to cluster \"covey\""),
        "{log}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_is_saved_before_the_interval_has_passed() {
    let dir = tempfile::tempdir().expect("a directory");
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = start(&worker, dir.path(), &["save_interval = '1h'"]).await;
    let drained = covey(&["workers", "drain", "w0", "--admin", &gateway.admin]).output();
    assert!(drained.expect("it runs").status.success());
    until_metric(&gateway, SAVES, &[], 1.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ready_gateway_uses_the_saved_added_workers() {
    let dir = tempfile::tempdir().expect("a directory");
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let added = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let allowed = ["engines.allowed_networks = ['127.0.0.0/8']"];
    let first = start(&worker, dir.path(), &allowed).await;
    let spec = format!("added={}", added.url());
    let output = covey(&["workers", "add", &spec, "--admin", &first.admin]).output();
    assert!(output.expect("it runs").status.success());
    first.until_above(SAVES, 0.0).await;
    drop(first);
    let page = start(&worker, dir.path(), &allowed)
        .await
        .page("/metrics")
        .await;
    let up = page
        .lines()
        .filter(|line| line.starts_with("covey_worker_up{") && line.ends_with(" 1.0"));
    assert_eq!(up.count(), 2, "{page}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_mesh_thread_merges_the_saved_replica() {
    let dir = tempfile::tempdir().expect("a directory");
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = start(
        &worker,
        dir.path(),
        &["save_interval = '1s'", "--test-hooks"],
    )
    .await;
    until_hit(&gateway).await;
    let before = gateway.metric(SAVES).await;
    gateway.until_above(SAVES, before + 1.0).await;
    let hook = gateway.admin_url("/test/mesh/panic");
    client().post(hook).send().await.expect("a response");
    until("the thread is replaced", || {
        has_incident(&gateway, IncidentKind::MeshThreadStalled)
    })
    .await;
    let before = gateway.metric(SAVES).await;
    gateway.until_above(SAVES, before).await;
    assert_eq!(outcome(&gateway).await, "hit");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_disk_is_an_incident_and_fails_no_request() {
    let dir = tempfile::tempdir().expect("a directory");
    // Permissions do not stop root, but a directory cannot be opened as a file.
    std::fs::create_dir(dir.path().join("replica.new")).expect("a directory");
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let gateway = start(&worker, dir.path(), &["save_interval = '1s'"]).await;
    until("it is named", || {
        has_incident(&gateway, IncidentKind::StateUnusable)
    })
    .await;
    until_hit(&gateway).await;
    std::fs::remove_dir(dir.path().join("replica.new")).expect("an empty directory");
    gateway.until_above(SAVES, 0.0).await;
}

#[test]
fn a_state_dir_that_cannot_be_created_stops_the_start() {
    let free = ["--listen=127.0.0.1:0", "--admin-listen=127.0.0.1:0"];
    let mut command = covey(&[
        "gateway",
        "--worker=http://127.0.0.1:1",
        "--state-dir=/dev/null/state",
    ]);
    let output = command.args(free).output().expect("it runs");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && text.contains("cannot write to state_dir /dev/null/state"),
        "{text}"
    );
}

#[test]
fn a_check_fails_with_an_unwritable_state_dir_and_creates_nothing() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("covey.toml"), "").unwrap();
    for (state, is_unwritable) in [("new/state", false), ("/dev/null/state", true)] {
        let mut command = covey(&["gateway", "--check=covey.toml", "--state-dir", state]);
        command.arg("--worker=http://127.0.0.1:1");
        let (code, _, err) = output_of(command.current_dir(dir.path()));
        assert_eq!(code, Some(if is_unwritable { 2 } else { 0 }), "{err}");
        assert_eq!(err.contains("cannot write to state_dir"), is_unwritable);
    }
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
}

/// Blocks of each worker in a large replica, and of each of its prompts. No block is shared, which gives the largest
/// file.
const WORKER_BLOCKS: u64 = 30_000;
const PROMPT_BLOCKS: u64 = 250;

/// Writes the replica of a fleet.
async fn write_replica(dir: &Path, workers: u64) {
    let key_id = HashKey::ZERO.id();
    let node = NodeConfig {
        key_id,
        ..NodeConfig::new(GatewayName::new("writer").expect("a name"))
    };
    let mut config = MeshConfig::new(node, None, Arc::new(|_| Box::new(NoHost)));
    config.state = Some(StateConfig {
        dir: dir.to_owned(),
        interval: Duration::from_secs(3_600),
    });
    config.stall_after = Duration::from_secs(600);
    let mesh = covey_mesh_net::start(config).expect("it starts");
    let model = ModelName::new("large").expect("a name");
    let keyspace = Arc::new(Keyspace::new(model, Unit::Tokens, 16, key_id).expect("a keyspace"));
    let boot_id = BootId::new("boot").expect("a boot ID");
    for nth in 0..workers {
        let worker = WorkerId::new(&format!("large-{nth}"), 0).expect("a name");
        assert!(mesh.submit(Local::Probed {
            worker: worker.clone(),
            started_at: Incarnation::unknown(),
            boot_id: boot_id.clone(),
            capacity_tokens: Some(16 * WORKER_BLOCKS),
        }));
        for first in
            (nth * WORKER_BLOCKS..(nth + 1) * WORKER_BLOCKS).step_by(PROMPT_BLOCKS as usize)
        {
            let blocks = (first..first + PROMPT_BLOCKS)
                .map(|block| BlockHash(xxh3_64(&block.to_le_bytes())));
            assert!(mesh.submit(Local::Placement {
                worker: worker.clone(),
                keyspace: Arc::clone(&keyspace),
                incarnation: Incarnation::unknown().next(boot_id.clone()),
                chain: blocks.collect(),
                prompt_blocks: 0,
            }));
        }
        while mesh.queued() > if nth + 1 < workers { 1_000 } else { 0 } {
            pace(Duration::from_millis(1)).await;
        }
    }
    assert!(mesh.leave(Duration::from_secs(600)));
    assert!(mesh.saved_state().bytes > 8 * workers * WORKER_BLOCKS);
}

/// Sends requests until `is_done` holds for the number of saves, and prints their times. Returns the number of those
/// that did not use the coverage.
async fn measure(title: &str, gateway: &Process, is_done: impl Fn(f64) -> bool) -> usize {
    let (mut times, mut others) = (Vec::new(), 0);
    while !is_done(gateway.metric(SAVES).await) {
        for _ in 0..50 {
            let start = Instant::now();
            others += usize::from(outcome(gateway).await != "hit");
            times.push(start.elapsed());
            pace(Duration::from_millis(2)).await;
        }
    }
    times.sort();
    let [p50, p99, max] = [50, 99, 100].map(|percent| times[(times.len() - 1) * percent / 100]);
    eprintln!(
        "{title}: {} requests, {others} routed without coverage; median {p50:.2?}, 99th percentile {p99:.2?}, longest {max:.2?}",
        times.len()
    );
    others
}

/// `make check-restart` runs it with 2,000 workers and an optimized gateway.
#[tokio::test(flavor = "multi_thread")]
async fn requests_use_the_coverage_while_a_large_replica_is_saved() {
    let workers = if is_full() { 2_000 } else { 10 };
    let dir = tempfile::tempdir().expect("a directory");
    write_replica(dir.path(), workers).await;
    let worker = FakeWorker::start(|_| vec![chat_json("hi")]).await;
    let start_time = Instant::now();
    let saving = start(&worker, dir.path(), &["save_interval = '1s'"]).await;
    let bytes = std::fs::metadata(dir.path().join("replica"))
        .expect("the file")
        .len();
    eprintln!(
        "{} pairs, {} MB; ready after {:.1?}",
        workers * WORKER_BLOCKS,
        bytes / 1_000_000,
        start_time.elapsed()
    );
    until_hit(&saving).await;
    let (before, start_time) = (saving.metric(SAVES).await, Instant::now());
    let during = measure("saving without a pause", &saving, |saves| {
        saves >= before + 2.0
    })
    .await;
    let duration = start_time.elapsed();
    let saved = std::fs::metadata(dir.path().join("replica"))
        .expect("the file")
        .len();
    assert!(saved >= bytes, "the gateway has saved all that it has read");
    until_hit(&saving).await;
    drop(saving);

    let idle = start(&worker, dir.path(), &["save_interval = '1h'"]).await;
    until_hit(&idle).await;
    let start_time = Instant::now();
    measure("not saving", &idle, |saves| {
        saves > 0.0 || start_time.elapsed() > duration
    })
    .await;
    // On a busy machine, the index also becomes stale whenever the mesh thread waits a second for a core.
    if is_full() {
        assert_eq!(during, 0, "requests were routed by load");
    }
    let start_time = Instant::now();
    idle.stop().await;
    eprintln!(
        "the shutdown with its save took {:.1?}",
        start_time.elapsed()
    );
}
