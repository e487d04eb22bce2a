//! Estimates the number of requests that an engine runs at the same time (its slots), from its reports of running and
//! waiting requests.
//!
//! If requests wait and the number of running ones stays the same, the engine uses all slots. While none waits, the
//! number is assumed to be twice that of the running ones. Requests can also wait for the next step of the engine or
//! for long prompts, but then the number of running ones changes. An engine without reports counts as unlimited.
//!
//! A wrong number is corrected by the next report with more running requests. If the engine or the settings state the
//! number, nothing is estimated.
//!
//! An engine can also lack compute long before its slots are used. If several keys share it, a second limit therefore
//! keeps its queue short, whatever the cause.
//!
//! Requests that the engine [defers](super::Requests::deferred) are no evidence of a limit, and count against none.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

/// Requests that an engine is expected to run at once before it has shown more.
const FIRST: u32 = 8;
/// Reports in a row with waiting and equally many running requests that show the number of slots.
const REPORTS: u32 = 3;

/// Requests that an engine gets before its slots are known, and the factor by which that grows with each report.
const WINDOW_FIRST: u32 = 12;
const WINDOW_GROWTH: u32 = 3;
/// Time after which a limit no longer applies without a new report, in microseconds.
const WINDOW_US: u64 = 5_000_000;

/// State of one worker.
#[derive(Debug, Default)]
pub(crate) struct Slots {
    /// 0 before the first report.
    count: AtomicU32,
    /// Whether a queue has ever waited in the engine.
    is_proven: AtomicBool,
    /// Whether `count` is no estimate.
    is_stated: AtomicBool,
    /// Running requests in the last report.
    running: AtomicU32,
    /// Reports in a row with waiting and equally many running requests.
    equal: AtomicU32,
    /// The limit until `count` is proven, and the time until which it applies.
    window: AtomicU32,
    window_until_us: AtomicU64,
    /// The limit that keeps the queue short, and the time until which it applies.
    fair: AtomicU32,
    fair_until_us: AtomicU64,
    /// Reports in a row without a longer queue than that.
    uncongested_reports: AtomicU32,
    /// Requests of the gateways that the engine deferred in its last report.
    deferred: AtomicU32,
}

impl Slots {
    /// Sets the number that the engine or the settings state. If there is none any longer, the estimate starts again.
    pub(crate) fn set_stated(&self, slots: Option<u32>) {
        if self.is_stated.swap(slots.is_some(), Ordering::Relaxed) || slots.is_some() {
            self.count.store(slots.unwrap_or(0), Ordering::Relaxed);
            self.is_proven.store(slots.is_some(), Ordering::Relaxed);
        }
    }

    pub(crate) fn set_deferred(&self, deferred: u32) {
        self.deferred.store(deferred, Ordering::Relaxed);
    }

    /// Returns how many of the gateways' `requests` use a slot or wait for one.
    pub(crate) fn competing(&self, requests: u32) -> u32 {
        requests.saturating_sub(self.deferred.load(Ordering::Relaxed))
    }

    /// Records a report of the engine. `waiting` excludes deferred requests.
    pub(crate) fn reported(&self, running: u32, waiting: u32) {
        if self.is_stated.load(Ordering::Relaxed) {
            return;
        }
        let count = self.count.load(Ordering::Relaxed);
        let has_queue = has_queue(running, waiting);
        let before = self.running.swap(running, Ordering::Relaxed);
        let is_equal = running >= 2 && running.abs_diff(before) <= before / 4;
        let equal = match self.equal.load(Ordering::Relaxed) {
            _ if !has_queue => 0,
            equal if is_equal => equal.saturating_add(1),
            _ => 1,
        };
        self.equal.store(equal, Ordering::Relaxed);
        // An engine that uses exactly its proven slots is no sign of more.
        let shows_more = running > count
            || (running == count && waiting == 0 && !self.is_proven.load(Ordering::Relaxed));
        if equal >= REPORTS {
            // A report between the end of some requests and the start of the next ones is too low.
            let least = if self.is_proven.load(Ordering::Relaxed) {
                count / 4 * 3
            } else {
                0
            };
            self.count
                .store(running.max(least).max(1), Ordering::Relaxed);
            self.is_proven.store(true, Ordering::Relaxed);
        } else if count == 0 || (!has_queue && shows_more) {
            self.count
                .store(running.saturating_mul(2).max(FIRST), Ordering::Relaxed);
        }
    }

    /// Lets an engine get more requests, unless it queues the `sent` ones, as in TCP's slow start. Without a window, a
    /// first burst would wait in the engine, where urgent requests cannot overtake it.
    pub(crate) fn widen(&self, running: u32, waiting: u32, sent: u32) {
        let window = self.window.load(Ordering::Relaxed).max(WINDOW_FIRST);
        // The gauges of some engines are late.
        let taken = if sent >= window && !has_queue(running, waiting) {
            sent
        } else {
            running
        };
        self.window.store(
            window.max(taken.saturating_mul(WINDOW_GROWTH)),
            Ordering::Relaxed,
        );
        // Owners do not repeat the report of an idle worker, so the time starts when the window is used up.
        self.window_until_us.store(u64::MAX, Ordering::Relaxed);
    }

    /// Limits an engine to the requests that it has started, and `tolerated` waiting ones. The limit depends only on the
    /// last reports, so that all gateways have the same one. `is_awaited` keeps it in force.
    pub(crate) fn shorten_queue(
        &self,
        started: u32,
        waiting: u32,
        tolerated: u32,
        is_awaited: bool,
        now_us: u64,
    ) {
        let uncongested_reports = if waiting <= tolerated {
            (self.uncongested_reports.load(Ordering::Relaxed) + 1).min(6)
        } else {
            0
        };
        self.uncongested_reports
            .store(uncongested_reports, Ordering::Relaxed);
        // The step doubles, so that an engine with free capacity soon gets a whole burst.
        let growth = uncongested_reports
            .checked_sub(1)
            .map_or(0, |doublings| (started / 32).max(2) << doublings);
        self.fair.store(
            started
                .saturating_add(tolerated)
                .saturating_add(growth)
                .max(1),
            Ordering::Relaxed,
        );
        if waiting.saturating_sub(tolerated) >= 2 || (is_awaited && self.has_fair_limit(now_us)) {
            self.fair_until_us
                .store(now_us + WINDOW_US, Ordering::Relaxed);
        }
    }

    pub(crate) fn has_fair_limit(&self, now_us: u64) -> bool {
        now_us < self.fair_until_us.load(Ordering::Relaxed)
    }

    /// Returns how many more requests that limit allows. One that `leads` the queue can exceed it a little, so a key below
    /// its share does not wait at all.
    pub(crate) fn free_under_limit(&self, requests: u32, leads: bool, now_us: u64) -> u32 {
        let limit = self.fair.load(Ordering::Relaxed);
        if self.has_fair_limit(now_us) {
            limit
                .saturating_add(u32::from(leads) * (limit / 8).max(2))
                .saturating_sub(requests)
        } else {
            u32::MAX
        }
    }

    /// Returns the part of the slots by which `requests` exceed them: 1 if as many wait as run. 0 if none has to wait.
    pub(crate) fn excess(&self, requests: u32) -> f64 {
        match self.count.load(Ordering::Relaxed) {
            0 => 0.0,
            count => f64::from(self.competing(requests).saturating_sub(count)) / f64::from(count),
        }
    }

    /// Returns the number, if it is stated or a queue has shown it.
    pub(crate) fn proven(&self) -> Option<u32> {
        self.is_proven
            .load(Ordering::Relaxed)
            .then(|| self.count.load(Ordering::Relaxed))
    }

    /// Returns whether the last report showed a queue.
    pub(crate) fn has_queue(&self) -> bool {
        self.equal.load(Ordering::Relaxed) > 0
    }

    /// Returns whether only a new report can show if `requests` have to wait.
    pub(crate) fn is_unsure(&self, requests: u32) -> bool {
        let count = self.count.load(Ordering::Relaxed);
        count > 0 && requests >= count && !self.is_stated.load(Ordering::Relaxed)
    }

    /// Returns how many more requests the engine should get, if all gateways have sent it `requests`.
    pub(crate) fn free(&self, requests: u32, now_us: u64) -> u32 {
        if !self.is_proven.load(Ordering::Relaxed) {
            if requests >= self.window.load(Ordering::Relaxed) {
                self.window_until_us
                    .fetch_min(now_us + WINDOW_US, Ordering::Relaxed);
            }
            let has_window = now_us < self.window_until_us.load(Ordering::Relaxed);
            return if has_window {
                self.window.load(Ordering::Relaxed).saturating_sub(requests)
            } else {
                u32::MAX
            };
        }
        // Half as many requests as there are slots should wait in the engine, so that no slot becomes idle.
        let count = self.count.load(Ordering::Relaxed);
        count
            .saturating_add((count / 2).max(2))
            .saturating_sub(requests)
    }
}

const fn has_queue(running: u32, waiting: u32) -> bool {
    waiting >= 2 && waiting.saturating_mul(4) >= running
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_grows_until_requests_wait_and_is_then_exact() {
        let slots = Slots::default();
        assert!(
            slots.excess(1_000) == 0.0 && slots.free(1_000, 0) > 0,
            "nothing was reported"
        );
        slots.reported(0, 0);
        assert!(
            slots.excess(8) == 0.0
                && slots.excess(12) == 0.5
                && slots.is_unsure(8)
                && !slots.is_unsure(7)
        );
        assert!(slots.free(1_000, 0) > 0, "no request was seen to wait");
        slots.reported(100, 0);
        assert!(slots.excess(200) == 0.0 && slots.excess(300) == 0.5);
        let queue = |slots: &Slots, running, waiting| {
            (0..REPORTS).for_each(|_| slots.reported(running, waiting))
        };
        slots.reported(128, 64);
        assert!(slots.free(1_000, 0) > 0, "one report shows nothing");
        queue(&slots, 128, 64);
        assert!(slots.excess(128) == 0.0 && slots.free(191, 0) > 0 && slots.free(192, 0) == 0);
        slots.reported(40, 0);
        assert!(
            slots.free(192, 0) == 0,
            "an engine with little to do shows nothing"
        );
        slots.reported(128, 0);
        assert_eq!(slots.free(192, 0), 0, "nor does one that is just full");
        slots.reported(129, 0);
        assert!(slots.free(192, 0) > 0, "it ran more, and none waited");
    }

    #[test]
    fn the_window_grows_unless_the_engine_queues_and_ends_without_reports() {
        let slots = Slots::default();
        let free_after = |(running, waiting, sent)| {
            slots.widen(running, waiting, sent);
            slots.free(0, 1)
        };
        assert_eq!(
            [(0, 0, 0), (4, 8, 12), (12, 0, 12), (0, 0, 36)].map(free_after),
            [12, 12, 36, 108]
        );
        assert_eq!(
            [1, 2].map(|nth| slots.free(500, nth * WINDOW_US)),
            [0, u32::MAX]
        );
    }

    /// Agents that sent their next request at once lost their cache, because their worker seemed to be full.
    #[test]
    fn requests_that_wait_for_the_next_step_or_for_long_prompts_do_not_make_an_engine_full() {
        let slots = Slots::default();
        for (running, waiting) in [
            (3, 1),
            (0, 2),
            (4, 0),
            (1, 5),
            (2, 4),
            (3, 3),
            (5, 1),
            (60, 12),
            (60, 12),
            (60, 12),
        ] {
            slots.reported(running, waiting);
            let requests = (running + waiting).max(8);
            assert_eq!(
                slots.excess(requests),
                0.0,
                "{running} running, {waiting} waiting"
            );
        }
        assert!(slots.free(1_000, 0) > 0);
    }
}
