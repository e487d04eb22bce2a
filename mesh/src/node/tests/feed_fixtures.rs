//! Fixtures for feed tests: the ops that a simulated engine produces, and a mesh whose gateways subscribe to them.

use covey_crdt::lane::LaneId;
use covey_crdt::stored::{Added, Generation, Removed, StoredKey, StoredLane, StoredOp};

use super::*;
use crate::limits::SETTLE_TIME;
use crate::subscriber::{FeedHealth, FeedReport, Role};

/// Returns the additions that store a prompt with the given block hashes.
pub(super) fn prompt(blocks: impl IntoIterator<Item = u64>) -> Vec<Added> {
    let chain: Vec<_> = blocks.into_iter().map(BlockHash).collect();
    if chain.is_empty() {
        Vec::new()
    } else {
        vec![Added::from_suffix(&chain, 0)]
    }
}

/// Returns the removal of a single-block prompt.
pub(super) fn removal(block: u64) -> Removed {
    Removed::from_suffix(&[BlockHash(block)], 0)
}

/// Returns the op for the engine's batch number `position`, which stores one block and evicts the one stored three
/// batches earlier.
pub(super) fn op(net: &Net, position: u64) -> StoredOp {
    let added = prompt([1_000 + position]);
    let removed = if position >= 3 {
        vec![removal(1_000 + position - 3)]
    } else {
        Vec::new()
    };
    let key = StoredKey {
        incarnation: net.incarnation(0),
        generation: Generation::default(),
        position,
        part: 0,
    };
    let lane = StoredLane {
        keyspace: keyspace(),
        lane: LaneId::PLAIN,
        added,
        removed,
    };
    StoredOp {
        worker: worker(),
        key,
        resets_state: position == 0,
        is_last: true,
        is_complete: true,
        layout: None,
        lanes: vec![lane],
    }
}

/// Returns the first op of a generation, which resets the feed's state to `blocks`.
pub(super) fn begun(
    net: &Net,
    worker: WorkerId,
    generation: Generation,
    blocks: std::ops::Range<u64>,
) -> StoredOp {
    let key = StoredKey {
        incarnation: net.incarnation(0),
        generation,
        position: 0,
        part: 0,
    };
    let added = prompt(blocks);
    let lane = StoredLane {
        keyspace: keyspace(),
        lane: LaneId::PLAIN,
        added,
        removed: Vec::new(),
    };
    StoredOp {
        worker,
        key,
        resets_state: true,
        is_last: true,
        is_complete: true,
        layout: None,
        lanes: vec![lane],
    }
}

/// Creates a mesh in which every gateway can read the worker's KV events, and waits until roles are assigned.
pub(super) fn mesh(names: &[&str]) -> Net {
    let mut net = Net::mesh(names);
    net.probe(0, "boot");
    let all: Vec<usize> = (0..names.len()).collect();
    read_events(&mut net, &all);
    net
}

/// Gives `nodes` access to the worker's KV events, and waits until roles are assigned.
fn read_events(net: &mut Net, nodes: &[usize]) {
    for nth in nodes {
        net.list_with_events(*nth, worker(), true);
    }
    net.run(millis(SETTLE_TIME) + 1_000);
}

/// Returns the indices of the nodes that have `role` for the worker's feed.
pub(super) fn with(net: &Net, role: Role) -> Vec<usize> {
    (0..net.nodes.len())
        .filter(|nth| net.nodes[*nth].feed_role(&worker()) == role)
        .collect()
}

/// Passes an op to a node as if its subscriber had produced it.
pub(super) fn ingest(net: &mut Net, nth: usize, op: StoredOp) {
    net.input(nth, Input::Local(Local::FeedOp(Box::new(op))));
}

/// Passes batch number `position` to every subscribed node.
pub(super) fn read(net: &mut Net, position: u64) {
    for nth in 0..net.nodes.len() {
        if net.nodes[nth].feed_role(&worker()).is_subscribed() {
            let op = op(net, position);
            ingest(net, nth, op);
        }
    }
}

/// Returns the position of the worker's feed in a node's replica.
pub(super) fn position(net: &Net, nth: usize) -> Option<u64> {
    net.nodes[nth]
        .replica()
        .feed(&worker())
        .map(|state| state.key.position)
}

/// Reports the health of a node's subscriber.
pub(super) fn report(net: &mut Net, nth: usize, health: FeedHealth) {
    let report = FeedReport {
        health,
        ..FeedReport::default()
    };
    net.input(
        nth,
        Input::Local(Local::FeedReport {
            worker: worker(),
            report,
        }),
    );
}

/// Returns how often a node asked its subscriber to open a new generation.
pub(super) fn restarts(net: &Net, nth: usize) -> usize {
    net.commands[nth]
        .iter()
        .filter(|command| matches!(command, FeedCommand::OpenGeneration { .. }))
        .count()
}

/// Makes the nodes send every kind of feed-related frame: ops, pulls, feed states and subscriber states.
pub(super) fn play(net: &mut Net) {
    let all: Vec<usize> = (0..net.nodes.len()).collect();
    read_events(net, &all);
    all.iter()
        .for_each(|nth| report(net, *nth, FeedHealth::Exact));
    (0..3).for_each(|position| read(net, position));
    net.run(1_500);

    // Break a link for a few batches, so that the missed ops have to be pulled.
    net.cut(0, 1);
    (3..6).for_each(|position| read(net, position));
    net.run(50);
    net.link(0, 1);
    read(net, 6);
    net.run(1_000);

    // Hand off a subscriber state to each node.
    for nth in &all {
        net.input(
            *nth,
            Input::Local(Local::RequestHandOff { worker: worker() }),
        );
        net.run(5);
        for giver in &all {
            let to = net.replica_id(*nth);
            let state = Some(Bytes::from_static(b"a state"));
            net.input(
                *giver,
                Input::Local(Local::HandOff {
                    to,
                    worker: worker(),
                    state,
                }),
            );
        }
    }
    net.run(500);
}
