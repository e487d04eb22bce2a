//! [`Checks`], and the limits on which the plans and the invariant checkers have to agree.

/// The time after a fault within which the gateways must agree, as the protocol page promises.
pub(crate) const AGREEMENT_US: u64 = 10_000_000;
/// The number of distinct synthetic hashes. It is small, so that sets overlap and a check can look up every hash.
pub(crate) const PENDING_NUMBERS: u64 = 512;

/// How thoroughly invariants are checked. Expanding a replica lists all its blocks, which is expensive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Checks {
    /// Disables all checks and their bookkeeping. Used for benchmarks.
    #[serde(skip)]
    Off,
    /// Compares digests only. For replicas that are too large to expand.
    Digests,
    /// Expands replicas once, after convergence.
    AtEnd,
    /// Also expands replicas during the run: one per second in a protocol test, and ever more rarely in a benchmark.
    #[default]
    Full,
}
