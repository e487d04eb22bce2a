//! Repair sessions: the receiver ends with at least the donor's state, for all sizes of messages and all ops that both
//! replicas apply in the meantime.

use std::collections::BTreeMap;

use covey_crdt::change::{BlockRef, Change, RunId};
use covey_crdt::codec::{
    decode_chunks, decode_reply, decode_request, encode_chunks, encode_reply, encode_request,
};
use covey_crdt::repair::{DonorResponse, MergeError, ReplySizes, Walk, WalkSizes};
use covey_crdt::replica::{Expanded, Replica};
use covey_crdt::timestamp::LruRank;
use proptest::prelude::*;

use crate::generate::{self, CUT_3, History, LONG, LONG_CLONED, TIGHT, TIGHT_CLONED, timestamp};
use crate::hazards::{apply, capacity_of, placement_of};
use crate::reference::{Entry, expected};
use crate::run::{Subject, Way, check_growth, check_state, parents};

/// Parameters of a session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sizes {
    reply: ReplySizes,
    walk: WalkSizes,
    salt: u64,
    /// Replies to one request.
    pub(crate) replies: usize,
}

fn sizes() -> impl Strategy<Value = Sizes> {
    let bytes = || prop_oneof![Just(1usize), 1..300usize, Just(4_096), Just(1 << 20)];
    let walk = (
        prop_oneof![Just(1usize), 1..4usize, Just(1_024)],
        bytes(),
        bytes(),
    );
    let buckets = (
        prop_oneof![Just(1usize), 1..4usize, Just(32)],
        prop_oneof![Just(1usize), 1..4usize, Just(128)],
    );
    (bytes(), walk, buckets, any::<u64>(), 1..4usize).prop_map(
        |(bytes, walk, buckets, salt, replies)| {
            let (window_workers, request_bytes, reply_bytes) = walk;
            let (bucket_segments, buckets) = buckets;
            let walk = WalkSizes {
                window_workers,
                request_bytes,
                reply_bytes,
            };
            Sizes {
                reply: ReplySizes {
                    bucket_segments,
                    buckets,
                    bytes,
                },
                walk,
                salt,
                replies,
            }
        },
    )
}

pub(crate) const REPLY_BYTES: usize = 96 * 1024;

pub(crate) const USUAL: Sizes = Sizes {
    reply: ReplySizes {
        bucket_segments: 16,
        buckets: 128,
        bytes: REPLY_BYTES,
    },
    walk: WalkSizes {
        window_workers: 1_024,
        request_bytes: REPLY_BYTES,
        reply_bytes: 4 * REPLY_BYTES,
    },
    salt: 7,
    replies: 4,
};

/// Traffic of a session.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cost {
    pub(crate) round_trips: usize,
    pub(crate) request_bytes: usize,
    pub(crate) reply_bytes: usize,
    pub(crate) chunk_bytes: usize,
    pub(crate) segments: usize,
    new_segments: usize,
}

impl Cost {
    pub(crate) const fn bytes(&self) -> usize {
        self.request_bytes + self.reply_bytes
    }
}

struct Session {
    sizes: Sizes,
    walk: Walk,
    kept: Vec<BlockRef>,
    sent: BTreeMap<RunId, u32>,
    cost: Cost,
}

impl Session {
    fn new(sizes: Sizes) -> Self {
        let (kept, sent) = (Vec::new(), BTreeMap::new());
        Self {
            sizes,
            walk: Walk::new(sizes.salt, sizes.walk),
            kept,
            sent,
            cost: Cost::default(),
        }
    }

    /// Sends one request and merges its replies. `between` runs while the first reply is in flight.
    fn step(
        &mut self,
        donor: &mut Replica,
        receiver: &mut Replica,
        between: impl FnOnce(&mut Replica, &mut Replica),
    ) {
        assert!(
            self.cost.round_trips < 3_000,
            "the session makes no progress"
        );
        let request = self.walk.request(receiver);
        let bytes = encode_request(&request);
        let max = 12 * self.sizes.walk.window_workers + 2 * self.sizes.walk.request_bytes + 700;
        assert!(bytes.len() <= max, "a request of {} bytes", bytes.len());
        self.cost.round_trips += 1;
        self.cost.request_bytes += bytes.len();
        let mut rest = decode_request(&bytes).expect("valid bytes");
        assert_eq!(rest, request);
        let mut between = Some(between);
        for _ in 0..self.sizes.replies {
            // A run that was freed or cut can get blocks that were not sent.
            for change in donor.take_changes() {
                if let Change::RunFreed { run } = change {
                    self.sent.remove(&run);
                } else if let Change::Run { run, start, hashes } = change {
                    self.sent
                        .entry(run)
                        .and_modify(|depth| *depth = (start + hashes.len() as u32).min(*depth));
                }
            }
            let answer = donor.reply(&rest, self.sizes.reply, &|run| {
                self.sent.get(&run).copied().unwrap_or(0)
            });
            self.sent
                .extend(answer.chunks.iter().map(|(end, _)| (end.run, end.depth)));
            if let Some(between) = between.take() {
                between(donor, receiver);
            }
            self.merge(receiver, &answer);
            let Some(next) = answer.rest else { break };
            rest = next;
        }
    }

    fn merge(&mut self, receiver: &mut Replica, answer: &DonorResponse) {
        let reply = encode_reply(&answer.reply);
        let chunks = encode_chunks(answer.chunks.iter().map(|(_, chunk)| chunk));
        // The budget, and at most one chunk, one row and the names in it, or the holders of one worker.
        let max = 2 * self.sizes.reply.bytes + 2_048;
        assert!(
            reply.len() <= max,
            "a reply of {} bytes for a budget of {}",
            reply.len(),
            self.sizes.reply.bytes
        );
        let max = self.sizes.reply.bytes.saturating_add(2 * 8 * 4_112);
        assert!(chunks.len() <= max, "{} bytes of chunks", chunks.len());
        for chunk in decode_chunks(&chunks).expect("valid bytes") {
            self.kept.push(
                receiver
                    .insert_chunk(&chunk)
                    .expect("short enough")
                    .expect("its base is stored"),
            );
        }
        let decoded = decode_reply(&reply).expect("valid bytes");
        assert_eq!(decoded, answer.reply);
        let merged = self
            .walk
            .merge(receiver, decoded)
            .expect("it answers the request and its chains are stored");
        self.cost.reply_bytes += reply.len();
        self.cost.chunk_bytes += chunks.len();
        self.cost.segments += merged.segments as usize;
        self.cost.new_segments += merged.new_segments as usize;
    }

    fn finish(self, receiver: &mut Replica) -> Cost {
        self.kept.into_iter().for_each(|end| receiver.release(end));
        self.cost
    }
}

/// Runs a session between replicas that do not change otherwise.
pub(crate) fn join(receiver: &mut Replica, donor: &Replica, sizes: Sizes) -> Cost {
    let mut donor = donor.clone();
    let _ = donor.take_changes();
    let mut session = Session::new(sizes);
    while !session.walk.is_done() {
        session.step(&mut donor, receiver, |_, _| {});
    }
    assert!(receiver.is_consistent());
    session.finish(receiver)
}

/// Runs a session with small replies.
pub(crate) fn session(receiver: &mut Replica, donor: &Replica, bytes: usize) {
    join(
        receiver,
        donor,
        Sizes {
            reply: ReplySizes {
                bytes,
                ..USUAL.reply
            },
            ..USUAL
        },
    );
}

/// Returns the entries that `owners` assigns to replica `nth`.
fn share(history: &History, owners: &[u8], nth: u8) -> Vec<Entry> {
    let is_own = |at: usize| owners[at % owners.len()] >> nth & 1 == 1;
    history
        .entries
        .iter()
        .enumerate()
        .filter(|(at, _)| is_own(*at))
        .map(|(_, entry)| entry.clone())
        .collect()
}

fn replica_of(entries: &[Entry]) -> Replica {
    let mut replica = Replica::default();
    entries.iter().for_each(|entry| apply(&mut replica, entry));
    replica
}

fn joined(receiver: &Replica, donor: &Replica, sizes: Sizes) -> Replica {
    let mut receiver = receiver.clone();
    join(&mut receiver, donor, sizes);
    receiver
}

/// Whole replicas are a lattice: joining is idempotent, commutative and associative, and equals applying all ops.
fn replicas_are_a_lattice(history: &History, owners: &[u8], sizes: &[Sizes; 4]) {
    let ops: Vec<_> = (0..3).map(|nth| share(history, owners, nth)).collect();
    let [a, b, c] = [0, 1, 2].map(|nth| replica_of(&ops[nth]));
    let same = |one: &Replica, other: &Replica| {
        assert_eq!(one.expand(), other.expand());
        assert_eq!(one.digest(), other.digest());
    };
    same(&joined(&a, &a, sizes[0]), &a);
    let ab = joined(&a, &b, sizes[0]);
    same(&ab, &joined(&b, &a, sizes[1]));
    assert_eq!(
        ab.expand(),
        expected(&[ops[0].clone(), ops[1].clone()].concat())
    );
    let abc = joined(&ab, &c, sizes[2]);
    same(&abc, &joined(&a, &joined(&b, &c, sizes[1]), sizes[0]));
    assert_eq!(abc.expand(), expected(&ops.concat()));
    let mut new = Replica::default();
    join(&mut new, &abc, sizes[2]);
    same(&new, &abc);
    assert_eq!(
        join(&mut new, &abc, sizes[3]).segments,
        0,
        "an equal replica receives no segments"
    );
}

/// Checks that a state contains nothing beyond the state after all ops.
fn check_within(state: &Expanded, whole: &Expanded) {
    for (key, (watermark, blocks)) in &state.coverage {
        let is_present =
            whole.records[&key.worker].incarnation == state.records[&key.worker].incarnation;
        let Some((final_watermark, final_blocks)) = whole.coverage.get(key).filter(|_| is_present)
        else {
            continue;
        };
        assert!(watermark <= final_watermark, "a watermark that no op sets");
        for (path, (timestamp, depth)) in blocks {
            let is_kept = final_blocks
                .get(path)
                .is_some_and(|(latest, _)| latest >= timestamp);
            let is_cut = LruRank {
                timestamp: *timestamp,
                depth: *depth,
            } <= *final_watermark;
            assert!(is_kept || is_cut, "a block that no op places");
        }
    }
}

/// Both replicas apply ops during the session. At the end, the receiver has the state that the donor had at the start.
fn both_change_during_the_session(history: &History, owners: &[u8], pace: &[u8], sizes: Sizes) {
    let (early, late): (Vec<_>, Vec<_>) = history
        .entries
        .iter()
        .enumerate()
        .partition(|(at, _)| owners[at % owners.len()] & 1 == 1);
    let [early, late] = [early, late].map(|side| {
        side.into_iter()
            .map(|(_, entry)| entry.clone())
            .collect::<Vec<_>>()
    });
    let (parents, whole) = (parents(&history.entries), expected(&history.entries));
    let mut donor = replica_of(&early);
    let mut receiver = replica_of(&share(history, owners, 1));
    let at_start = donor.clone();
    let mut session = Session::new(sizes);
    let (mut to_donor, mut to_receiver) = (late.iter(), late.iter().rev());
    for nth in 0.. {
        if session.walk.is_done() {
            break;
        }
        let steps = usize::from(pace[nth % pace.len()]);
        let before = receiver.expand();
        session.step(&mut donor, &mut receiver, |donor, receiver| {
            to_donor
                .by_ref()
                .take(steps)
                .for_each(|entry| apply(donor, entry));
            to_receiver
                .by_ref()
                .take(steps / 2)
                .for_each(|entry| apply(receiver, entry));
        });
        to_donor
            .by_ref()
            .take(steps)
            .for_each(|entry| apply(&mut donor, entry));
        let after = receiver.expand();
        assert!(receiver.is_consistent());
        check_state(&after, &parents);
        check_growth(&before, &after);
        check_within(&after, &whole);
    }
    session.finish(&mut receiver);
    assert_eq!(
        joined(&receiver, &at_start, USUAL).digest(),
        receiver.digest(),
        "it has the donor's state at the start"
    );
    late.iter().for_each(|entry| apply(&mut receiver, entry));
    let ops: Vec<Entry> = [early, late, share(history, owners, 1)].concat();
    assert_eq!(receiver.expand(), expected(&ops));
}

fn owners() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(0u8..8, 64)
}

fn pace() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(0u8..3, 8)
}

fn four_sizes() -> impl Strategy<Value = [Sizes; 4]> {
    [sizes(), sizes(), sizes(), sizes()]
}

macro_rules! lattice_tests {
    ($($name:ident, $shape:expr;)*) => {
        sweep! {
            cases = 400;
            $(fn $name(history in generate::history($shape), owners in owners(), sizes in four_sizes()) {
                replicas_are_a_lattice(&history, &owners, &sizes);
            })*
        }
    };
}

lattice_tests! {
    replicas_with_tight_caches_are_a_lattice, TIGHT;
    replicas_with_long_chains_are_a_lattice, LONG;
    replicas_with_aliased_chains_are_a_lattice, CUT_3;
    p12_replicas_with_reused_timestamps_are_a_lattice, TIGHT_CLONED;
    p12_replicas_with_long_chains_and_reused_timestamps_are_a_lattice, LONG_CLONED;
}

macro_rules! change_tests {
    ($($name:ident, $shape:expr;)*) => {
        sweep! {
            cases = 500;
            $(fn $name(history in generate::history($shape), owners in owners(), pace in pace(), sizes in sizes()) {
                both_change_during_the_session(&history, &owners, &pace, sizes);
            })*
        }
    };
}

change_tests! {
    changes_during_a_session_lose_nothing_in_tight_caches, TIGHT;
    changes_during_a_session_lose_nothing_of_long_chains, LONG;
    p12_changes_during_a_session_lose_no_reused_timestamps, TIGHT_CLONED;
}

proptest! {
    #[test]
    fn a_reply_without_its_chain_content_changes_nothing(history in generate::history(TIGHT)) {
        let (donor, mut receiver) = (replica_of(&history.entries), Replica::default());
        let mut walk = Walk::new(1, USUAL.walk);
        let answer = donor.reply(&walk.request(&receiver), USUAL.reply, &|_| 0);
        let before = walk.request(&receiver);
        match walk.merge(&mut receiver, answer.reply) {
            Ok(merged) => prop_assert_eq!(merged.segments, 0),
            Err(error) => {
                prop_assert!(matches!(error, MergeError::Unresolved(_)) && !answer.chunks.is_empty());
                prop_assert_eq!(receiver.digest(), Replica::default().digest());
                prop_assert_eq!(walk.request(&receiver), before, "the request remains open");
            }
        }
    }
}

/// The first reply ends inside a holder. Its worker restarts before the second one.
#[test]
fn a_worker_that_restarts_between_two_replies_reaches_the_receiver() {
    let sizes = Sizes {
        reply: ReplySizes {
            bytes: 1,
            ..USUAL.reply
        },
        replies: 1,
        ..USUAL
    };
    let mut donor = replica_of(&[placement_of(1, &[1], timestamp(1, 0, 1))]);
    let (mut receiver, mut session) = (Replica::default(), Session::new(sizes));
    session.step(&mut donor, &mut receiver, |donor, _| {
        apply(donor, &capacity_of(3, 9, timestamp(2, 0, 1)))
    });
    assert!(!session.walk.is_done() && receiver.digest() != donor.digest());
    while !session.walk.is_done() {
        session.step(&mut donor, &mut receiver, |_, _| {});
    }
    session.finish(&mut receiver);
    assert_eq!(receiver.digest(), donor.digest());
}

/// A chain of several runs exceeds the budget: its content is sent in several replies.
#[test]
fn content_beyond_the_budget_follows_in_later_replies() {
    let donor = replica_of(&crate::hazards::several_long_chains());
    let mut receiver = Replica::default();
    let sizes = Sizes {
        reply: ReplySizes {
            bytes: 8_192,
            ..USUAL.reply
        },
        ..USUAL
    };
    let cost = join(&mut receiver, &donor, sizes);
    assert_eq!(receiver.digest(), donor.digest());
    assert!(
        cost.chunk_bytes >= 8 * 9_000 / 2 && cost.chunk_bytes <= 8 * 11_000,
        "{cost:?}"
    );
}

/// The runs of two replicas depend on the order of insertion. Their replies do not.
#[test]
fn replicas_with_different_runs_send_equal_replies() {
    let all: Vec<Entry> = crate::hazards::several_long_chains();
    let (mut one, mut other) = (Subject::new(&all), Subject::new(&all));
    for entry in &all {
        let _ = one.deliver(entry, Way::Whole);
    }
    for entry in all.iter().rev() {
        let _ = other.deliver(entry, Way::Missing);
    }
    let request = Walk::new(1, USUAL.walk).request(&Replica::default());
    let sizes = ReplySizes {
        bytes: usize::MAX,
        ..USUAL.reply
    };
    let [one, other] =
        [&one.replica, &other.replica].map(|replica| replica.reply(&request, sizes, &|_| 0).reply);
    assert_eq!(one, other);
}
