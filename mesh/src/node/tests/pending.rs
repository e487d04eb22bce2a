//! Hazards of pending prompts: sets that outlive their writer, repeated sets, sets beyond their bounds.

use serde_bytes::ByteBuf;

use super::feed_faults::named;
use super::*;
use crate::input::{Load, Member, Register};
use crate::limits::{
    PENDING_BYTES_PER_FRAME, PENDING_HASHES_MAX, PENDING_HASHES_PER_WORKER_MAX, PUSH_DELAY,
};
use crate::wire::{Ops, PendingRow};

fn hashes(values: impl IntoIterator<Item = u64>) -> PendingHashes {
    values.into_iter().map(BlockHash).collect()
}

fn announce(net: &mut Net, values: impl IntoIterator<Item = u64>) {
    let sets = vec![(worker(), hashes(values))];
    net.input(0, Input::Local(Local::Pending(sets)));
    // A frame takes a millisecond.
    net.run(millis(PUSH_DELAY) + 2);
}

/// Returns the set of the first gateway, as the host of the second one has it.
fn seen(net: &Net) -> PendingHashes {
    let key = (1, net.replica_id(0), worker());
    net.pending.get(&key).cloned().unwrap_or_default()
}

/// Returns the sizes of all sets that hosts have.
fn sizes(net: &Net) -> impl Iterator<Item = usize> {
    net.pending.values().map(|hashes| hashes.len())
}

/// Returns the bytes of the hashes in each frame since the last call.
fn sent_bytes(net: &mut Net) -> Vec<usize> {
    let row = |row: &PendingRow| row.added.len() + row.removed.as_ref().map_or(0, |it| it.len());
    let frames = net.sent.drain(..).filter_map(|(_, _, message)| {
        let Message::Ops(ops) = message else {
            return None;
        };
        Some(ops.pending.iter().map(row).sum())
    });
    frames.collect()
}

#[test]
fn pending_prompts_count_only_while_their_writer_is_live_and_linked() {
    let mut net = Net::mesh(&["a", "b"]);
    announce(&mut net, [2, 1, 2]);
    assert_eq!(seen(&net), hashes([1, 2]));
    net.input(1, Input::Member(Member::Down(net.replica_id(0))));
    assert_eq!(seen(&net), hashes([]));
    announce(&mut net, [1, 2, 3]);
    assert_eq!(seen(&net), hashes([]));
    net.input(1, Input::Member(Member::Up(net.replica_id(0))));
    assert_eq!(seen(&net), hashes([1, 2, 3]));
    net.cut(0, 1);
    assert_eq!(seen(&net), hashes([]));
    announce(&mut net, [2, 3, 4]);
    net.link(0, 1);
    net.run(1_000);
    assert_eq!(seen(&net), hashes([2, 3, 4]));
    announce(&mut net, []);
    assert_eq!(seen(&net), hashes([]));
}

#[test]
fn named_registers_count_only_while_their_writer_is_live_and_linked() {
    let mut net = Net::mesh(&["a", "b"]);
    let write = |net: &mut Net, value: u8| {
        net.input(
            0,
            Input::Local(Local::Register(Register {
                name: "r".into(),
                value: [value].into(),
            })),
        );
        net.run(millis(PUSH_DELAY) + 2);
    };
    write(&mut net, 1);
    net.input(1, Input::Member(Member::Down(net.replica_id(0))));
    write(&mut net, 2);
    write(&mut net, 3);
    net.input(1, Input::Member(Member::Up(net.replica_id(0))));
    net.cut(0, 1);
    net.link(0, 1);
    net.run(1_000);
    let seen: Vec<_> = net
        .registers
        .iter()
        .map(|it| it.value.first().copied())
        .collect();
    assert_eq!(seen, [Some(1), None, Some(3), None, Some(3)]);
}

#[test]
fn only_changed_hashes_are_sent() {
    let mut net = Net::mesh(&["a", "b"]);
    announce(&mut net, 0..100);
    net.sent.clear();
    let load = Load {
        requests: 1,
        queued_tokens: 0,
        ..Load::default()
    };
    let worker = worker();
    net.input(0, Input::Local(Local::Load { worker, load }));
    announce(&mut net, 0..100);
    assert_eq!(sent_bytes(&mut net), [0], "only the load has changed");
    announce(&mut net, 4..104);
    assert_eq!(sent_bytes(&mut net), [8 * 8]);
    assert_eq!(seen(&net), hashes(4..104));
}

#[test]
fn a_peer_that_was_blocked_receives_only_the_latest_sets() {
    let mut net = Net::mesh(&["a", "b", "c"]);
    announce(&mut net, 0..10);
    net.input(0, Input::Link(Link::Blocked(net.replica_id(1))));
    (1..4).for_each(|first| announce(&mut net, first..first + 10));
    assert_eq!(seen(&net), hashes(0..10));
    net.sent.clear();
    net.input(0, Input::Link(Link::Writable(net.replica_id(1))));
    net.run(10);
    assert_eq!(seen(&net), hashes(3..13));
    assert_eq!(sent_bytes(&mut net), [6 * 8]);
}

#[test]
fn oversized_sets_are_cut_and_take_several_frames_i9() {
    let mut net = Net::mesh(&["a", "b"]);
    let sets = (0..40).map(|nth| (named(nth), hashes(0..300))).collect();
    net.input(0, Input::Local(Local::Pending(sets)));
    net.run(10);
    assert_eq!(sizes(&net).max(), Some(PENDING_HASHES_PER_WORKER_MAX));
    assert_eq!(sizes(&net).sum::<usize>(), PENDING_HASHES_MAX);
    let largest = sent_bytes(&mut net).into_iter().max();
    assert!(largest <= Some(PENDING_BYTES_PER_FRAME + 8 * PENDING_HASHES_PER_WORKER_MAX));
}

#[test]
fn a_peer_that_exceeds_a_bound_loses_its_link_i9() {
    let row = |nth, values: std::ops::Range<u64>| PendingRow {
        worker: named(nth).name().to_owned(),
        rank: 0,
        removed: Some(ByteBuf::new()),
        added: ByteBuf::from(values.flat_map(u64::to_le_bytes).collect::<Vec<_>>()),
    };
    let torn = PendingRow {
        added: ByteBuf::from([0; 7]),
        ..row(0, 0..0)
    };
    let cases = [
        (vec![row(0, 0..257)], 0),
        (vec![row(0, 0..256), row(0, 256..257)], 256),
        ((0..33).map(|nth| row(nth, 0..256)).collect(), 8_192),
        (vec![torn], 0),
    ];
    for (pending, accepted) in cases {
        let mut net = Net::mesh(&["a", "b"]);
        let ops = Ops {
            pending,
            ..Ops::default()
        };
        net.deliver(0, 1, &Message::Ops(Box::new(ops)));
        assert_eq!(sizes(&net).sum::<usize>(), accepted);
        assert_eq!(net.closed, [(1, net.replica_id(0))]);
    }
}
