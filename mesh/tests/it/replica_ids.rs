//! Panics, stalls and shutdowns of the mesh thread. Request threads are not affected.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use covey_crdt::hash::HashKey;
use covey_crdt::id::WorkerId;
use covey_mesh::input::{Load, Local};
use covey_mesh::net::{Mesh, start};

use crate::support::{Gateway, SOON, config, gateway, net, wait_for};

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
    wait_for("linked", SOON, || {
        a.linked() == ["b"] && b.linked() == ["a"]
    });
    let replica_id = b.mesh.replica_id();
    b.seen.panic.store(true, Ordering::SeqCst);
    wait_for("a new replica ID", SOON, || {
        b.mesh.replica_id() != replica_id
    });
    let took = wait_for("linked again", SOON, || {
        b.linked() == ["a"]
            && a.mesh
                .metrics()
                .links
                .iter()
                .any(|link| link.replica_id == b.mesh.replica_id().to_string())
    });
    assert!(took < Duration::from_secs(3), "took {took:?}");
    assert_eq!(b.mesh.metrics().restarts_panicked, 1);
    assert_eq!(b.seen.replica_ids.lock().len(), 2);
    assert!(b.mesh.submit(load("w")));
    // Packets for the old connection are answered with a reset, long before the idle timeout.
    wait_for("the peer has one link", Duration::from_secs(3), || {
        a.mesh.metrics().links.len() == 1
    });
}

#[test]
fn a_stalled_thread_is_replaced_and_publishes_nothing_afterwards() {
    let a = gateway("a", &[]);
    let (mut config, seen) = config(
        "b",
        &covey_mesh::net::derive_hash_key(&crate::support::SECRET),
        Some(net(&[a.address()])),
    );
    config.stall_after = Duration::from_millis(300);
    let b = Gateway {
        mesh: start(config).expect("starts"),
        seen,
    };
    wait_for("linked", SOON, || {
        a.linked() == ["b"] && b.linked() == ["a"]
    });
    let first = b.mesh.replica_id();
    b.seen.stall_ms.store(2_500, Ordering::SeqCst);
    wait_for("a new replica ID", Duration::from_secs(2), || {
        b.mesh.replica_id() != first
    });
    wait_for(
        "linked again while the old thread still sleeps",
        Duration::from_secs(3),
        || b.linked() == ["a"],
    );
    assert_eq!(b.mesh.metrics().restarts_stalled, 1);
    std::thread::sleep(Duration::from_millis(2_600));
    let second = b.mesh.replica_id();
    assert_ne!(second, first);
    assert_eq!(
        *b.seen.publisher.lock(),
        Some(second),
        "the old host must not publish"
    );
    assert_eq!(
        b.mesh.metrics().restarts_stalled,
        1,
        "the new thread continues"
    );
    assert_eq!(b.linked(), ["a"]);
}

#[test]
fn request_threads_never_wait_for_a_stalled_mesh_thread() {
    let (mut config, seen) = config("a", &HashKey::ZERO, None);
    config.stall_after = Duration::from_secs(3_600);
    let mesh = start(config).expect("starts");
    wait_for("running", SOON, || {
        seen.publishes.load(Ordering::SeqCst) > 0
    });
    seen.is_blocked.store(true, Ordering::SeqCst);
    wait_for("stalled", SOON, || {
        mesh.silent_for() > Duration::from_millis(100)
    });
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
    wait_for("all calls return during the stall", SOON, || {
        requests.is_finished()
    });
    let refused = requests.join().expect("no panic");
    seen.is_blocked.store(false, Ordering::SeqCst);
    assert!(refused > 0, "the queue is bounded");
    assert_eq!(mesh.metrics().commands_dropped, refused);
    wait_for("the stall ends and the queue has room", SOON, || {
        mesh.submit(load("w"))
    });
}

#[test]
fn without_a_network_the_same_loop_runs() {
    let (config, seen) = config("a", &HashKey::ZERO, None);
    let mesh = start(config).expect("starts");
    wait_for("publishes", SOON, || {
        seen.publishes.load(Ordering::SeqCst) > 3
    });
    assert_eq!(mesh.status().name, "a");
    assert_eq!(mesh.bound_address(), None);
    assert!(mesh.silent_for() < Duration::from_secs(1));
    assert!(mesh.leave(Duration::from_secs(2)));
}

#[test]
fn a_shutdown_is_bounded_if_the_mesh_thread_has_stalled() {
    let (config, seen) = config("a", &HashKey::ZERO, None);
    let mesh = start(config).expect("starts");
    wait_for("running", SOON, || {
        seen.publishes.load(Ordering::SeqCst) > 0
    });
    seen.stall_ms.store(1_500, Ordering::SeqCst);
    wait_for("stalled", SOON, || {
        mesh.silent_for() > Duration::from_millis(100)
    });
    let started = Instant::now();
    assert!(!mesh.leave(Duration::from_millis(200)));
    assert!(
        started.elapsed() < Duration::from_millis(1_000),
        "took {:?}",
        started.elapsed()
    );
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
    wait_for("the port is free", SOON, || {
        std::net::UdpSocket::bind(port).is_ok()
    });
}

#[test]
fn a_host_that_always_panics_is_restarted_with_a_backoff() {
    let (config, seen) = config("a", &HashKey::ZERO, None);
    let mesh = start(config).expect("starts");
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(2) {
        seen.panic.store(true, Ordering::SeqCst);
        std::thread::sleep(Duration::from_millis(1));
    }
    let replica_ids = seen.replica_ids.lock().len();
    assert!(
        (3..=10).contains(&replica_ids),
        "{replica_ids} replica IDs in two seconds"
    );
    assert!(mesh.leave(SOON) || mesh.metrics().restarts_panicked > 0);
}
