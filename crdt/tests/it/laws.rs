//! I1 to I5 and the lattice laws, for generated histories, orders, repetitions and ways of delivery.

use std::fmt::Debug;

use covey_crdt::lattice::{Lattice, Merged};
use covey_crdt::replica::Replica;
use covey_crdt::worker::WorkerRecord;
use proptest::prelude::*;

use crate::generate::{self, CUT_3, CUT_16, History, LONG, LONG_CLONED, TIGHT, TIGHT_CLONED};
use crate::reference::{Entry, expected};
use crate::run::{Schedule, Subject, check_growth, check_state, parents, schedule};

/// Applies the history and checks all laws after each op.
fn observe(history: &History, schedule: &Schedule) -> Replica {
    let parents = parents(&history.entries);
    let mut subject = Subject::new(&history.entries);
    let mut seen: Vec<Entry> = Vec::new();
    let mut before = subject.replica.expand();
    for (entry, way) in schedule.deliveries(&history.entries) {
        let digest = subject.replica.digest();
        let merged = subject.deliver(entry, way);
        seen.push(entry.clone());
        let after = subject.replica.expand();
        assert!(
            subject.replica.is_consistent(),
            "incremental digests and counts"
        );
        check_state(&after, &parents);
        check_growth(&before, &after);
        assert_eq!(
            merged == Merged::Changed,
            after != before,
            "Changed iff something changed: {entry:?}"
        );
        assert_eq!(
            subject.replica.digest() != digest,
            after != before,
            "digests differ iff states differ: {entry:?}"
        );
        assert_eq!(
            after,
            expected(&seen),
            "I2: the state is a function of the set of ops"
        );
        subject.reflect();
        before = after;
    }
    subject.release_all();
    subject.reflect();
    subject.replica
}

fn any_order_gives_the_same_bits(history: &History, one: &Schedule, other: &Schedule) {
    let (one, other) = (observe(history, one), observe(history, other));
    assert_eq!(one.expand(), other.expand(), "I1");
    assert_eq!(one.digest(), other.digest(), "I1");
    assert_eq!(one.expand(), expected(&history.entries), "I2");
}

sweep! {
    cases = 1_000;
    /// Intermediate cuts do not change the result.
    fn any_order_gives_the_same_bits_in_tight_caches(
        history in generate::history(TIGHT), one in schedule(), other in schedule(),
    ) {
        any_order_gives_the_same_bits(&history, &one, &other);
    }

    /// P12: paths that share a timestamp all survive.
    fn any_order_gives_the_same_bits_with_reused_timestamps(
        history in generate::history(TIGHT_CLONED), one in schedule(), other in schedule(),
    ) {
        any_order_gives_the_same_bits(&history, &one, &other);
    }

    fn any_order_gives_the_same_bits_with_hashes_cut_to_16_bits(
        history in generate::history(CUT_16), one in schedule(), other in schedule(),
    ) {
        any_order_gives_the_same_bits(&history, &one, &other);
    }

    fn any_order_gives_the_same_bits_with_hashes_cut_to_3_bits(
        history in generate::history(CUT_3), one in schedule(), other in schedule(),
    ) {
        any_order_gives_the_same_bits(&history, &one, &other);
    }
}

sweep! {
    cases = 600;
    fn any_order_gives_the_same_bits_with_long_chains(
        history in generate::history(LONG), one in schedule(), other in schedule(),
    ) {
        any_order_gives_the_same_bits(&history, &one, &other);
    }

    fn any_order_gives_the_same_bits_with_long_chains_and_reused_timestamps(
        history in generate::history(LONG_CLONED), one in schedule(), other in schedule(),
    ) {
        any_order_gives_the_same_bits(&history, &one, &other);
    }
}

/// Checks the laws of replicated values.
pub(crate) fn lattice_laws<L: Lattice + Debug>(a: &L, b: &L, c: &L) {
    let join = |one: &L, other: &L| {
        let mut joined = one.clone();
        let merged = joined.merge(other);
        assert_eq!(
            merged == Merged::Unchanged,
            joined == *one,
            "Unchanged iff unchanged: {one:?} ⊔ {other:?}"
        );
        joined
    };
    assert_eq!(join(a, a), *a, "idempotent");
    assert_eq!(join(a, b), join(b, a), "commutative");
    assert_eq!(join(&join(a, b), c), join(a, &join(b, c)), "associative");
    assert_eq!(join(&join(a, b), b), join(a, b), "absorbing");
}

fn record() -> impl Strategy<Value = WorkerRecord> {
    let capacity = prop::option::of(prop_oneof![0u64..4, Just(u64::MAX)]);
    let removed_at = prop::option::of(
        (0u64..3, 0u16..2, 0usize..2)
            .prop_map(|(ms, counter, replica_id)| generate::timestamp(ms, counter, replica_id)),
    );
    (
        0usize..7,
        capacity,
        prop::option::of((0u64..3, 0u16..2, 0usize..2)),
        removed_at,
    )
        .prop_map(
            |(incarnation, capacity_tokens, meta, removed_at)| WorkerRecord {
                removed_at,
                incarnation: generate::incarnation(incarnation),
                capacity_tokens,
                // A timestamp belongs to one update, so the metadata is a function of it.
                meta: meta.map(|(ms, counter, replica_id)| {
                    generate::meta(
                        generate::timestamp(ms, counter, replica_id),
                        (ms as u16 + counter) % 4,
                    )
                }),
            },
        )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]
    #[test]
    fn worker_records_are_a_lattice(a in record(), b in record(), c in record()) {
        lattice_laws(&a, &b, &c);
    }

    #[test]
    fn record_digests_differ_iff_records_differ(a in record(), b in record()) {
        let worker = generate::worker(0);
        prop_assert_eq!(a.digest(&worker) == b.digest(&worker), a == b);
    }
}
