//! Replication over real links: all gateways receive all data, and their digests are equal.

use std::sync::Arc;
use std::time::{Duration, Instant};

use covey_crdt::change::Change;
use covey_crdt::hash::BlockHash;
use covey_crdt::id::{BootId, Incarnation, ModelName, WorkerId};
use covey_crdt::keyspace::{HashKeyId, Keyspace, Unit};
use covey_mesh::class::Class;
use covey_mesh::input::{Load, Local};
use covey_mesh::status::Phase;
use covey_mesh_net::derive_hash_key;

use crate::support::{
    DEADLINE, Gateway, SECRET, free_address, gateway, gateway_with, let_run, net, try_gateway,
    wait_for,
};

fn worker() -> WorkerId {
    WorkerId::new("w1", 0).expect("a name")
}

fn boot_id() -> BootId {
    BootId::new("boot-1").expect("a boot ID")
}

fn key_id() -> HashKeyId {
    derive_hash_key(&SECRET).id()
}

fn add_worker(gateway: &Gateway) {
    let probed = Local::Probed {
        worker: worker(),
        started_at: Incarnation::unknown(),
        boot_id: boot_id(),
        capacity_tokens: Some(1 << 20),
    };
    assert!(gateway.mesh.submit(probed));
}

fn place(gateway: &Gateway, first: u64, blocks: u64) {
    let keyspace = Keyspace::new(
        ModelName::new("m").expect("a name"),
        Unit::Bytes,
        256,
        key_id(),
    )
    .expect("a keyspace");
    let chain: Vec<BlockHash> = (first..first + blocks).map(BlockHash).collect();
    let local = Local::Placement {
        worker: worker(),
        keyspace: Arc::new(keyspace),
        incarnation: Incarnation::unknown().next(boot_id()),
        chain: chain.into(),
        prompt_blocks: 0,
    };
    assert!(gateway.mesh.submit(local));
}

/// Returns the number of blocks that a host has received as covered.
fn reached(gateway: &Gateway) -> u64 {
    let changes = gateway.seen.changes.lock();
    let mut reach = std::collections::BTreeMap::new();
    for change in changes.iter() {
        if let Change::CoveredPrefix {
            slot,
            run,
            after: blocks,
            ..
        } = change
        {
            reach.insert((*slot, *run), u64::from(*blocks));
        }
    }
    reach.values().sum()
}

fn agree(all: &[&Gateway]) -> bool {
    let first = all[0].mesh.status();
    first.digest.is_some()
        && all.iter().all(|gateway| {
            let status = gateway.mesh.status();
            status.phase == Phase::Clean
                && status.digest == first.digest
                && status.vector == first.vector
        })
}

#[test]
fn placements_reach_all_gateways_and_their_digests_are_equal() {
    let a = gateway("a", &[]);
    let b = gateway("b", &[a.address()]);
    // b and c are linked because the membership service reports them to each other.
    let c = gateway("c", &[a.address()]);
    let all = [&a, &b, &c];
    wait_for("all linked and clean", || {
        all.iter().all(|g| g.linked().len() == 2) && agree(&all)
    });
    add_worker(&a);
    wait_for("the worker is on all gateways", || {
        all.iter().all(|g| g.mesh.status().workers == 1)
    });
    for first in 0..50 {
        place(&a, first * 1_000, 40);
        place(&b, first * 1_000 + 500, 40);
    }
    wait_for("all covered everywhere", || {
        all.iter().all(|g| reached(g) == 4_000)
    });
    wait_for("digests agree", || agree(&all));
    let propagation = c.mesh.counters().propagation_ms.quantiles();
    assert!(propagation.count >= 100, "{propagation:?}");
    let counters = c.mesh.counters();
    assert!(
        counters.frames_in.get(Class::Push) > 0
            && counters.frames_in.get(Class::Control) > 0
            && counters.bytes_in.get(Class::Push) > 4_000 * 8
    );
    let is_complete = |gateway: &Gateway| {
        let peers = &gateway.mesh.status().peers;
        peers
            .iter()
            .all(|peer| peer.linked && peer.rtt_us.is_some() && peer.member == Some(true))
    };
    wait_for("all peers are linked, measured and live", || {
        all.iter().all(|g| is_complete(g))
    });
}

#[test]
fn load_registers_reach_the_peers_and_expire_with_their_gateway() {
    let a = gateway("a", &[]);
    let b = gateway("b", &[a.address()]);
    wait_for("linked and clean", || {
        a.linked() == ["b"] && agree(&[&a, &b])
    });
    add_worker(&b);
    let load = Load {
        requests: 3,
        queued_tokens: 900,
        ..Load::default()
    };
    b.seen.load.lock().push((worker(), load));
    let replica_id = b.mesh.replica_id();
    let last = |seen: &Gateway| {
        let loads = seen.seen.loads.lock();
        loads
            .iter()
            .rev()
            .find(|(from, _, _)| *from == replica_id)
            .map(|(_, _, load)| *load)
    };
    wait_for("the load is there", || last(&a) == Some(Some(load)));
    *b.seen.pending.lock() = vec![(worker(), [BlockHash(7)].into())];
    let pending = || {
        let sets = a.seen.peer_pending.lock();
        sets.get(&(replica_id, worker())).map(|hashes| hashes.len())
    };
    wait_for("the pending prompt is there", || pending() == Some(1));
    b.mesh.shutdown();
    wait_for("and gone", || {
        last(&a) == Some(None) && pending() == Some(0)
    });
}

#[test]
fn a_restarted_gateway_has_the_whole_replica_again() {
    let a = gateway("a", &[]);
    let b = gateway("b", &[a.address()]);
    let mut c_net = net(&[a.address()]);
    let c = gateway_with("c", c_net.clone());
    c_net.listen = c.address();
    wait_for("clean", || c.linked().len() == 2 && agree(&[&a, &b, &c]));
    add_worker(&a);
    place(&a, 0, 500);
    wait_for("covered", || {
        [&a, &b, &c].iter().all(|g| reached(g) == 500) && agree(&[&a, &b, &c])
    });
    assert!(c.mesh.leave(DEADLINE));
    drop(c);
    wait_for("it has left", || {
        a.mesh
            .status()
            .peers
            .iter()
            .all(|peer| peer.name != "c" || peer.left || !peer.linked)
    });
    place(&b, 10_000, 100);
    let c = gateway_with("c", c_net);
    wait_for("clean again", || agree(&[&a, &b, &c]) && reached(&c) == 600);
}

#[test]
fn after_a_panic_the_replica_is_complete_again() {
    let a = gateway("a", &[]);
    let b = gateway("b", &[a.address()]);
    wait_for("clean", || a.linked() == ["b"] && agree(&[&a, &b]));
    add_worker(&a);
    place(&a, 0, 300);
    wait_for("covered", || reached(&b) == 300);
    b.seen.changes.lock().clear();
    b.panic();
    wait_for("clean again with everything", || {
        agree(&[&a, &b]) && reached(&b) == 300
    });
}

#[test]
fn gateways_of_another_cluster_are_refused_and_do_not_merge() {
    let a = gateway("a", &[]);
    let started = Instant::now();
    let b = try_gateway("b", Some(net(&[a.address()])), |config| {
        config.node.cluster = "other".into()
    })
    .expect("starts");
    let refused = |gateway: &Gateway| {
        let mesh_events = gateway.seen.mesh_events.lock();
        mesh_events.iter().any(|event| {
            matches!(
                event,
                covey_mesh::mesh_event::MeshEvent::OtherCluster { .. }
                    | covey_mesh::mesh_event::MeshEvent::RefusedBy { .. }
            )
        })
    };
    wait_for("refused on both sides", || refused(&a) && refused(&b));
    let_run(Duration::from_secs(2));
    let dials = b.mesh.counters().dials.get();
    assert!(
        dials <= 1 + started.elapsed().as_secs(),
        "a refused gateway backs off: {dials} dials"
    );
    assert_eq!(a.mesh.counters().members_live.get(), 0);
}

#[test]
fn two_meshes_that_were_started_separately_merge_when_they_are_linked() {
    let port = free_address();
    let a = gateway("a", &[port]);
    let b = gateway("b", &[]);
    for (gateway, first) in [(&a, 0), (&b, 10_000)] {
        wait_for("clean without peers", || {
            gateway.mesh.basic_status().phase == Phase::Clean
        });
        add_worker(gateway);
        place(gateway, first, 100);
        wait_for("placed", || reached(gateway) == 100);
    }
    let mut bridge = net(&[a.address(), b.address()]);
    bridge.listen = port;
    let c = gateway_with("c", bridge);
    let all = [&a, &b, &c];
    wait_for("merged", || {
        all.iter().all(|gateway| reached(gateway) == 200) && agree(&all)
    });
    assert_eq!(
        all.map(|gateway| gateway.mesh.counters().new_replica_ids.get()),
        [0; 3]
    );
}
