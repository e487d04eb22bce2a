//! I16 for queues: the queues of connected gateways act as one. A request does not keep waiting while a worker that
//! could serve it has a free slot and [room in its cache](super::i16_cache_room), or while less urgent requests start on
//! such a worker.
//!
//! An unused slot is also the symptom of a wrong estimate (I17) and of a local fault that spreads (I19), so a violation
//! is attributed by the worker's [`Circumstance`].

use super::Violation;

/// How long a request may be passed over: 5 s for the worker that has its prefix, 2 s until a peer's stuck queue entry
/// is skipped, and 1 s of tolerance.
pub(crate) const PASSED_OVER_US_MAX: u64 = 8_000_000;
/// How many less urgent requests may overtake a request after that time. The order between gateways is approximate.
const OVERTAKEN_MAX: u32 = 8;
/// The period over which an engine's utilization is measured. It spans several of the longest steps.
const UTILIZATION_PERIOD_US: u64 = 2_000_000;

/// What is special about a worker with a free slot.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Circumstance {
    Normal,
    /// The worker runs a request that looks larger than it is.
    MisleadingRequest,
    /// Another gateway has trouble reaching the worker.
    FaultAtPeer,
}

/// Whether an engine has compute to spare, as measured over the last complete period.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Utilization {
    period_start_us: u64,
    work_before_us: u64,
    pub(crate) is_high: bool,
}

impl Utilization {
    /// Records the engine's total time spent on work that grows with its load.
    pub(crate) const fn record(&mut self, work_us: u64, now_us: u64) {
        let period_us = now_us - self.period_start_us;
        if period_us < UTILIZATION_PERIOD_US {
            return;
        }

        *self = Self {
            period_start_us: now_us,
            work_before_us: work_us,
            is_high: 2 * work_us.saturating_sub(self.work_before_us) > period_us,
        };
    }
}

/// How one queued request has been treated.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct QueueWait {
    /// The time with a free slot minus the time without one, so that the gaps between requests do not add up.
    needless_us: u64,
    overtaken: u32,
}

impl QueueWait {
    /// Records that the request has waited for `elapsed_us` with good reason.
    pub(crate) const fn record_busy(&mut self, elapsed_us: u64) {
        self.needless_us = self.needless_us.saturating_sub(elapsed_us);
    }

    /// Records that the request has waited at gateway `name` for `elapsed_us` although `worker` had a free slot.
    pub(crate) fn record_free_slot(
        &mut self,
        name: &str,
        worker: usize,
        circumstance: Circumstance,
        elapsed_us: u64,
    ) -> Option<Violation> {
        self.needless_us += elapsed_us;
        if self.needless_us <= PASSED_OVER_US_MAX {
            return None;
        }

        let (invariant, detail) = match circumstance {
            Circumstance::Normal => ("I16", ""),
            Circumstance::MisleadingRequest => ("I17", " next to an overestimated request"),
            Circumstance::FaultAtPeer => ("I19", " that only another gateway cannot use"),
        };
        let message = format!(
            "{name} kept a request queued for {} ms while w{worker} had room and a free slot{detail}",
            self.needless_us / 1_000
        );
        Some(Violation::new(invariant, message))
    }

    /// Records that a newer and less urgent request took a slot that this one could have used after `waited_us`.
    pub(crate) fn record_overtaken(&mut self, name: &str, waited_us: u64) -> Option<Violation> {
        self.overtaken += u32::from(waited_us > PASSED_OVER_US_MAX);
        if self.overtaken <= OVERTAKEN_MAX {
            return None;
        }

        let message = format!(
            "{name}: an urgent request has waited for {} ms, and less urgent ones keep overtaking it",
            waited_us / 1_000
        );
        Some(Violation::new("I16", message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_slot_that_stays_free_is_a_violation() {
        let mut wait = QueueWait::default();
        for _ in 0..100 {
            assert_eq!(
                wait.record_free_slot("gw-0", 0, Circumstance::Normal, 1_000_000),
                None
            );
            wait.record_busy(1_000_000);
        }

        let found = wait.record_free_slot("gw-0", 0, Circumstance::FaultAtPeer, 9_000_000);
        assert_eq!(found.map(|violation| violation.invariant), Some("I19"));
    }
}
