//! Decides whether the healthy gateways have converged after fault injection ends (I10).
//!
//! A plan can leave a minority of gateways permanently defective. Their state is not compared, and they must not
//! prevent the others from converging. Besides the replicas, the comparison covers the load and the pending prompts that each
//! gateway announces to its peers, the engines' boot IDs, and their *feeds*: their caches as replicated from KV events.

use std::collections::{BTreeMap, BTreeSet};

use covey_crdt::id::{ReplicaId, WorkerId};
use covey_crdt::stored::StoredKey;
use covey_mesh::input::{Load, counted_restarts};
use covey_mesh::limits::TIME_TOLERANCE;
use covey_mesh::node::Node;
use covey_mesh::status::Phase;
use covey_mesh::time::millis;

use super::history::WorkerHistory;
use super::process::ProcessChecker;
use super::scene::Scene;
use crate::check::invariants::LocalPending;
use crate::scenario::Defect;
use crate::world::hosts::{Host, running};
use crate::world::workers::Fleet;

/// The load that each peer puts on each worker.
type PeerLoads<'a> = BTreeMap<(ReplicaId, &'a WorkerId), Load>;
/// A running gateway.
type Gateway<'a> = (&'a Host, &'a Node);

/// Fails with the first reason why the healthy gateways have not converged.
pub(crate) fn compare(
    scene: Scene,
    processes: &[ProcessChecker],
    history: &WorkerHistory,
) -> Result<(), String> {
    let healthy: Vec<Gateway> = scene.healthy().collect();
    for (host, node) in &healthy {
        if node.phase() != Phase::Clean {
            return Err(format!("{} is {:?}", host.name, node.phase()));
        }
    }

    for pair in healthy.windows(2) {
        compare_replicas(scene, pair[0], pair[1])?;
    }
    for (host, node) in &healthy {
        compare_loads(scene, (host, node), &processes[host.index])?;
    }
    for (host, node) in &healthy {
        compare_pending(scene, (host, node), &processes[host.index])?;
    }

    if let Some(first) = healthy.first() {
        for worker in history.tracked(scene.fleet) {
            compare_boot_id(scene.fleet, *first, worker)?;
        }
    }
    history
        .tracked(scene.fleet)
        .try_for_each(|worker| compare_feeds(scene, worker))
}

fn compare_replicas(
    scene: Scene,
    (one_host, one): Gateway,
    (other_host, other): Gateway,
) -> Result<(), String> {
    let names = format!("{} and {}", one_host.name, other_host.name);
    let [one_ms, other_ms] =
        [one_host, other_host].map(|host| host.mesh_time(scene.timeline.now_us).0);
    let difference_ms = one_ms.abs_diff(other_ms);

    // No gateway can notice a difference that its round trip could explain.
    if difference_ms > millis(TIME_TOLERANCE).max(scene.links.network.longest_round_trip_ms()) {
        Err(format!(
            "the mesh times of {names} differ by {difference_ms} ms"
        ))
    } else if one.replica().digest() != other.replica().digest() {
        Err(format!("the digests of {names} differ"))
    } else if one.vector().hash() != other.vector().hash() {
        Err(format!("the vectors of {names} differ"))
    } else {
        Ok(())
    }
}

/// Fails unless a gateway has the current boot ID of a worker's engine.
fn compare_boot_id(fleet: &Fleet, (host, node): Gateway, worker: usize) -> Result<(), String> {
    let id = fleet.ids.get(worker);
    let record = node.replica().record(&id);
    let boot_id = record.map(|record| &record.incarnation.boot_id);

    // Without a start time, a restart may go unnoticed. `i16_restarts` checks those that must not.
    let is_current = if fleet.omits_start_time(worker) {
        boot_id.is_some_and(|boot_id| counted_restarts(boot_id.as_str()).is_some())
    } else {
        boot_id == Some(&fleet.boot_id(worker))
    };
    if is_current {
        return Ok(());
    }
    let name = &host.name;
    Err(format!("{name} recorded boot ID {boot_id:?} for {id}"))
}

/// Returns the replica IDs whose announcements may reach `observer` late, because they belong to permanently slow gateways.
fn slow_peers(scene: Scene, observer: ReplicaId) -> BTreeSet<ReplicaId> {
    let mut slow_peers = BTreeSet::new();
    for (host, node) in running(scene.hosts).filter(|(_, node)| node.replica_id() != observer) {
        if let Some(Defect::Slow { .. }) = scene.timeline.plan.defect(host.index) {
            slow_peers.insert(node.replica_id());

            // Include the gateway's previous replica ID, unless a clone is still using it.
            let is_unused = |previous: &ReplicaId| scene.links.users(*previous).next().is_none();
            slow_peers.extend(host.retired_replica_id.filter(is_unused));
        }
    }
    slow_peers
}

/// Compares the peer loads known to a healthy gateway with the loads that its peers announced. Loads from stopped or
/// unreachable peers must have been dropped. Loads from slow peers are ignored.
fn compare_loads(
    scene: Scene,
    (host, node): Gateway,
    process: &ProcessChecker,
) -> Result<(), String> {
    let mut expected = PeerLoads::new();
    for (other, peer) in scene.healthy_peers(node) {
        let loads = other.announced.nonzero_loads();
        expected.extend(loads.map(|(worker, load)| ((peer.replica_id(), worker), *load)));
    }

    let slow_peers = slow_peers(scene, node.replica_id());
    let mut seen = PeerLoads::new();
    for ((peer, worker), load) in &process.memory.peer_loads {
        if *load != Load::default() && !slow_peers.contains(peer) {
            seen.insert((*peer, worker), *load);
        }
    }
    if seen == expected {
        return Ok(());
    }

    let name = &host.name;
    let unexpected = describe_unmatched(scene, &seen, &expected);
    let missing = describe_unmatched(scene, &expected, &seen);
    Err(format!(
        "{name} recorded loads {unexpected:?}, but its peers announced {missing:?}"
    ))
}

/// Describes up to two entries of `loads` that are missing or different in `reference`.
fn describe_unmatched(scene: Scene, loads: &PeerLoads, reference: &PeerLoads) -> Vec<String> {
    let unmatched = loads
        .iter()
        .filter(|(key, load)| reference.get(*key) != Some(*load));
    let described = unmatched.take(2).map(|((peer, worker), load)| {
        let user = scene.links.users(*peer).next();
        let name = user.map_or("a retired replica ID", |user| {
            scene.hosts[user].name.as_str()
        });
        format!("{worker} of {name}: {load:?}")
    });
    described.collect()
}

/// Compares a healthy gateway's view of pending prompts with what its peers announced.
fn compare_pending(
    scene: Scene,
    (host, node): Gateway,
    process: &ProcessChecker,
) -> Result<(), String> {
    let name = &host.name;

    // All requests have ended, so a router must have withdrawn its load and prompts. Only abandoned prompts
    // may linger for a while, in case their clients retry.
    if host.router.is_some() {
        let load = host.announced.nonzero_loads().next();
        let pending = &host.announced.pending;
        let is_overdue =
            !pending.is_empty() && scene.timeline.now_us > process.keeps_pending_until_us;
        if load.is_some() || is_overdue {
            return Err(format!(
                "{name} announces requests that have ended: {load:?}, {pending:?}"
            ));
        }
    }

    // Expect the current sets from reachable peers, and nothing from any other peer.
    let seen = &process.memory.peer_pending;
    let empty = LocalPending::new();
    let mut expected: BTreeMap<_, _> = seen.peers().map(|peer| (peer, &empty)).collect();
    for (other, peer) in scene.healthy_peers(node) {
        expected.insert(peer.replica_id(), &other.announced.pending);
    }

    // Slow peers are exempt, because their announcements may still be on the way.
    let slow_peers = slow_peers(scene, node.replica_id());
    for (peer, announced) in expected {
        if !slow_peers.contains(&peer) && !seen.is_current(peer, announced) {
            return Err(format!(
                "{name} disagrees with {peer} about its pending prompts"
            ));
        }
    }
    Ok(())
}

/// Fails if a healthy gateway's feed of a worker has not caught up with the engine, or contains blocks that the engine does
/// not have. A feed's *position* counts the event batches applied.
fn compare_feeds(scene: Scene, worker: usize) -> Result<(), String> {
    let Some(feeds) = scene.feeds else {
        return Ok(());
    };
    let id = scene.fleet.ids.get(worker);
    let cache = feeds.cache(&id);
    let position = cache.position();
    let cached = cache
        .at(position)
        .expect("the cache should retain its current state");

    for (host, node) in scene.healthy() {
        let name = &host.name;
        let feed = node.replica().feed(&id);
        let Some(feed) = feed.filter(|feed| {
            feed.key.position == position
                && feed.is_last
                && !has_unpublished_generation(scene, worker, &feed.key)
        }) else {
            let progress = feed.map(|feed| (feed.key.generation, feed.key.position, feed.is_last));
            let subscribers = describe_subscribers(scene, worker);
            return Err(format!(
                "{name}: the feed of {id} is at {progress:?}, not at {position}; subscribers: {subscribers:?}"
            ));
        };

        for ((_, lane), set) in feed.lanes() {
            let mut blocks = set.blocks(node.replica().chains());
            if blocks.any(|block| !cached.contains(&(*lane, block))) {
                return Err(format!(
                    "{name} has blocks of {id} that the engine does not hold"
                ));
            }
        }
    }
    Ok(())
}

/// Returns whether a healthy gateway's subscriber has started a generation that has not reached `feed` yet. A standby
/// publishes it only after a delay, and the feed then starts over.
fn has_unpublished_generation(scene: Scene, worker: usize, feed: &StoredKey) -> bool {
    scene
        .healthy()
        .filter_map(|(host, _)| host.subscriptions.get(&worker)?.subscriber.key())
        .filter(|key| key.incarnation == feed.incarnation && !key.generation.is_first())
        .any(|key| key.generation > feed.generation)
}

/// Describes the role, health and position of each of a worker's subscribers.
fn describe_subscribers(scene: Scene, worker: usize) -> Vec<String> {
    let described = running(scene.hosts).filter_map(|(host, node)| {
        let subscriber = &host.subscriptions.get(&worker)?.subscriber;
        let role = node.feed_role(&scene.fleet.ids.get(worker));
        let health = subscriber.state().health;
        let key = subscriber.key().map(|key| (key.generation, key.position));
        Some(format!("{} {role:?} {health:?} {key:?}", host.name))
    });
    described.collect()
}
