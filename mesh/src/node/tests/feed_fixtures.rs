//! Fixtures for tests of feeds: the ops of an engine, and a mesh whose gateways read them.

use covey_crdt::lane::LaneId;
use covey_crdt::stored::{Added, Generation, Removed, StoredKey, StoredLane, StoredOp};

use super::*;
use crate::events::feed::{FeedHealth, FeedReport, Role};
use crate::limits::SETTLE_MS;

/// The addition of a prompt.
pub(super) fn prompt(blocks: impl IntoIterator<Item = u64>) -> Vec<Added> {
    let chain: Vec<_> = blocks.into_iter().map(BlockHash).collect();
    if chain.is_empty() {
        Vec::new()
    } else {
        vec![Added::of(&chain, 0)]
    }
}

/// The removal of a prompt of one block.
pub(super) fn removal(block: u64) -> Removed {
    Removed::of(&[BlockHash(block)], 0)
}

/// The op of an engine's batch `position`: it stores one block and removes the third last one.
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
        begins: position == 0,
        is_last: true,
        is_complete: true,
        layout: None,
        lanes: vec![lane],
    }
}

/// The first op of a generation. The state consists of these blocks.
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
        begins: true,
        is_last: true,
        is_complete: true,
        layout: None,
        lanes: vec![lane],
    }
}

/// A mesh in which all gateways can read the worker's events, after roles were assigned.
pub(super) fn mesh(names: &[&str]) -> Net {
    let mut net = Net::mesh(names);
    net.probe(0, "boot");
    let all: Vec<usize> = (0..names.len()).collect();
    read_events(&mut net, &all);
    net
}

fn read_events(net: &mut Net, nodes: &[usize]) {
    for nth in nodes {
        net.list_with_events(*nth, worker(), true);
    }
    net.run(SETTLE_MS + 1_000);
}

pub(super) fn with(net: &Net, role: Role) -> Vec<usize> {
    (0..net.nodes.len())
        .filter(|nth| net.nodes[*nth].feed_role(&worker()) == role)
        .collect()
}

pub(super) fn ingest(net: &mut Net, nth: usize, op: StoredOp) {
    net.input(nth, Input::Local(Local::FeedOp(Box::new(op))));
}

/// All gateways with a role read the batch.
pub(super) fn read(net: &mut Net, position: u64) {
    for nth in 0..net.nodes.len() {
        if net.nodes[nth].feed_role(&worker()).ingests() {
            let op = op(net, position);
            ingest(net, nth, op);
        }
    }
}

pub(super) fn position(net: &Net, nth: usize) -> Option<u64> {
    net.nodes[nth]
        .replica()
        .feed(&worker())
        .map(|state| state.key.position)
}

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

pub(super) fn restarts(net: &Net, nth: usize) -> usize {
    net.commands[nth]
        .iter()
        .filter(|command| matches!(command, FeedCommand::OpenGeneration { .. }))
        .count()
}

/// Sends all kinds of frames that concern feeds: ops, pulls, states, subscriber states.
pub(super) fn play(net: &mut Net) {
    let all: Vec<usize> = (0..net.nodes.len()).collect();
    read_events(net, &all);
    all.iter()
        .for_each(|nth| report(net, *nth, FeedHealth::Exact));
    (0..3).for_each(|position| read(net, position));
    net.run(1_500);
    net.cut(0, 1);
    (3..6).for_each(|position| read(net, position));
    net.run(50);
    net.link(0, 1);
    read(net, 6);
    net.run(1_000);
    for nth in &all {
        net.input(
            *nth,
            Input::Local(Local::RequestHandOff { worker: worker() }),
        );
        net.run(5);
        for giver in &all {
            let (to, state) = (net.replica_id(*nth), Some(Bytes::from_static(b"a state")));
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
