//! Gateways of two releases agree on one mesh time, although the last release decides by a vote.

use std::time::Duration;

use covey_status::out_of_sync_reason;
use futures_util::future::join_all;

use super::Release;
use super::fleet::command;
use crate::kit::*;

/// Starts gateways that know only each other.
async fn start_side(
    mesh: &Mesh,
    workers: &[FakeWorker],
    clock: &WallClock,
    (release, count): (&Release, usize),
) -> Vec<Process> {
    let first = mesh.addresses().len();
    let mut side = Vec::new();
    for nth in first..first + count {
        let member = mesh.add_member(&format!("g{nth}"));
        let seeds = Mesh::seeds(&mesh.addresses()[first..=first]);
        let settings = Process::settings("gateway", &urls(workers)).with(&[&member, &seeds]);
        side.push(Process::launch(clock.attach(command(&release.program)), &settings).await);
    }
    for gateway in &side {
        gateway.started().await;
    }
    side
}

/// Lets a warm side meet one that starts later with a clock `offset_s` ahead. Returns how many of the warm side's
/// conversations and stored responses the last gateway continues.
async fn meet(warm: (&Release, usize), late: (&Release, usize), offset_s: i64) -> [usize; 2] {
    let workers = storing_workers(4).await;
    let mesh = Mesh::new().unwrap();
    let clocks = [0, offset_s].map(WallClock::ahead_by);

    let mut gateways = start_side(&mesh, &workers, &clocks[0], warm).await;
    let mut sessions = Sessions::start(&gateways[0], "a", 10).await;
    let_run(Duration::from_secs(5)).await;
    gateways.extend(start_side(&mesh, &workers, &clocks[1], late).await);

    let bridge = mesh.add_member("bridge");
    let seeds = Mesh::seeds(&mesh.addresses());
    gateways.push(Process::at(&urls(&workers), &[&bridge, &seeds]).await);

    // Replicas only converge once no side has timestamps from the other's future.
    for (nth, gateway) in gateways.iter().enumerate() {
        gateway.started().await;
        Conversation::start(gateway, &format!("meeting{nth}")).await;
    }
    // The exit code of `covey status` is of no use here, because the versions differ.
    let is_in_sync = |gateway: &Process| {
        let status = report(gateway).1.status;
        let present = status.peers.iter().filter(|peer| !peer.left);
        present.count() == gateways.len() - 1 && out_of_sync_reason(&status).is_none()
    };
    until("convergence", || gateways.iter().all(is_in_sync)).await;

    let digests = async || {
        let pages = join_all(gateways.iter().map(|gateway| gateway.json("/mesh"))).await;
        Vec::from_iter(
            pages
                .into_iter()
                .map(|mut page| page["status"]["digest"].take()),
        )
    };
    until_read("equal replicas", digests, |all| {
        all.iter()
            .all(|digest| digest.is_string() && *digest == all[0])
    })
    .await;

    let last = &gateways[gateways.len() - 2];
    let conversations = sessions.continue_conversations(last).await;
    [conversations, sessions.continue_responses(last).await]
}

#[tokio::test(flavor = "multi_thread")]
async fn newcomers_of_one_release_cost_a_warm_side_of_the_other_nothing() {
    let last = Release::last();
    let current = Release::current();
    for offset_s in [-60, 7_200] {
        assert_eq!(meet((&last, 1), (&current, 3), offset_s).await, [10, 10]);
        assert_eq!(meet((&current, 2), (&last, 1), offset_s).await, [10, 10]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_majority_of_the_last_release_imposes_its_time_but_loses_no_stored_response() {
    let last = Release::last();
    let current = Release::current();
    let [_, responses] = meet((&current, 1), (&last, 3), -60).await;
    assert_eq!(responses, 10);
}
