//! Decides which kind of plan a seed generates.

use crate::kernel::Random;

/// Returns whether a seed puts workers and clients in zones. These are the last hundred seeds of every thousand, so
/// that a range of seeds can select them.
pub(super) const fn is_zoned_seed(seed: u64) -> bool {
    seed % 1_000 >= 900
}

/// Returns whether a seed generates a long run that concentrates on the scheduler.
pub(crate) const fn is_scheduling_seed(seed: u64) -> bool {
    if is_zoned_seed(seed) {
        return seed % 3 != 2;
    }
    seed % 6 == 5
}

/// Returns whether a seed has a partition of minutes, provided that its mesh is small and has no clients.
pub(super) fn has_long_cut(seed: u64) -> bool {
    Random::new(seed, "has long cut").chance(0.15)
}

/// Returns whether a seed generates a plan with newcomers. That is an eighth of the scheduling seeds without zones.
pub(super) const fn is_newcomer_seed(seed: u64) -> bool {
    seed % 48 == 17 && !is_zoned_seed(seed)
}

/// Returns whether a seed generates a meeting. None of these seeds would have clients.
pub(super) const fn is_meeting_seed(seed: u64) -> bool {
    seed % 15 == 13 && !is_zoned_seed(seed)
}
