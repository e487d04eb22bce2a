//! I17: measurements overrule estimates. Within three scrapes, the load that a gateway counts for its running requests
//! is bounded by what the engine really has.
//!
//! The effect on other requests, which must get the slots that are really free, is checked in [`super::i16_queues`].

use std::collections::VecDeque;

use super::Violation;

/// The time for three scrapes at the longest regular interval, and for their results to reach every gateway.
pub(crate) const CORRECTION_US: u64 = 11_000_000;
/// How long a queue must stand still to count as stalled.
const STALL_US: u64 = CORRECTION_US / 2;

/// An amount of work on one worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Size {
    pub(crate) sequences: u64,
    pub(crate) kv_tokens: u64,
}

/// An engine's true load during the last [`CORRECTION_US`]. A scrape can have seen any of these values.
#[derive(Debug, Default)]
pub(crate) struct RecentLoad(VecDeque<(u64, Size)>);

impl RecentLoad {
    pub(crate) fn record(&mut self, load: Size, now_us: u64) {
        self.0.push_back((now_us, load));
        while self
            .0
            .front()
            .is_some_and(|(at_us, _)| at_us + CORRECTION_US < now_us)
        {
            self.0.pop_front();
        }
    }

    /// Checks the load that gateway `name` has `counted` on the worker. `unverified` is the part that the metrics cannot
    /// refute: the estimates for requests that started recently, and one sequence for each other request.
    pub(crate) fn check(
        &self,
        name: &str,
        worker: usize,
        counted: Size,
        unverified: Size,
    ) -> Option<Violation> {
        let mut peak = Size::default();
        for (_, load) in &self.0 {
            peak.sequences = peak.sequences.max(load.sequences);
            peak.kv_tokens = peak.kv_tokens.max(load.kv_tokens);
        }

        // The scheduler tolerates token estimates that are up to 25% too high.
        if counted.sequences <= unverified.sequences + peak.sequences
            && counted.kv_tokens <= unverified.kv_tokens + (peak.kv_tokens * 5).div_ceil(4)
        {
            return None;
        }

        let message = format!(
            "{name} counts {} sequences and {} KV tokens on w{worker}, but the engine has had at most {} and {} for three scrapes",
            counted.sequences, counted.kv_tokens, peak.sequences, peak.kv_tokens
        );
        Some(Violation::new("I17", message))
    }
}

/// Tracks whether an engine's queue stands still, because long requests occupy all of its capacity.
///
/// The metrics then cannot tell which of several gateways' non-streaming requests are running. A waiting request must
/// keep its estimate, so they all do. That wastes no capacity, because the engine has none left.
#[derive(Debug, Default)]
pub(crate) struct QueueProgress {
    prompt_tokens: u64,
    /// When the queue was last empty, or the engine last finished a prefill.
    advanced_us: u64,
    /// When the queue last stood still while the engine had requests from several senders.
    stalled_us: Option<u64>,
}

impl QueueProgress {
    /// Records the engine's state. `prompt_tokens` is its counter of prefilled prompts.
    pub(crate) const fn record(
        &mut self,
        is_empty: bool,
        prompt_tokens: u64,
        is_shared: bool,
        now_us: u64,
    ) {
        if is_empty || prompt_tokens != self.prompt_tokens {
            self.prompt_tokens = prompt_tokens;
            self.advanced_us = now_us;
        } else if is_shared && now_us - self.advanced_us >= STALL_US {
            self.stalled_us = Some(now_us);
        }
    }

    /// Returns whether the queue of a shared engine stood still during the last [`CORRECTION_US`].
    pub(crate) fn has_stalled_while_shared(&self, now_us: u64) -> bool {
        self.stalled_us
            .is_some_and(|at_us| now_us < at_us + CORRECTION_US)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_queue_that_neither_empties_nor_advances_is_stalled() {
        let mut queue = QueueProgress::default();
        queue.record(true, 0, true, STALL_US);
        queue.record(false, 50, true, 2 * STALL_US);
        assert!(!queue.has_stalled_while_shared(2 * STALL_US));

        queue.record(false, 50, true, 3 * STALL_US);
        assert!(queue.has_stalled_while_shared(3 * STALL_US));
        assert!(!queue.has_stalled_while_shared(3 * STALL_US + CORRECTION_US));
    }

    #[test]
    fn a_stall_counts_if_the_engine_was_shared_at_the_time() {
        let mut queue = QueueProgress::default();
        queue.record(false, 0, false, STALL_US);
        assert!(!queue.has_stalled_while_shared(STALL_US));

        queue.record(false, 0, true, 2 * STALL_US);
        queue.record(true, 0, false, 3 * STALL_US);
        assert!(queue.has_stalled_while_shared(3 * STALL_US));
    }

    #[test]
    fn an_estimate_must_follow_the_recent_metrics() {
        let size = |sequences, kv_tokens| Size {
            sequences,
            kv_tokens,
        };
        let mut load = RecentLoad::default();
        load.record(size(64, 9_000), 0);
        load.record(size(2, 100), CORRECTION_US + 1);

        let is_found = |counted| load.check("gw-0", 0, counted, size(1, 0)).is_some();
        assert_eq!(
            [size(3, 125), size(4, 125), size(3, 126)].map(is_found),
            [false, true, true]
        );
    }
}
