//! Mutants: deliberate protocol bugs for mutation testing. They show that the checkers notice when a rule is broken.
//!
//! Each mutant is a named switch in the protocol code that disables one rule and leaves its fallbacks intact. Labels
//! such as P1 and R5 refer to the numbered rules in `mesh/PROTOCOL.md`.

use crate::compare::Twin;
use crate::scenario::Method;

const LEAST_CONNECTIONS: Twin = Twin::Method(Method::LeastConnections);

/// Whether this build can activate mutants.
pub const COMPILED_IN: bool = covey_crdt::mutant::COMPILED_IN;

/// A deliberate bug that a test can activate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mutant {
    /// The name of the switch that activates the bug.
    pub name: &'static str,
    /// What exposes the bug.
    pub found_by: FoundBy,
    /// The bug and its effect.
    pub description: &'static str,
}

/// What exposes a mutant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FoundBy {
    /// This seed of the fault swarm violates an invariant.
    Swarm(u64),
    /// In this seed of the workload search, Covey loses to this twin.
    Twin(u64, Twin),
    /// A test with its own scenario.
    Test,
}

impl Mutant {
    /// Runs `work` with this bug active in the current thread, if mutants are [`COMPILED_IN`].
    pub fn with<T>(self, work: impl FnOnce() -> T) -> T {
        covey_crdt::mutant::with(self.name, work)
    }
}

/// All mutants.
pub const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "watermark-outlives-incarnation",
        found_by: FoundBy::Swarm(3),
        description: "P1 off: the watermark of a holder survives a higher incarnation, so the state depends on \
            the order of ops",
    },
    Mutant {
        name: "paths-by-alias",
        found_by: FoundBy::Swarm(9),
        description: "P2 off: a run is found by its first 64-bit hash, independent of the path before it, so two \
            chains are merged into one",
    },
    Mutant {
        name: "dirty-at-session-end",
        found_by: FoundBy::Swarm(7),
        description: "P4 off: a replica is marked dirty when a session ends, not from its first merged piece",
    },
    Mutant {
        name: "piece-without-target",
        found_by: FoundBy::Swarm(61),
        description: "P5 off: the pieces of a dirty donor contain its vector but not its target, so the receiver \
            is marked clean too early",
    },
    Mutant {
        name: "targets-kept",
        found_by: FoundBy::Swarm(9),
        description: "P6 off: a dirty replica waits without limit for ops that were lost with their writer",
    },
    Mutant {
        name: "superseded-state-dropped",
        found_by: FoundBy::Swarm(1),
        description: "drains and stored responses are lost with an incarnation, although their engine still runs",
    },
    Mutant {
        name: "late-probe-believed",
        found_by: FoundBy::Swarm(16),
        description: "P8 off: a probe that started before the incarnation was adopted can raise it with the old \
            boot ID",
    },
    Mutant {
        name: "no-periodic-repair",
        found_by: FoundBy::Test,
        description: "P9 off: a gateway starts repair sessions only if vectors or digests differ",
    },
    Mutant {
        name: "vector-cut-locally",
        found_by: FoundBy::Swarm(49),
        description: "P10 off: gateways drop different vector entries, fetch them again and drop them again",
    },
    Mutant {
        name: "overtaken-feed-continues",
        found_by: FoundBy::Test,
        description: "P11 off: a publisher continues its generation although the replicated feed has a higher \
            one",
    },
    Mutant {
        name: "cloned-replica-id-continues",
        found_by: FoundBy::Test,
        description: "P12 off: two processes with one replica ID both continue to use it",
    },
    Mutant {
        name: "timestamps-keyed-alone",
        found_by: FoundBy::Test,
        description: "P12 off: of two paths with one timestamp, only the first to arrive is stored",
    },
    Mutant {
        name: "tombstones-uncut",
        found_by: FoundBy::Swarm(4),
        description: "R5 off: tombstones of removed workers are never cut",
    },
    Mutant {
        name: "silence-removes-workers",
        found_by: FoundBy::Swarm(12),
        description: "I22: a worker is removed once no reachable gateway has listed it for a minute",
    },
    Mutant {
        name: "raised-continues",
        found_by: FoundBy::Test,
        description: "R11 off: a subscriber does not start a generation after the incarnation was raised by force",
    },
    Mutant {
        name: "outage-is-restart",
        found_by: FoundBy::Swarm(23),
        description: "I16: an engine without a start time counts as restarted whenever it was unreachable",
    },
    Mutant {
        name: "held-ops-unbounded",
        found_by: FoundBy::Test,
        description: "I9: the buffer for ops that cannot be applied yet is unbounded",
    },
    Mutant {
        name: "capacity-grows",
        found_by: FoundBy::Swarm(20),
        description: "capacity can grow within an incarnation: the last published value applies, not the \
            smallest",
    },
    Mutant {
        name: "held-counted",
        found_by: FoundBy::Swarm(207),
        description: "the vector counts held ops, so they are considered applied but never take effect",
    },
    Mutant {
        name: "future-slice-accepted",
        found_by: FoundBy::Swarm(207),
        description: "P14 off: repair accepts timestamps and watermarks beyond the clock tolerance",
    },
    Mutant {
        name: "adopts-v-end",
        found_by: FoundBy::Swarm(0),
        description: "a session adopts the vector that the donor has at its end, so ops that the donor applied \
            during the session are lost",
    },
    Mutant {
        name: "restores-last-vector",
        found_by: FoundBy::Swarm(172),
        description: "a warm restart adopts the vector of the last section, so ops that were applied during the \
            save are lost",
    },
    Mutant {
        name: "commands-not-restored",
        found_by: FoundBy::Swarm(69),
        description: "a gateway that cannot use its saved replica forgets the saved drains too",
    },
    Mutant {
        name: "advertises-while-dirty",
        found_by: FoundBy::Swarm(3),
        description: "a dirty replica reports that it is clean and advertises its digest",
    },
    Mutant {
        name: "loads-dropped",
        found_by: FoundBy::Swarm(0),
        description: "load registers are never sent, so each gateway balances only its own requests",
    },
    Mutant {
        name: "pending-kept",
        found_by: FoundBy::Swarm(0),
        description: "the pending prompts of a peer are not withdrawn when it is lost, so they attract requests \
            permanently",
    },
    Mutant {
        name: "pending-unbounded",
        found_by: FoundBy::Swarm(21),
        description: "I9: the pending prompts of a gateway are bounded for each worker, but not in total",
    },
    Mutant {
        name: "trimmed-unsaid",
        found_by: FoundBy::Swarm(43),
        description: "a pull for ops that are no longer retained is not answered, so no session starts",
    },
    Mutant {
        name: "step-back-ignored",
        found_by: FoundBy::Swarm(14),
        description: "R8 off: after its time stepped back, a gateway keeps its replica and issues future timestamps",
    },
    Mutant {
        name: "follows-latest-clock",
        found_by: FoundBy::Swarm(18),
        description: "P7 off: gateways follow the latest time instead of the oldest, so one fast clock ages all coverage",
    },
    Mutant {
        name: "timestamps-before-joining",
        found_by: FoundBy::Swarm(0),
        description: "R7 off: a joining gateway publishes before it has adopted its peers' time",
    },
    Mutant {
        name: "dead-incarnation-applied",
        found_by: FoundBy::Swarm(0),
        description: "an op from an older incarnation is applied to the current incarnation",
    },
    Mutant {
        name: "touch-ignores-watermark",
        found_by: FoundBy::Swarm(25),
        description: "a late placement restores blocks at or below the watermark",
    },
    Mutant {
        name: "vector-jumps-back",
        found_by: FoundBy::Swarm(4),
        description: "the vector adopted after a session replaces the local one even where the local one is ahead",
    },
    Mutant {
        name: "feed-gap-applied",
        found_by: FoundBy::Swarm(16),
        description: "an op of a feed is applied although the previous one is missing, so the state never existed \
            in the engine",
    },
    Mutant {
        name: "feed-op-impure",
        found_by: FoundBy::Swarm(9),
        description: "P3 off: the content of a feed op depends on its publisher, so two publishers create \
            different ops for one position",
    },
    Mutant {
        name: "layout-not-repaired",
        found_by: FoundBy::Swarm(16),
        description: "an exported feed lacks the layout, so a joining gateway cannot score hybrid workers",
    },
    Mutant {
        name: "idle-scrapes-gossiped",
        found_by: FoundBy::Swarm(2),
        description: "I10: every scrape of an idle worker changes a register, so the mesh never becomes quiet",
    },
    Mutant {
        name: "full-queue-rejects-newcomer",
        found_by: FoundBy::Swarm(23),
        description: "I14: a full queue rejects a light tenant instead of pushing out an entry of the heaviest one",
    },
    Mutant {
        name: "queue-ignores-peers",
        found_by: FoundBy::Twin(5, Twin::OneGateway),
        description: "I16: a gateway ignores its peers' queue heads, so its backlog starves their urgent requests",
    },
    Mutant {
        name: "kv-budget-tiny",
        found_by: FoundBy::Twin(47, LEAST_CONNECTIONS),
        description: "I17: the KV budget is 1 % of the cache, so requests wait next to almost empty caches",
    },
    Mutant {
        name: "weights-ignored",
        found_by: FoundBy::Test,
        description: "I14: the fair queue gives all tenants the same share, whatever their weights",
    },
    Mutant {
        name: "priorities-ignored",
        found_by: FoundBy::Swarm(323),
        description: "I14: the fair queue treats all requests as equally urgent",
    },
    Mutant {
        name: "newcomer-not-lifted",
        found_by: FoundBy::Test,
        description: "I14: a tenant that starts late stalls the others until it has had as much service",
    },
    Mutant {
        name: "virtual-times-relayed",
        found_by: FoundBy::Test,
        description: "I16: gateways pass on each other's virtual times, so clock skew starves a tenant",
    },
    Mutant {
        name: "metrics-ignored",
        found_by: FoundBy::Test,
        description: "I17: scrapes do not correct the estimated sequences and tokens of running requests",
    },
    Mutant {
        name: "retry-skips-admission",
        found_by: FoundBy::Swarm(341),
        description: "I18: a retry starts regardless of the concurrency limit",
    },
    Mutant {
        name: "limit-ignores-peers",
        found_by: FoundBy::Twin(47, Twin::OneGateway),
        description: "I18: each gateway uses a worker's whole concurrency limit",
    },
    Mutant {
        name: "outage-empties-queue",
        found_by: FoundBy::Swarm(239),
        description: "I18: queued requests fail as soon as their last worker is lost",
    },
    Mutant {
        name: "peers-use-every-worker",
        found_by: FoundBy::Test,
        description: "I19: a gateway leaves slots free for a peer that cannot reach their worker",
    },
    Mutant {
        name: "failed-read-published",
        found_by: FoundBy::Swarm(743),
        description: "I19: a probe that a proxy rejected is shared as an empty result",
    },
    Mutant {
        name: "usage-not-reconciled",
        found_by: FoundBy::Test,
        description: "I19: the gateways' views of a tenant's usage stay different after a partition",
    },
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_mutant_has_its_own_name() {
        let names: BTreeSet<_> = MUTANTS.iter().map(|mutant| mutant.name).collect();
        assert_eq!(names.len(), MUTANTS.len());
    }
}
