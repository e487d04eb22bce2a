//! Hazards of events that remove placements: evictions remove none, and a cleared cache removes all, also with a delay.

use covey_crdt::keyspace::RESPONSES_MODEL;

use super::feed_fixtures::{ingest, mesh, op, read, removal, report, with};
use super::*;
use crate::subscriber::{FeedHealth, Role};

/// A mesh whose worker has reported two blocks.
fn with_two_blocks(names: &[&str]) -> Net {
    let mut net = mesh(names);
    (0..2).for_each(|position| read(&mut net, position));
    net
}

/// The engine removes one of its two blocks. Removing the second one clears its cache.
fn remove(net: &mut Net, block: u64) {
    let mut op = op(net, 2 + block);
    op.lanes[0].added.clear();
    op.lanes[0].removed = vec![removal(1_000 + block)];
    for nth in 0..net.nodes.len() {
        if net.nodes[nth].feed_role(&worker()).is_subscribed() {
            ingest(net, nth, op.clone());
        }
    }
}

fn place_in(net: &mut Net, model: &str) {
    let keyspace = Arc::new(Keyspace {
        model: ModelName::new(model).expect("a name"),
        ..Keyspace::clone(&keyspace())
    });
    let place = Local::Placement {
        worker: worker(),
        keyspace,
        incarnation: net.incarnation(0),
        chain: Arc::from([BlockHash(9)]),
        prompt_blocks: 0,
    };
    net.input(0, Input::Local(place));
}

/// Returns the models in which a node has placements.
fn models(net: &Net, nth: usize) -> Vec<&str> {
    let holders = net.nodes[nth].replica().holders();
    let placed = holders.filter(|(_, _, placed)| placed.blocks() > 0);
    let mut models: Vec<_> = placed.map(|(_, it, _)| it.model.as_str()).collect();
    models.sort_unstable();
    models
}

#[test]
fn events_that_lack_a_placement_do_not_remove_it_i13() {
    let mut net = with_two_blocks(&["a", "b"]);
    net.place(0, [1, 2, 3]);
    remove(&mut net, 0);
    for _ in 0..10 {
        (0..2).for_each(|nth| report(&mut net, nth, FeedHealth::Exact));
        net.run(500);
    }
    assert_eq!((net.blocks(0), net.blocks(1)), (3, 3));
}

#[test]
fn a_cleared_cache_removes_the_placements_of_all_keyspaces_except_stored_responses() {
    let mut net = with_two_blocks(&["a", "b"]);
    for model in ["m", "without-events", RESPONSES_MODEL] {
        place_in(&mut net, model);
    }
    net.run(100);
    assert_eq!(models(&net, 1).len(), 3);
    (0..2).for_each(|block| remove(&mut net, block));
    net.run(10);
    (0..2).for_each(|nth| assert_eq!(models(&net, nth), [RESPONSES_MODEL]));
}

#[test]
fn a_cache_clear_removes_only_earlier_placements_although_the_publishers_wall_clock_is_wrong() {
    let mut net = with_two_blocks(&["a", "b", "c"]);
    let (publisher, other) = (with(&net, Role::Publisher)[0], with(&net, Role::Off)[0]);
    net.place(other, [1, 2, 3]);
    net.offsets_ms[publisher] = 60_000;
    net.run(100);
    (0..2).for_each(|block| remove(&mut net, block));
    net.run(100);
    net.place(other, [4]);
    net.run(1_000);
    assert_eq!((net.blocks(publisher), net.blocks(other)), (1, 1));
}
