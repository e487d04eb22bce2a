//! Processes without the secret have no effect: random, forged, truncated and replayed datagrams.

use std::net::{SocketAddr, UdpSocket};
use std::sync::mpsc;

use crate::support::{DEADLINE, Gateway, gateway, wait_for};

/// Pseudo-random numbers, equal in each run.
struct Noise(u64);

impl Noise {
    fn next(&mut self) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        self.0 >> 24
    }

    fn fill(&mut self, buffer: &mut [u8]) {
        buffer.iter_mut().for_each(|byte| *byte = self.next() as u8);
    }
}

#[cfg(target_os = "linux")]
fn resident_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").expect("procfs");
    let line = status.lines().find(|line| line.starts_with("VmRSS:"));
    line.and_then(|line| line.split_whitespace().nth(1)?.parse().ok())
        .expect("a size")
}

/// Links two gateways through a relay that copies their datagrams.
fn linked_pair() -> (Gateway, Gateway, Vec<Vec<u8>>) {
    let a = gateway("a", &[]);
    let relay = UdpSocket::bind("127.0.0.1:0").expect("a relay");
    let through = relay.local_addr().expect("an address");
    let target = a.address();
    let (copies, taken) = mpsc::channel();
    std::thread::spawn(move || relay_and_copy(&relay, target, &copies));
    let b = gateway("b", &[through]);
    wait_for("linked", || a.linked() == ["b"] && b.linked() == ["a"]);

    let mut copies = Vec::new();
    wait_for("the relay has seen the handshake and gossip", || {
        copies.extend(taken.try_iter());
        copies.len() > 10 && a.mesh.counters().membership_messages_in.get() > 2
    });
    wait_for("both are clean and equal", || {
        a.mesh.status().digest.is_some() && state(&a) == state(&b)
    });
    (a, b, copies)
}

/// Returns digest, vector and size of a replica.
fn state(of: &Gateway) -> (Option<String>, String, u64, u64) {
    let status = of.mesh.status();
    (
        status.digest.clone(),
        status.vector.clone(),
        status.workers,
        status.replica_ids,
    )
}

fn relay_and_copy(relay: &UdpSocket, target: SocketAddr, copies: &mpsc::Sender<Vec<u8>>) {
    let mut other = None;
    let mut buffer = [0; 65_536];
    relay.set_read_timeout(Some(DEADLINE)).expect("a timeout");
    while let Ok((bytes, from)) = relay.recv_from(&mut buffer) {
        let _ = copies.send(buffer[..bytes].to_vec());
        if from != target {
            other = Some(from);
        }
        let to = if from == target { other } else { Some(target) };
        if let Some(to) = to {
            let _ = relay.send_to(&buffer[..bytes], to);
        }
    }
}

#[test]
fn a_megabyte_of_random_datagrams_changes_nothing() {
    let (a, b, _) = linked_pair();
    let replica_ids = (a.mesh.replica_id(), b.mesh.replica_id());
    let held = (state(&a), state(&b));
    #[cfg(target_os = "linux")]
    let before_kib = resident_kib();
    let stranger = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    let mut noise = Noise(1);
    let mut sent = 0;
    while sent < 1 << 20 {
        let mut datagram = vec![0; 1 + (noise.next() % 1_500) as usize];
        noise.fill(&mut datagram);
        // Half of them start like a new connection.
        if noise.next().is_multiple_of(2) && datagram.len() > 6 {
            datagram[..6].copy_from_slice(&[0xc3, 0, 0, 0, 1, 8]);
        }
        sent += stranger.send_to(&datagram, a.address()).expect("sends");
    }
    are_unaffected(&a, &b, replica_ids);
    assert_eq!((state(&a), state(&b)), held, "the replicas are unchanged");
    #[cfg(target_os = "linux")]
    {
        let grown_kib = resident_kib().saturating_sub(before_kib);
        assert!(grown_kib < 64 * 1024, "grew by {grown_kib} KiB");
    }
}

#[test]
fn forged_truncated_and_replayed_datagrams_change_nothing() {
    let (a, b, copies) = linked_pair();
    let replica_ids = (a.mesh.replica_id(), b.mesh.replica_id());
    let held = (state(&a), state(&b));
    let stranger = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    let mut noise = Noise(2);
    for copy in &copies {
        for _ in 0..3 {
            let _ = stranger.send_to(copy, a.address());
            let _ = stranger.send_to(&copy[..noise.next() as usize % copy.len()], a.address());
            let mut forged = copy.clone();
            let at = noise.next() as usize % forged.len();
            forged[at] ^= 1 + noise.next() as u8 % 255;
            let _ = stranger.send_to(&forged, b.address());
            let _ = stranger.send_to(copy, b.address());
        }
    }
    are_unaffected(&a, &b, replica_ids);
    assert_eq!((state(&a), state(&b)), held, "the replicas are unchanged");
}

/// Checks that replica IDs and link are unchanged, messages still arrive, and no protocol error was counted.
fn are_unaffected(
    a: &Gateway,
    b: &Gateway,
    replica_ids: (covey_crdt::id::ReplicaId, covey_crdt::id::ReplicaId),
) {
    // These messages arrive at the same socket, and therefore after the stranger's datagrams.
    let before = a.mesh.counters().membership_messages_in.get();
    wait_for("membership messages arrive", || {
        a.mesh.counters().membership_messages_in.get() > before + 2
    });
    assert_eq!((a.mesh.replica_id(), b.mesh.replica_id()), replica_ids);
    assert_eq!(
        (a.linked(), b.linked()),
        (vec!["b".to_owned()], vec!["a".to_owned()])
    );
    for gateway in [a, b] {
        let counters = gateway.mesh.counters();
        assert_eq!(
            (
                counters.frames_malformed.get(),
                counters.membership_refused.get(),
                counters.restarts_panicked.get()
            ),
            (0, 0, 0)
        );
        let turns = gateway.turns();
        wait_for("the mesh thread runs", || gateway.turns() > turns);
    }
}

#[test]
fn many_half_open_handshakes_do_not_prevent_a_member_from_joining() {
    let a = gateway("a", &[]);
    let mut noise = Noise(3);
    // Initial packets with an unsupported version, or with the right version and random content, from many ports.
    for _ in 0..200 {
        let stranger = UdpSocket::bind("127.0.0.1:0").expect("a socket");
        let mut datagram = vec![0; 1_200];
        noise.fill(&mut datagram);
        datagram[..6].copy_from_slice(&[0xc0, 0, 0, 0, (noise.next() % 2) as u8, 8]);
        let _ = stranger.send_to(&datagram, a.address());
    }
    let b = gateway("b", &[a.address()]);
    wait_for("the member is linked", || {
        a.linked() == ["b"] && b.linked() == ["a"]
    });
}
