//! A node and its successor, without a network.

use std::fmt::Write as _;
use std::sync::Arc;

use covey_crdt::hash::BlockHash;
use covey_crdt::id::{BootId, GatewayName, Incarnation, ModelName};
use covey_crdt::keyspace::{HashKeyId, Keyspace, Unit};

use super::*;
use crate::input::{Input, Local};
use crate::limits::{JOIN_ALONE_AFTER, Sizes};
use crate::node::NodeConfig;
use crate::phase::Phase;
use crate::time::millis;

const WALL_MS: u64 = 1_800_000_000_000;

fn node(number: u128, expect_peers: bool) -> Node {
    let config = NodeConfig {
        expect_peers,
        ..NodeConfig::new(GatewayName::new("a").expect("a name"))
    };
    let mut node = Node::new(
        config,
        ReplicaId::new(WALL_MS, number),
        1,
        MonoTime::default(),
        WallMs(WALL_MS),
    );
    // One worker in each section.
    node.set_sizes(Sizes {
        reply_bytes: 1,
        ..Sizes::default()
    });
    node
}

fn handle(node: &mut Node, ms: u64, input: Input) {
    node.handle(MonoTime::from_ms(ms), WallMs(WALL_MS + ms), input);
}

fn worker(name: &str) -> WorkerId {
    WorkerId::new(name, 0).expect("a name")
}

fn probed(name: &str, boot_id: &str) -> Input {
    Input::Local(Local::Probed {
        worker: worker(name),
        started_at: Incarnation::unknown(),
        boot_id: BootId::new(boot_id).expect("a boot ID"),
        capacity_tokens: Some(1_000),
    })
}

fn placed(name: &str, chain: &[u64]) -> Input {
    let model = ModelName::new("m").expect("a name");
    Input::Local(Local::Placement {
        worker: worker(name),
        keyspace: Arc::new(Keyspace::new(model, Unit::Tokens, 16, HashKeyId(0)).expect("a size")),
        incarnation: Incarnation::unknown().next(BootId::new("first").expect("a boot ID")),
        chain: chain.iter().copied().map(BlockHash).collect(),
        prompt_blocks: 0,
    })
}

/// Returns a node with two workers that share a prefix. One is drained.
fn saved_node() -> Node {
    let mut node = node(1, false);
    let drained = Input::Local(Local::Labelled {
        worker: worker("w1"),
        labels: vec!["drained".into()],
    });
    for input in [
        probed("w0", "first"),
        probed("w1", "first"),
        placed("w0", &[1, 2, 3]),
        placed("w1", &[1, 2, 4]),
        drained,
    ] {
        handle(&mut node, 0, input);
    }
    node
}

fn sections(node: &Node) -> Vec<Vec<u8>> {
    let mut save = node.start_save().expect("it has joined");
    std::iter::from_fn(|| (!save.is_complete()).then(|| node.save_section(&mut save))?).collect()
}

fn restore(node: &mut Node, ms: u64, sections: &[Vec<u8>]) -> Result<(), MalformedSection> {
    let (now, wall, mut restore) = (
        MonoTime::from_ms(ms),
        WallMs(WALL_MS + ms),
        Restore::default(),
    );
    sections
        .iter()
        .try_for_each(|section| node.restore_section(now, wall, &mut restore, section))
}

// A change of these bytes needs a new version in the file's first line. Upgraded gateways must still read the old one.
#[test]
fn the_sections_of_format_2_restore_state_and_vector() {
    let (saved, mut restored) = (saved_node(), node(2, false));
    let (sections, mut text) = (sections(&saved), String::new());
    for section in &sections {
        section
            .iter()
            .for_each(|byte| write!(text, "{byte:02x}").expect("text"));
        text.push('\n');
    }
    let golden = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/replica-2.txt");
    assert_eq!(text, std::fs::read_to_string(golden).expect("the file"));
    assert_eq!(restore(&mut restored, 0, &sections), Ok(()));
    assert_eq!((sections.len(), restored.phase()), (2, Phase::Clean));
    assert_eq!(restored.replica().expand(), saved.replica().expand());
    assert_eq!(restored.vector().hash(), saved.vector().hash());
}

#[test]
fn an_op_between_two_sections_is_not_counted_and_makes_the_successor_dirty() {
    let (mut saved, mut restored) = (saved_node(), node(2, false));
    let mut save = saved.start_save().expect("it has joined");
    let (first, seq) = (
        saved.save_section(&mut save),
        saved.vector().seq(saved.replica_id()),
    );
    handle(&mut saved, 0, placed("w0", &[7]));
    let sections: Vec<_> = first
        .into_iter()
        .chain(saved.save_section(&mut save))
        .collect();
    assert_eq!(restore(&mut restored, 0, &sections), Ok(()));
    assert_eq!(
        (restored.vector().seq(saved.replica_id()), restored.phase()),
        (seq, Phase::Dirty)
    );
}

#[test]
fn a_probe_that_started_before_the_merge_removes_the_coverage_of_a_restarted_engine() {
    let mut restored = node(2, false);
    assert_eq!(restore(&mut restored, 0, &sections(&saved_node())), Ok(()));
    handle(&mut restored, 1, probed("w0", "second"));
    handle(&mut restored, 1, probed("w1", "first"));
    let blocks = |name| {
        restored
            .replica()
            .totals(&worker(name))
            .map(|totals| totals.blocks)
    };
    assert_eq!((blocks("w0"), blocks("w1")), (Some(0), Some(3)));
}

#[test]
fn saved_workers_outlast_a_long_failure_of_discovery() {
    let mut restored = node(2, false);
    assert_eq!(restore(&mut restored, 0, &sections(&saved_node())), Ok(()));
    for minute in 0..180 {
        handle(&mut restored, minute * 60_000, Input::Elapsed);
    }
    assert_eq!(restored.replica().counts().workers, 2);
}

#[test]
fn a_long_merge_does_not_use_up_the_time_for_finding_peers() {
    let mut restored = node(2, true);
    assert_eq!(
        restore(
            &mut restored,
            2 * millis(JOIN_ALONE_AFTER),
            &sections(&saved_node())
        ),
        Ok(())
    );
    handle(
        &mut restored,
        2 * millis(JOIN_ALONE_AFTER) + 200,
        Input::Elapsed,
    );
    assert_eq!(restored.phase(), Phase::Joining);
    assert!(restored.start_save().is_none());
}

#[test]
fn a_restored_node_continues_the_saved_time_even_if_its_clock_went_back() {
    let mut saved = saved_node();
    handle(&mut saved, 600_000, placed("w0", &[7]));
    let sections = sections(&saved);

    for (wall_ms, expected_ms) in [(900_000, 900_000), (0, 600_000)] {
        let mut restored = node(2, false);
        assert_eq!(restore(&mut restored, wall_ms, &sections), Ok(()));
        let time = restored.time(MonoTime::from_ms(wall_ms));
        assert_eq!(time.0, WALL_MS + expected_ms);
    }
}

#[test]
fn cut_sections_are_refused() {
    let sections = sections(&saved_node());
    let mut restored = node(2, false);
    for length in 0..sections[0].len() {
        let cut = [sections[0][..length].to_vec()];
        assert_eq!(restore(&mut restored, 0, &cut), Err(MalformedSection));
    }
    assert_eq!(restored.replica().counts().workers, 0);
}
