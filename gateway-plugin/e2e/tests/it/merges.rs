//! A merge never discards what a gateway knows (I24), whatever the age of the state files and the state of the clocks.

#![cfg(target_os = "linux")]

use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::kit::*;

const HOUR_S: i64 = 3_600;
const STATE_DIR: &str = "state_dir = 'state'";
const LOOPBACK: &str = "engines.allowed_networks = ['127.0.0.0/8']";

/// Starts gateways that have a directory each. The first two are the seeds.
async fn start_mesh(
    mesh: &Mesh,
    count: usize,
    workers: &[FakeWorker],
    extra: &str,
) -> Vec<Process> {
    let members: Vec<_> = (0..count)
        .map(|nth| mesh.add_member(&format!("g{nth}")))
        .collect();
    let seeds = Mesh::seeds(&mesh.addresses()[..2]);

    let mut gateways = Vec::new();
    for member in &members {
        gateways.push(Process::at(&urls(workers), &[member, &seeds, LOOPBACK, extra]).await);
    }
    until_converged(&Vec::from_iter(&gateways)).await;
    gateways
}

async fn stop(gateway: &mut Process) {
    gateway.signal(Signal::TERM);
    assert_eq!(gateway.child.exit_code().await.unwrap(), Some(0));
}

async fn start_again(gateway: &mut Process, command: Command) {
    gateway.child.replace(command).unwrap();
    gateway.listening().await;
}

fn command(gateway: &Process, args: &[&str]) -> String {
    let (code, out, err) = output_of(covey(&["workers", "--admin", &gateway.admin]).args(args));
    assert_eq!(code, Some(0), "{out}{err}");
    out
}

/// Returns whether a worker is drained, or `None` if the gateway does not have it.
fn is_drained(gateway: &Process, worker: &str) -> Option<bool> {
    let rows: Vec<Value> = serde_json::from_str(&command(gateway, &["list", "--json"])).unwrap();
    let row = rows.iter().find(|row| row["id"] == worker)?;
    Some(row["drained"] == true)
}

/// Waits until the gateway's dashboard has an event about lost coverage.
async fn until_loss_is_shown(gateway: &Process) {
    let is_shown = |page: &str| {
        let mut snapshots = page
            .lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap());
        snapshots.any(|snapshot| snapshot["events"].to_string().contains("lost coverage"))
    };
    gateway.until_page("/api/recording", is_shown).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_that_starts_first_from_an_older_file_costs_the_other_nothing() {
    let workers = storing_workers(5).await;
    let mesh = Mesh::new().unwrap();
    let mut gateways = start_mesh(&mesh, 2, &workers[..4], STATE_DIR).await;
    let [newer, older] = &mut gateways[..] else {
        unreachable!()
    };
    command(newer, &["add", &format!("added={}", workers[4].url())]);
    until("the addition", || is_drained(older, "added").is_some()).await;

    stop(older).await;
    command(newer, &["remove", "added"]);
    let mut sessions = Sessions::start(newer, "a", 40).await;
    stop(newer).await;

    start_again(older, covey(&[])).await;
    older.started().await;
    Conversation::start(older, "alone").await;
    start_again(newer, covey(&[])).await;
    until_converged(&[newer, older]).await;

    for gateway in &gateways {
        until("the removal", || is_drained(gateway, "added").is_none()).await;
        assert_eq!(sessions.continue_conversations(gateway).await, 40);
        assert_eq!(sessions.continue_responses(gateway).await, 40);
    }
}

/// Restarts both seeds with clocks that are a minute behind. With `meet_first`, they cannot reach the third gateway
/// until they have found each other.
async fn restart_seeds_with_slow_clocks(extra: &str, meet_first: bool) {
    let workers = storing_workers(4).await;
    let mesh = Mesh::new().unwrap();
    let mut gateways = start_mesh(&mesh, 3, &workers, extra).await;
    let [one, other, warm] = &mut gateways[..] else {
        unreachable!()
    };
    let mut sessions = Sessions::start(warm, "a", 10).await;
    command(warm, &["drain", "w0", "--grace=1h"]);

    let clock = WallClock::ahead_by(-60);
    one.child.kill();
    other.child.kill();
    if meet_first {
        warm.signal(Signal::STOP);
    }
    start_again(one, clock.attach(covey(&[]))).await;
    start_again(other, clock.attach(covey(&[]))).await;
    if meet_first {
        for seed in [&one, &other] {
            seed.started().await;
            until_metric(seed, "covey_mesh_peer_linked", &[], 1.0).await;
        }
        warm.signal(Signal::CONT);
    }
    until_converged(&[one, other, warm]).await;

    for gateway in &gateways {
        assert_eq!(sessions.continue_conversations(gateway).await, 10);
        assert_eq!(sessions.continue_responses(gateway).await, 10);
        assert_eq!(is_drained(gateway, "w0"), Some(true));
    }
    assert!(!gateways[2].child.log().contains("mesh time"));
}

#[tokio::test(flavor = "multi_thread")]
async fn seeds_that_restart_with_slow_clocks_cost_a_warm_gateway_nothing() {
    tokio::join!(
        restart_seeds_with_slow_clocks("", false),
        restart_seeds_with_slow_clocks("", true),
        restart_seeds_with_slow_clocks(STATE_DIR, true),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_side_that_steps_back_keeps_its_commands_and_responses_and_reports_its_loss() {
    let workers = storing_workers(4).await;
    let mesh = Mesh::new().unwrap();
    let older = start_mesh(&mesh, 2, &workers, "").await;

    // The third gateway stays alone until another one knows both sides.
    let clock = WallClock::ahead_by(HOUR_S);
    let member = mesh.add_member("ahead");
    let alone = member.split("mesh.seeds").next().unwrap();
    let ahead = clock.start(&workers, &format!("{LOOPBACK}\n{alone}")).await;
    let sessions = Sessions::start(&ahead, "a", 10).await;
    command(&ahead, &["drain", "w0"]);

    let bridge = mesh.add_member("bridge");
    let seeds = Mesh::seeds(&mesh.addresses());
    let bridge = Process::at(&urls(&workers), &[&bridge, &seeds, LOOPBACK]).await;
    until_converged(&[&older[0], &older[1], &ahead, &bridge]).await;

    for gateway in [&older[0], &ahead] {
        until_loss_is_shown(gateway).await;
        assert_eq!(sessions.continue_responses(gateway).await, 10);
        assert_eq!(is_drained(gateway, "w0"), Some(true));
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_fast_clock_that_runs_alone_for_a_minute_costs_only_coverage() {
        let workers = storing_workers(4).await;
        let mesh = Mesh::new().unwrap();
        let mut gateways = start_mesh(&mesh, 2, &workers, STATE_DIR).await;
        let [fast, right] = &mut gateways[..] else {
            unreachable!()
        };
        stop(fast).await;
        let sessions = Sessions::start(right, "a", 10).await;
        command(right, &["drain", "w0"]);
        stop(right).await;

        let clock = WallClock::ahead_by(2 * HOUR_S);
        start_again(fast, clock.attach(covey(&[]))).await;
        let_run(Duration::from_secs(62)).await;
        start_again(right, covey(&[])).await;
        until_converged(&[fast, right]).await;

        for gateway in &gateways {
            until_loss_is_shown(gateway).await;
            assert_eq!(sessions.continue_responses(gateway).await, 10);
            assert_eq!(is_drained(gateway, "w0"), Some(true));
        }
    }
}
