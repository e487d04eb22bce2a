//! Mutants: mistakes that the simulator must find. Each has a switch at the place of the mistake.
//!
//! A mutant is active only in a build with the feature `mutants`, and there only in the thread that activated it. A gateway does
//! not compile with the feature ([`COMPILED_IN`]).
//!
//! Not here: the search for them (`covey-sim`). Each mutant violates an invariant.

use std::cell::Cell;

/// Whether this build contains mutants.
pub const COMPILED_IN: bool = cfg!(feature = "mutants");

macro_rules! mutants {
    ($($mutant:ident, $name:literal, $within:literal, $description:literal;)*) => {
        /// A deliberate bug that a test can activate.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Mutant {
            $(#[doc = $description] $mutant,)*
        }

        impl Mutant {
            /// Every mutant.
            pub const ALL: &[Self] = &[$(Self::$mutant,)*];

            /// Returns the columns of the table below.
            const fn row(self) -> (&'static str, u64, &'static str) {
                match self {
                    $(Self::$mutant => ($name, $within, $description),)*
                }
            }
        }
    };
}

mutants! {
    WatermarkOutlivesIncarnation, "watermark-outlives-incarnation", 20,
        "P1 off: the watermark of a holder survives a higher incarnation, so the state depends on the order of ops";
    PathsByAlias, "paths-by-alias", 30,
        "P2 off: a run is found by its first 64-bit hash, independent of the path before it, so two chains are merged into one";
    DirtyAtSessionEnd, "dirty-at-session-end", 60,
        "P4 off: a replica is marked dirty when a session ends, not from its first merged piece";
    PieceWithoutTarget, "piece-without-target", 60,
        "P5 off: the pieces of a dirty donor contain its vector but not its target, so the receiver is marked clean too early";
    TargetsKept, "targets-kept", 500,
        "P6 off: a dirty replica waits without limit for ops that were lost with their writer";
    MedianWithoutSelf, "median-without-self", 170,
        "P11 off: the clock median excludes the gateway itself, so one slow gateway silences two healthy ones";
    LateProbeBelieved, "late-probe-believed", 20,
        "P12 off: a probe that started before the incarnation was adopted can raise it with the old boot ID";
    NoPeriodicRepair, "no-periodic-repair", 0,
        "P13 off: a gateway starts repair sessions only if vectors or digests give a reason";
    VectorCutLocally, "vector-cut-locally", 500,
        "P14 off: gateways drop different vector entries, fetch them again and drop them again";
    OvertakenFeedContinues, "overtaken-feed-continues", 500,
        "P15 off: a publisher continues its generation although the replicated feed has a higher one";
    ClonedReplicaIdContinues, "cloned-replica-id-continues", 0,
        "P16 off: two processes with one replica ID both continue to use it";
    TimestampsKeyedAlone, "timestamps-keyed-alone", 0,
        "P16 off: of two paths with one timestamp, only the first to arrive is stored";
    TombstonesUncut, "tombstones-uncut", 500,
        "R5 off: tombstones of removed workers are never cut";
    RaisedContinues, "raised-continues", 2000,
        "R11 off: a subscriber continues its generation after the incarnation was raised by force, so the blocks are not published again";
    HeldOpsUnbounded, "held-ops-unbounded", 500,
        "I9: the buffer for ops from beyond the tolerance of the clock has no bound";
    CapacityGrows, "capacity-grows", 60,
        "capacity can grow within an incarnation: the last published value applies, not the smallest";
    HeldCounted, "held-counted", 40,
        "the vector counts held ops, so they are considered applied and never are";
    FutureSliceAccepted, "future-slice-accepted", 20,
        "rule (c) off: repair accepts timestamps and watermarks from beyond the tolerance of the clock";
    AdoptsVEnd, "adopts-v-end", 30,
        "a session adopts the vector that the donor has at its end, so ops that the donor applied during the session are lost";
    RestoresLastVector, "restores-last-vector", 200,
        "a warm restart adopts the vector of the last section, so ops that were applied during the save are lost";
    AdvertisesWhileDirty, "advertises-while-dirty", 20,
        "a dirty replica reports that it is clean and advertises its digest";
    LoadsDropped, "loads-dropped", 20,
        "load registers are never sent, so each gateway balances only its own requests";
    PendingKept, "pending-kept", 20,
        "the pending prompts of a peer are not withdrawn when it is lost, so they attract requests permanently";
    PendingUnbounded, "pending-unbounded", 40,
        "I9: the pending prompts of a gateway are bounded for each worker, but not in total";
    TrimmedUnsaid, "trimmed-unsaid", 20,
        "a pull for ops that are no longer retained is not answered, so no session starts";
    StepBackIgnored, "step-back-ignored", 40,
        "rule (d) off: after its clock stepped back, a gateway still issues timestamps from the old, faster clock";
    AheadPublishes, "ahead-publishes", 20,
        "rule (a) off: a gateway whose clock is ahead of the mesh still publishes";
    TimestampsBeforeJoining, "timestamps-before-joining", 20,
        "rule (e) off: a joining gateway publishes before it has merged the clock reading of a peer";
    DeadIncarnationApplied, "dead-incarnation-applied", 20,
        "an op of an older incarnation is applied to the present one";
    TouchIgnoresWatermark, "touch-ignores-watermark", 150,
        "a late touch restores blocks at or below the watermark";
    VectorJumpsBack, "vector-jumps-back", 20,
        "the vector adopted after a session replaces the own one even where that is further ahead";
    IndexKeepsCut, "index-keeps-cut", 20,
        "the read index returns whole runs after their ends were cut";
    PublishesAtSelection, "publishes-at-selection", 20,
        "a placement is published when the worker is selected, so a rejected request leaves a phantom";
    VerdictIgnoresSilence, "verdict-ignores-silence", 240,
        "a connected peer that sends nothing counts as healthy, so the dashboard does not report an isolated gateway";
    FeedGapApplied, "feed-gap-applied", 60,
        "an op of a feed is applied although the previous one is missing, so the state never existed in the engine";
    FeedOpImpure, "feed-op-impure", 60,
        "P3 off: the content of a feed op depends on its publisher, so two publishers create different ops for one position";
    LayoutNotRepaired, "layout-not-repaired", 60,
        "hazard 5: the whole state of a feed lacks the layout, so a gateway that joins cannot score hybrid workers";
    AbsentLaneAccepts, "absent-lane-accepts", 60,
        "hazard 6: a lane without coverage counts as no constraint, so too many tokens are predicted";
    CheckpointIsSpan, "checkpoint-is-span", 60,
        "hazard 8: a recurrent checkpoint also counts for the positions before it";
    KeyTakesAllPlaces, "key-takes-all-places", 120,
        "I14: one API key can take all places in the queue of a gateway";
    ShareCountsAllKeys, "share-counts-all-keys", 120,
        "I14: the places of all API keys count against the share of each, so a flood excludes a modest key";
    RejectedIsPlaced, "rejected-is-placed", 60,
        "I14: the router publishes a placement for a request that its worker has rejected";
    RejectedStaysPending, "rejected-stays-pending", 60,
        "I14: the prompt of a rejected request stays pending like that of an aborted one";
    StaleViewRejects, "stale-view-rejects", 60,
        "I11: a router whose view of the mesh is stale rejects requests instead of routing them by load";
}

thread_local! {
    static ACTIVE: Cell<Option<Mutant>> = const { Cell::new(None) };
}

/// Returns whether the bug is active in this thread: never in a build without the feature `mutants`.
#[inline]
#[must_use]
pub fn is_active(mutant: Mutant) -> bool {
    COMPILED_IN && ACTIVE.get() == Some(mutant)
}

/// Restores the previous mutant when dropped, also after a panic.
struct Removal(Option<Mutant>);

impl Drop for Removal {
    fn drop(&mut self) {
        ACTIVE.set(self.0);
    }
}

impl Mutant {
    /// Returns the name for the command line and for tables.
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.row().0
    }

    /// Returns the number of seeds, from 0, within which the simulator must find it. 0: only a separate test shows it.
    #[must_use]
    pub const fn within(self) -> u64 {
        self.row().1
    }

    /// Returns the description of the mistake and its effect.
    #[must_use]
    pub const fn description(self) -> &'static str {
        self.row().2
    }

    /// Runs `then` with this bug active in the current thread.
    pub fn with<T>(self, then: impl FnOnce() -> T) -> T {
        let _removal = Removal(ACTIVE.replace(Some(self)));
        then()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_are_unique_and_bounds_are_within_reason() {
        let names: BTreeSet<_> = Mutant::ALL.iter().map(|mutant| mutant.name()).collect();
        assert_eq!(names.len(), Mutant::ALL.len());
        assert!(Mutant::ALL.iter().all(|mutant| mutant.within() <= 2_000));
    }

    #[cfg(not(feature = "mutants"))]
    #[test]
    fn no_mutant_is_active_in_a_build_without_the_feature() {
        const { assert!(!COMPILED_IN) };
        assert!(!Mutant::ALL.iter().any(|mutant| is_active(*mutant)));
    }

    #[cfg(feature = "mutants")]
    #[test]
    fn a_mutant_is_active_in_its_own_thread_and_gone_after_a_panic() {
        let mutant = Mutant::CapacityGrows;
        mutant.with(|| {
            assert!(is_active(mutant) && !is_active(Mutant::TargetsKept));
            std::thread::scope(|scope| scope.spawn(|| assert!(!is_active(mutant))).join())
                .expect("the other thread has no mutant");
        });
        assert!(
            std::panic::catch_unwind(|| mutant.with(|| panic!("a panic caused by the mutant")))
                .is_err()
        );
        assert!(!is_active(mutant));
    }
}
