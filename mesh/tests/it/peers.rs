//! Links between gateways: dialling, restarts, and different configurations.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use covey_crdt::hash::HashKey;
use covey_mesh::net::{LinkFailure, NetSnapshot, StartError, start};
use covey_mesh::status::Phase;

use crate::support::{Gateway, SOON, config, gateway, gateway_with, net, wait_for};

fn dials_failed(snapshot: &NetSnapshot, why: LinkFailure) -> u64 {
    snapshot
        .dials_failed
        .iter()
        .find(|(reason, _)| *reason == why)
        .map_or(0, |(_, n)| *n)
}

fn refused(snapshot: &NetSnapshot, why: LinkFailure) -> u64 {
    snapshot
        .handshakes_refused
        .iter()
        .find(|(reason, _)| *reason == why)
        .map_or(0, |(_, n)| *n)
}

#[test]
fn three_gateways_with_one_seed_are_all_linked() {
    let a = gateway("a", &[]);
    let b = gateway("b", &[a.address()]);
    let c = gateway("c", &[a.address()]);
    let took = wait_for(
        "all linked; the membership service reports b and c to each other",
        SOON,
        || a.linked() == ["b", "c"] && b.linked() == ["a", "c"] && c.linked() == ["a", "b"],
    );
    wait_for("all are live members", SOON, || {
        [&a, &b, &c]
            .iter()
            .all(|g| g.mesh.metrics().members_live == 2)
    });
    assert!(took < Duration::from_secs(5), "took {took:?}");
    let rtt = a.mesh.metrics().quic_rtt_us;
    assert!(rtt.count > 0 && rtt.p50 > 0);
}

#[test]
fn simultaneous_dials_result_in_one_link_per_pair() {
    let ports: Vec<SocketAddr> = (0..4)
        .map(|_| {
            UdpSocket::bind("127.0.0.1:0")
                .and_then(|socket| socket.local_addr())
                .expect("a free port")
        })
        .collect();
    let all: Vec<Gateway> = ports
        .iter()
        .enumerate()
        .map(|(i, listen)| {
            let mut net = net(&ports);
            net.listen = *listen;
            gateway_with(&format!("g{i}"), net)
        })
        .collect();
    let complete = || all.iter().all(|g| g.linked().len() == 3);
    wait_for("all are linked", SOON, complete);
    std::thread::sleep(Duration::from_secs(1));
    assert!(complete(), "the links are stable");
    let up_ms: Vec<u64> = all
        .iter()
        .flat_map(|g| g.mesh.metrics().links)
        .map(|link| link.up_ms)
        .collect();
    assert!(up_ms.iter().all(|ms| *ms > 250), "{up_ms:?}");
}

#[test]
fn another_secret_is_reported_by_both_sides() {
    let a = gateway("a", &[]);
    let mut other = net(&[a.address()]);
    other.secret = std::sync::Arc::from([7u8; 32]);
    let b = gateway_with("b", other);
    wait_for("both count it", SOON, || {
        dials_failed(&b.mesh.metrics(), LinkFailure::Secret) >= 2
            && refused(&a.mesh.metrics(), LinkFailure::Secret) >= 2
    });
    assert!(a.linked().is_empty() && b.linked().is_empty());
}

#[test]
fn another_hash_key_is_not_reported_as_another_secret() {
    let a = gateway("a", &[]);
    let (config, _seen) = config("b", &HashKey::new([9; 32]), Some(net(&[a.address()])));
    let b = start(config).expect("starts");
    wait_for("both count a mismatch", SOON, || {
        dials_failed(&b.metrics(), LinkFailure::Mismatch) >= 1
            && refused(&a.mesh.metrics(), LinkFailure::Mismatch) >= 1
    });
    assert_eq!(dials_failed(&b.metrics(), LinkFailure::Secret), 0);
    for mesh in [&a.mesh, &b] {
        assert_eq!(mesh.refusals()[0].1, covey_mesh::net::RefusalCause::HashKey);
    }
    assert!(a.linked().is_empty());
}

#[test]
fn a_seed_that_leads_to_this_gateway_is_ignored() {
    let relay = UdpSocket::bind("127.0.0.1:0").expect("a relay");
    let through = relay.local_addr().expect("an address");
    let a = gateway("a", &[through]);
    let inside = a.address();
    relay
        .set_read_timeout(Some(Duration::from_millis(100)))
        .expect("a timeout");
    // Two sockets, so that the gateway sees its own datagrams come from somewhere else.
    let far = UdpSocket::bind("127.0.0.1:0").expect("a relay");
    far.set_read_timeout(Some(Duration::from_millis(100)))
        .expect("a timeout");
    let (near_in, far_out) = (
        relay.try_clone().expect("clones"),
        far.try_clone().expect("clones"),
    );
    std::thread::spawn(move || forward(&near_in, &far_out, inside));
    std::thread::spawn(move || forward(&far, &relay, inside));
    wait_for("the gateway detects its own address", SOON, || {
        dials_failed(&a.mesh.metrics(), LinkFailure::OwnAddress) == 1
    });
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(
        dials_failed(&a.mesh.metrics(), LinkFailure::OwnAddress),
        1,
        "it is not dialled again soon"
    );
    assert!(a.linked().is_empty());
    wait_for("it is clean without peers", SOON, || {
        a.mesh.status().phase == Phase::Clean
    });
}

fn forward(from: &UdpSocket, to: &UdpSocket, target: SocketAddr) {
    let mut buffer = [0; 65_536];
    for _ in 0..200 {
        if let Ok(bytes) = from.recv(&mut buffer) {
            let _ = to.send_to(&buffer[..bytes], target);
        }
    }
}

#[test]
fn own_addresses_among_the_seeds_are_never_dialled() {
    let port = UdpSocket::bind("127.0.0.1:0")
        .and_then(|socket| socket.local_addr())
        .expect("a free port");
    let mut own = net(&[port]);
    own.listen = port;
    let a = gateway_with("a", own);
    std::thread::sleep(Duration::from_millis(500));
    assert_eq!(a.mesh.metrics().dials, 0);
    wait_for("it is clean without peers", SOON, || {
        a.mesh.status().phase == Phase::Clean
    });
}

#[test]
fn wildcards_cannot_be_advertised() {
    for (listen, advertise, is_configured) in [
        ("0.0.0.0:0", None, false),
        ("[::]:0", None, false),
        ("127.0.0.1:0", Some("0.0.0.0:7946"), true),
    ] {
        let mut wild = net(&[]);
        wild.listen = listen.parse().expect("an address");
        wild.advertise = advertise.map(|text| text.parse().expect("an address"));
        let (config, _seen) = config("a", &HashKey::ZERO, Some(wild));
        let Err(StartError::AdvertiseWildcard {
            is_configured: reported,
            ..
        }) = start(config)
        else {
            panic!("{listen} {advertise:?} must not start");
        };
        assert_eq!(reported, is_configured);
    }
}

#[test]
fn a_port_in_use_and_an_invalid_seed_are_reported_at_the_start() {
    let a = gateway("a", &[]);
    let mut taken = net(&[]);
    taken.listen = a.address();
    let (taken, _seen) = config("b", &HashKey::ZERO, Some(taken));
    let error = start(taken).err().expect("the port is in use");
    assert!(error.to_string().contains("is in use"), "{error}");
    let mut bad = net(&[]);
    bad.seeds = vec!["http://10.0.0.1".into()];
    let (bad, _seen) = config("b", &HashKey::ZERO, Some(bad));
    assert!(matches!(start(bad), Err(StartError::Seed { .. })));
}

#[test]
fn a_gateway_that_leaves_is_unlinked_immediately_and_linked_soon_after_its_restart() {
    let a = gateway("a", &[]);
    let b = gateway("b", &[a.address()]);
    wait_for("linked", SOON, || {
        a.linked() == ["b"] && b.linked() == ["a"]
    });
    let (port, first_replica_id) = (b.address(), b.mesh.replica_id());
    assert!(b.mesh.leave(Duration::from_secs(2)));
    wait_for("unlinked", Duration::from_secs(1), || a.linked().is_empty());
    drop(b);
    let mut again = net(&[a.address()]);
    again.listen = port;
    let b = gateway_with("b", again);
    let took = wait_for("linked again", Duration::from_secs(3), || {
        a.linked() == ["b"] && b.linked() == ["a"]
    });
    assert_ne!(b.mesh.replica_id(), first_replica_id);
    wait_for("a member again", SOON, || {
        a.mesh.metrics().members_live == 1
    });
    eprintln!("linked again after {took:?}");
}

#[test]
fn a_seed_that_starts_later_is_linked() {
    let port = UdpSocket::bind("127.0.0.1:0")
        .and_then(|socket| socket.local_addr())
        .expect("a free port");
    let a = gateway("a", &[port]);
    std::thread::sleep(Duration::from_millis(1_500));
    let mut late = net(&[]);
    late.listen = port;
    let b = gateway_with("b", late);
    wait_for("linked", SOON, || {
        a.linked() == ["b"] && b.linked() == ["a"]
    });
}

#[test]
fn an_unresolvable_seed_is_counted_and_does_not_delay_the_others() {
    let a = gateway("a", &[]);
    let mut mixed = net(&[a.address()]);
    mixed.seeds.insert(0, "no-such-host.invalid:7946".into());
    let b = gateway_with("b", mixed);
    wait_for("linked", SOON, || b.linked() == ["a"]);
    wait_for("counted", SOON, || {
        dials_failed(&b.mesh.metrics(), LinkFailure::Resolve) >= 1
    });
}

#[test]
fn two_gateways_with_the_same_name_report_it_and_both_work() {
    let a = gateway("same", &[]);
    let b = gateway("same", &[a.address()]);
    let c = gateway("c", &[a.address()]);
    let all = [&a, &b, &c];
    wait_for("all linked", SOON, || {
        all.iter().all(|gateway| gateway.linked().len() == 2)
    });
    wait_for("all are live members", SOON, || {
        all.iter()
            .all(|gateway| gateway.mesh.metrics().members_live == 2)
    });
    wait_for("both report it", SOON, || {
        a.mesh.status().shares_name && b.mesh.status().shares_name
    });
    wait_for("all clean and equal", SOON, || {
        let digest = a.mesh.status().digest.clone();
        digest.is_some()
            && all
                .iter()
                .all(|gateway| gateway.mesh.status().digest == digest)
    });
}
