//! Links between gateways: dialling, restarts, and different configurations.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use covey_crdt::hash::HashKey;
use covey_mesh::status::Phase;
use covey_mesh_net::{LinkFailure, StartError};

use crate::support::{
    DEADLINE, Gateway, free_address, gateway, gateway_with, let_run, net, try_gateway, wait_for,
};

#[test]
fn three_gateways_with_one_seed_are_all_linked() {
    let a = gateway("a", &[]);
    let b = gateway("b", &[a.address()]);
    let c = gateway("c", &[a.address()]);
    wait_for(
        "all linked; the membership service reports b and c to each other",
        || a.linked() == ["b", "c"] && b.linked() == ["a", "c"] && c.linked() == ["a", "b"],
    );
    wait_for("all are live members", || {
        [&a, &b, &c]
            .iter()
            .all(|g| g.mesh.counters().members_live.get() == 2)
    });
    let links = a.mesh.links();
    assert!(!links.is_empty() && links.iter().all(|link| !link.rtt.is_zero()));
}

#[test]
fn simultaneous_dials_result_in_one_link_per_pair() {
    let ports: Vec<SocketAddr> = (0..4).map(|_| free_address()).collect();
    let all: Vec<Gateway> = ports
        .iter()
        .enumerate()
        .map(|(i, listen)| {
            let mut net = net(&ports);
            net.listen = *listen;
            gateway_with(&format!("g{i}"), net)
        })
        .collect();
    wait_for("all links have lasted for a second", || {
        let mut links = all.iter().map(|gateway| gateway.mesh.links());
        links.all(|links| {
            links.len() == 3 && links.iter().all(|link| link.age > Duration::from_secs(1))
        })
    });
}

#[test]
fn another_secret_is_counted_by_both_sides_but_a_stranger_causes_no_refusal() {
    let a = gateway("a", &[]);
    let mut other = net(&[a.address()]);
    other.secret = std::sync::Arc::from([7u8; 32]);
    let b = gateway_with("b", other);
    wait_for("both count it", || {
        b.mesh.counters().dials_failed.get(LinkFailure::Secret) >= 2
            && a.mesh
                .counters()
                .handshakes_refused
                .get(LinkFailure::Secret)
                >= 2
    });
    assert!(a.linked().is_empty() && b.linked().is_empty());
    assert_eq!(a.mesh.refusals(), []);
    assert_eq!(
        b.mesh.refusals(),
        [(a.address(), covey_mesh_net::RefusalCause::Secret)]
    );
}

#[test]
fn another_hash_key_is_not_reported_as_another_secret() {
    let a = gateway("a", &[]);
    let b = try_gateway("b", Some(net(&[a.address()])), |config| {
        config.node.key_id = HashKey::new([9; 32]).id()
    })
    .expect("starts");
    wait_for("both count a mismatch", || {
        b.mesh.counters().dials_failed.get(LinkFailure::Mismatch) >= 1
            && a.mesh
                .counters()
                .handshakes_refused
                .get(LinkFailure::Mismatch)
                >= 1
    });
    assert_eq!(b.mesh.counters().dials_failed.get(LinkFailure::Secret), 0);
    for mesh in [&a.mesh, &b.mesh] {
        assert_eq!(mesh.refusals()[0].1, covey_mesh_net::RefusalCause::HashKey);
    }
    assert!(a.linked().is_empty());
}

#[test]
fn a_seed_that_leads_to_this_gateway_is_dialled_again() {
    let relay = UdpSocket::bind("127.0.0.1:0").expect("a relay");
    let through = relay.local_addr().expect("an address");
    let a = gateway("a", &[through]);
    let inside = a.address();
    relay.set_read_timeout(Some(DEADLINE)).expect("a timeout");
    // Two sockets, so that the gateway sees its own datagrams come from somewhere else.
    let far = UdpSocket::bind("127.0.0.1:0").expect("a relay");
    far.set_read_timeout(Some(DEADLINE)).expect("a timeout");
    let (near_in, far_out) = (
        relay.try_clone().expect("clones"),
        far.try_clone().expect("clones"),
    );
    std::thread::spawn(move || forward(&near_in, &far_out, inside));
    std::thread::spawn(move || forward(&far, &relay, inside));
    wait_for("the gateway reaches itself twice", || {
        a.mesh.counters().dials_failed.get(LinkFailure::OwnAddress) >= 2
    });
    assert!(a.linked().is_empty());
    wait_for("it is clean without peers", || {
        a.mesh.status().phase == Phase::Clean
    });
}

fn forward(from: &UdpSocket, to: &UdpSocket, target: SocketAddr) {
    let mut buffer = [0; 65_536];
    while let Ok(bytes) = from.recv(&mut buffer) {
        let _ = to.send_to(&buffer[..bytes], target);
    }
}

#[test]
fn own_addresses_among_the_seeds_are_never_dialled() {
    let port = free_address();
    let mut own = net(&[port]);
    own.listen = port;
    let a = gateway_with("a", own);
    let_run(Duration::from_millis(500));
    assert_eq!(a.mesh.counters().dials.get(), 0);
    wait_for("it is clean without peers", || {
        a.mesh.status().phase == Phase::Clean
    });
}

#[test]
fn a_port_in_use_and_an_invalid_seed_are_reported_at_the_start() {
    let a = gateway("a", &[]);
    let mut taken = net(&[]);
    taken.listen = a.address();
    let error = try_gateway("b", Some(taken), |_| {})
        .err()
        .expect("the port is in use");
    assert!(error.to_string().contains("is in use"), "{error}");
    let mut bad = net(&[]);
    bad.seeds = vec!["http://10.0.0.1".into()];
    assert!(matches!(
        try_gateway("b", Some(bad), |_| {}),
        Err(StartError::Seed(_))
    ));
}

#[test]
fn a_gateway_that_leaves_is_unlinked_and_is_linked_again_after_its_restart() {
    let a = gateway("a", &[]);
    let b = gateway("b", &[a.address()]);
    wait_for("linked", || a.linked() == ["b"] && b.linked() == ["a"]);
    let (port, first_replica_id) = (b.address(), b.mesh.replica_id());
    assert!(b.mesh.leave(DEADLINE));
    wait_for("unlinked", || a.linked().is_empty());
    drop(b);
    let mut again = net(&[a.address()]);
    again.listen = port;
    let b = gateway_with("b", again);
    wait_for("linked again", || {
        a.linked() == ["b"] && b.linked() == ["a"]
    });
    assert_ne!(b.mesh.replica_id(), first_replica_id);
    wait_for("a member again", || {
        a.mesh.counters().members_live.get() == 1
    });
}

#[test]
fn a_seed_that_starts_later_is_linked() {
    let port = free_address();
    let a = gateway("a", &[port]);
    wait_for("the first dial fails", || {
        a.mesh.counters().dials.get() >= 2
    });
    let mut late = net(&[]);
    late.listen = port;
    let b = gateway_with("b", late);
    wait_for("linked", || a.linked() == ["b"] && b.linked() == ["a"]);
}

#[test]
fn an_unresolvable_seed_is_counted_and_does_not_delay_the_others() {
    let a = gateway("a", &[]);
    let mut mixed = net(&[a.address()]);
    // A name with an empty label fails without a query to a DNS server.
    mixed.seeds.insert(0, "no..host:7946".into());
    let b = gateway_with("b", mixed);
    wait_for("linked", || b.linked() == ["a"]);
    wait_for("counted", || {
        b.mesh.counters().dials_failed.get(LinkFailure::Resolve) >= 1
    });
}

#[test]
fn two_gateways_with_the_same_name_report_it_and_both_work() {
    let a = gateway("same", &[]);
    let b = gateway("same", &[a.address()]);
    let c = gateway("c", &[a.address()]);
    let all = [&a, &b, &c];
    wait_for("all linked", || {
        all.iter().all(|gateway| gateway.linked().len() == 2)
    });
    wait_for("all are live members", || {
        all.iter()
            .all(|gateway| gateway.mesh.counters().members_live.get() == 2)
    });
    wait_for("both report it", || {
        a.mesh.status().shares_name && b.mesh.status().shares_name
    });
    wait_for("all clean and equal", || {
        let digest = a.mesh.status().digest.clone();
        digest.is_some()
            && all
                .iter()
                .all(|gateway| gateway.mesh.status().digest == digest)
    });
}
