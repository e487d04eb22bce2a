//! Panics, stalls and shutdowns of the mesh thread. Request threads are not affected.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use covey_crdt::id::WorkerId;
use covey_mesh::input::{Load, Local};
use covey_mesh_net::{Mesh, MeshConfig};

use crate::support::{DEADLINE, gateway, lone_gateway, net, try_gateway, wait_for};

fn load(worker: &str) -> Local {
    Local::Load {
        worker: WorkerId::new(worker, 0).expect("a name"),
        load: Load::default(),
    }
}

#[test]
fn after_a_panic_the_next_thread_is_linked_again() {
    let a = gateway("a", &[]);
    let b = gateway("b", &[a.address()]);
    wait_for("linked", || a.linked() == ["b"] && b.linked() == ["a"]);
    b.panic();
    wait_for("linked again", || {
        b.linked() == ["a"]
            && a.mesh
                .links()
                .iter()
                .any(|link| link.replica_id == b.mesh.replica_id().to_string())
    });
    assert_eq!(b.mesh.counters().restarts_panicked.get(), 1);
    assert_eq!(b.seen.replica_ids.lock().len(), 2);
    assert!(b.mesh.submit(load("w")));
    wait_for("the peer has one link", || a.mesh.links().len() == 1);
}

#[test]
fn a_stalled_thread_is_replaced_and_publishes_nothing_afterwards() {
    let a = gateway("a", &[]);
    let b = try_gateway("b", Some(net(&[a.address()])), |config| {
        config.stall_after = MeshConfig::STALL_AFTER
    })
    .expect("starts");
    wait_for("linked", || a.linked() == ["b"] && b.linked() == ["a"]);
    let first = b.mesh.replica_id();
    let stall = b.stall();
    wait_for("a new replica ID", || b.mesh.replica_id() != first);
    wait_for("linked again during the stall", || b.linked() == ["a"]);
    b.seen.publishers.lock().clear();
    drop(stall);
    wait_for("the old thread ends", || {
        b.seen.dropped.lock().contains(&first)
    });
    // A busy machine can stall a later thread, too. But one that runs is not replaced.
    let mut running = (first, Instant::now());
    wait_for("a linked thread outlives the limit", || {
        if b.mesh.replica_id() != running.0 {
            running = (b.mesh.replica_id(), Instant::now());
        }
        running.1.elapsed() > MeshConfig::STALL_AFTER && b.linked() == ["a"]
    });
    assert!(
        !b.seen.publishers.lock().contains(&first),
        "the old host must not publish"
    );
    wait_for("each replaced thread is counted as stalled", || {
        b.mesh.counters().restarts_stalled.get() + 1 == b.seen.replica_ids.lock().len() as u64
    });
}

#[test]
fn request_threads_never_wait_for_a_stalled_mesh_thread() {
    let a = lone_gateway();
    let (mesh, stall) = (&a.mesh, a.stall());
    let requests = std::thread::spawn({
        let mesh = mesh.clone();
        move || {
            let mut refused = 0;
            for _ in 0..20_000 {
                refused += u64::from(!mesh.submit(load("w")));
                let _ = mesh.status();
            }
            refused
        }
    });
    wait_for("all calls return during the stall", || {
        requests.is_finished()
    });
    let refused = requests.join().expect("no panic");
    drop(stall);
    assert!(refused > 0, "the queue is bounded");
    assert_eq!(mesh.counters().commands_dropped.get(), refused);
    wait_for("the stall ends and the queue has room", || {
        mesh.submit(load("w"))
    });
}

#[test]
fn without_a_network_the_same_loop_runs() {
    let a = lone_gateway();
    wait_for("turns with heartbeats", || {
        a.turns() > 3 && a.mesh.heartbeat_age() < Duration::from_millis(100)
    });
    assert_eq!(a.mesh.status().name, "a");
    assert_eq!(a.mesh.bound_address(), None);
    assert!(a.mesh.leave(DEADLINE));
}

#[test]
fn a_shutdown_is_bounded_if_the_mesh_thread_has_stalled() {
    let a = lone_gateway();
    let _stall = a.stall();
    let leaving = std::thread::spawn(move || a.mesh.leave(Duration::from_millis(200)));
    wait_for("the call returns during the stall", || {
        leaving.is_finished()
    });
    assert!(!leaving.join().expect("no panic"));
}

#[test]
fn dropping_the_last_handle_releases_the_port() {
    let a = gateway("a", &[]);
    let port = a.address();
    let second: Mesh = a.mesh.clone();
    drop(a);
    assert!(
        std::net::UdpSocket::bind(port).is_err(),
        "a clone keeps the mesh running"
    );
    drop(second);
    wait_for("the port is free", || {
        std::net::UdpSocket::bind(port).is_ok()
    });
}

#[test]
fn a_host_that_always_panics_is_restarted_with_a_backoff() {
    let a = lone_gateway();
    let started = Instant::now();
    a.seen.panics.store(true, Ordering::SeqCst);
    wait_for("five restarts", || a.seen.replica_ids.lock().len() > 5);
    assert!(started.elapsed() >= Duration::from_millis(50 + 100 + 200 + 400 + 800));
    assert!(a.mesh.leave(DEADLINE));
}

#[test]
fn a_new_mesh_thread_still_reports_the_peers_that_it_cannot_reach() {
    let a = gateway("a", &[]);
    let b = gateway("b", &[a.address()]);
    wait_for("a lasting link", || {
        b.mesh
            .links()
            .iter()
            .any(|link| link.age > Duration::from_secs(1))
    });

    let _unreachable = a.stall();
    b.panic();

    wait_for("the peer is known but unreachable", || {
        let status = b.mesh.status();
        let is_missed = matches!(&status.peers[..], [peer] if peer.name == "a" && !peer.linked);
        is_missed && !status.has_met_no_peer
    });
}
