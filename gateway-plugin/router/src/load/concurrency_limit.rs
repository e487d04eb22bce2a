//! [`ConcurrencyLimit`] is an adaptive limit on the requests that all gateways together send to one worker.
//!
//! The goal is a short queue inside the engine: long enough that the engine never idles, and no longer, because
//! priorities and fair queueing cannot reorder requests there. The limit depends on the engine's *slots*, the number of
//! requests that it runs at once:
//!
//! - If the slots are known, the limit is 1.5 times their number. The engine or the settings may state the slots.
//!   Otherwise, they are learned when a queue persists while the number of running requests stays the same.
//! - Until then, the limit grows exponentially, as in TCP's [slow start](https://www.rfc-editor.org/rfc/rfc5681#section-3.1).
//! - An engine without stated slots or request metrics has no limit.
//!
//! A limit that does not follow from stated slots is a guess. It holds requests back only with admission control or
//! several tenants (I20), and otherwise just guides the choice of worker and zone.
//!
//! Scoring needs the slots sooner than the limit does, and can afford a mistake. It also uses the pool's [`LargestBatch`].
//!
//! An engine can run out of compute long before it runs out of slots. With several tenants, a [`DelayLimit`] therefore
//! keeps its queue short whatever the cause.
//!
//! Upholds I17: a single scrape that lacks requests raises no limit, and a learned limit is probed upwards.

use std::time::Duration;

use tracing::debug;

use super::largest_batch::LargestBatch;
use crate::clock::Instant;

/// The fewest slots that an engine is assumed to have once it has run more than its learned slots.
const RAISED_SLOTS_MIN: u32 = 8;
/// The consecutive scrapes with a queue and a steady batch size that reveal the slots.
const SATURATED_SCRAPES: u32 = 3;

const INITIAL_WINDOW: u32 = 12;
const WINDOW_GROWTH: u32 = 3;
/// How long a limit may hold requests back without a new scrape.
pub(super) const SCRAPE_VALIDITY: Duration = Duration::from_secs(5);
/// How long requests must be missing from an engine's gauges before the gauges count as incomplete.
/// The wait is longer if the engine's counters stand still, because it may just be in a long step.
const MISSING_WAIT: Duration = Duration::from_secs(1);
const MISSING_WAIT_WHILE_STALE: Duration = Duration::from_secs(3);

/// The request counts of one scrape. They exclude requests that the engine defers because of their LoRA adapters.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Gauges {
    pub(crate) running: u32,
    pub(crate) waiting: u32,
    /// The requests that the gateways had in flight at the worker.
    pub(crate) sent: u32,
    /// Whether the engine has updated its metrics since the previous scrape.
    pub(crate) is_fresh: bool,
    /// Whether the engine has generated tokens since the previous scrape, but has prefilled nothing.
    pub(crate) has_only_decoded: bool,
}

impl Gauges {
    /// Returns how many requests in the engine no gateway has sent.
    pub(super) const fn external(self) -> u32 {
        // An engine that has become idle may keep reporting its last batch.
        if self.sent == 0 && !self.is_fresh {
            return 0;
        }
        self.running
            .saturating_add(self.waiting)
            .saturating_sub(self.sent)
    }

    /// Returns whether more requests are waiting than the engine will pick up in its next step.
    const fn has_queue(self) -> bool {
        self.waiting >= 2 && self.waiting.saturating_mul(4) >= self.running
    }

    /// Returns whether the engine shows most of the requests that were sent to it.
    const fn is_complete(self) -> bool {
        self.running.saturating_add(self.waiting) >= most_of(self.sent)
    }
}

/// What is known about an engine's slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Slots {
    #[default]
    Unknown,
    Learned(u32),
    Stated(u32),
}

/// The concurrency limit of one worker.
#[derive(Debug, Default)]
pub(crate) struct ConcurrencyLimit {
    slots: Slots,
    /// The batch size in the previous scrape.
    running: u32,
    saturated_scrapes: u32,
    /// Whether any request was waiting in the previous scrape.
    had_waiting: bool,
    /// The largest batch of this worker or, as of its last scrape, of its pool.
    pub(crate) largest_batch: LargestBatch,
    /// The slow start window, which is the limit until the slots are known.
    window: Option<u32>,
    /// When the window was first found full since the last scrape.
    window_full_since: Option<Instant>,
    /// Since when the limit has been nearly used up by requests that the engine's gauges do not show.
    missing_since: Option<Instant>,
}

impl ConcurrencyLimit {
    /// Sets the slots that the engine or the settings state. If they no longer state any, learning starts over.
    pub(crate) fn set_stated(&mut self, slots: Option<u32>) {
        match slots {
            Some(slots) => self.slots = Slots::Stated(slots),
            None if self.is_stated() => self.slots = Slots::Unknown,
            None => {}
        }
    }

    /// Forgets the learned slots. Slow start resumes from the current limit, so that the engine gets no sudden burst.
    pub(super) fn forget(&mut self) {
        if !self.is_stated() {
            *self = Self {
                window: self.window.map(|_| self.get()),
                ..Self::default()
            };
        }
    }

    pub(crate) const fn is_stated(&self) -> bool {
        matches!(self.slots, Slots::Stated(_))
    }

    /// Returns the slots, if they are stated or learned.
    pub(crate) const fn slots(&self) -> Option<u32> {
        match self.slots {
            Slots::Learned(slots) | Slots::Stated(slots) => Some(slots),
            Slots::Unknown => None,
        }
    }

    /// Returns the best guess at the slots, or `None` if nothing suggests that the engine can be full.
    pub(crate) fn estimated_slots(&self) -> Option<u32> {
        let full_batch = self.largest_batch.size_if_full();
        match self.slots {
            Slots::Stated(slots) => Some(slots),
            Slots::Learned(slots) => Some(slots.min(full_batch.unwrap_or(u32::MAX))),
            Slots::Unknown => full_batch,
        }
    }

    /// Returns whether a scrape with this many requests in the engine could change what is known about the slots.
    pub(super) fn is_tested_by(&self, requests: u32) -> bool {
        match self.slots {
            Slots::Stated(_) => false,
            Slots::Learned(slots) if requests >= slots => true,
            Slots::Learned(_) | Slots::Unknown => self.largest_batch.is_tested_by(requests),
        }
    }

    /// Returns the limit, which is `u32::MAX` if there is none.
    pub(crate) fn get(&self) -> u32 {
        match self.slots() {
            Some(slots) => concurrency_limit(slots),
            None => self.window.unwrap_or(u32::MAX),
        }
    }

    /// Returns what the limit is based on, for logs.
    pub(super) const fn basis(&self) -> &'static str {
        match (self.slots, self.window) {
            (Slots::Stated(_), _) => "stated slots",
            (Slots::Learned(_), _) => "learned slots",
            (Slots::Unknown, Some(_)) => "slow start",
            (Slots::Unknown, None) => "no request metrics",
        }
    }

    /// Notes that the limit held a request back. If scrapes have stopped, the window grows without them.
    pub(crate) fn on_full(&mut self, now: Instant) {
        let since = *self.window_full_since.get_or_insert(now);
        if now >= since + SCRAPE_VALIDITY {
            self.window = self.window.map(|size| size.saturating_mul(WINDOW_GROWTH));
            self.window_full_since = None;
            if self.slots().is_none() {
                debug!(
                    to = self.window,
                    "a full slow start window has grown, because scrapes have stopped"
                );
            }
        }
    }

    /// Adapts the limit to a scrape.
    pub(crate) fn on_scrape(&mut self, gauges: Gauges, now: Instant) {
        if self.is_stated() {
            return;
        }

        let hides_requests = self.hides_requests(gauges, now);
        self.record_batch(gauges);
        self.learn_slots(gauges);
        self.grow_window(gauges, hides_requests);

        // Such an engine would never show that its learned slots are too few, so try a few more.
        if hides_requests && let Slots::Learned(slots) = &mut self.slots {
            *slots = slots.saturating_add(slots.div_ceil(4));
            self.missing_since = None;
        }
    }

    /// Lifts the slow start window until the next scrape.
    pub(crate) const fn skip_slow_start(&mut self) {
        self.window = None;
    }

    /// Returns whether the engine keeps taking requests without showing them, as happens with very short requests or
    /// lagging gauges. One scrape cannot tell, because it may have overtaken a burst on its way to the engine.
    fn hides_requests(&mut self, gauges: Gauges, now: Instant) -> bool {
        if gauges.has_queue() || gauges.is_complete() || gauges.sent < most_of(self.get()) {
            self.missing_since = None;
            return false;
        }

        let wait = if gauges.is_fresh {
            MISSING_WAIT
        } else {
            MISSING_WAIT_WHILE_STALE
        };
        now >= *self.missing_since.get_or_insert(now) + wait
    }

    fn record_batch(&mut self, gauges: Gauges) {
        // A request also waits for the current step to end, and behind prefills. If it has been passed over by steps that
        // only decoded, the engine had no room for it.
        let has_waiting = gauges.waiting > 0 && gauges.running > 0;
        let had_waiting = std::mem::replace(&mut self.had_waiting, has_waiting);
        let batch = LargestBatch {
            size: gauges.running,
            is_full: has_waiting
                && had_waiting
                && gauges.has_only_decoded
                && gauges.running == self.running,
        };
        self.largest_batch = self.largest_batch.max(batch);
    }

    fn learn_slots(&mut self, gauges: Gauges) {
        let running = gauges.running;
        let previous = std::mem::replace(&mut self.running, running);

        // Requests also wait behind long prefills, but then the batch size varies.
        let is_steady = running >= 2 && running.abs_diff(previous) <= previous / 4;
        self.saturated_scrapes = match (gauges.has_queue(), is_steady) {
            (false, _) => 0,
            (true, false) => 1,
            (true, true) => self.saturated_scrapes.saturating_add(1),
        };

        if self.saturated_scrapes >= SATURATED_SCRAPES {
            // Decrease gradually, because a scrape between two batches shows too few running requests.
            let floor = self.slots().map_or(0, most_of);
            self.slots = Slots::Learned(running.max(floor));
            return;
        }

        // A batch of exactly the learned size may be a full one, so it proves nothing.
        if let Slots::Learned(slots) = &mut self.slots
            && running > *slots
            && !gauges.has_queue()
        {
            *slots = running.saturating_mul(2).max(RAISED_SLOTS_MIN);
        }
    }

    /// Grows the window to a multiple of the requests that the engine took without queueing them.
    fn grow_window(&mut self, gauges: Gauges, hides_requests: bool) {
        let window = self.window.unwrap_or(INITIAL_WINDOW);
        let took_window = gauges.sent >= window && gauges.is_complete() && !gauges.has_queue();
        let taken = if took_window || hides_requests {
            gauges.sent
        } else {
            gauges.running
        };

        self.window = Some(window.max(taken.saturating_mul(WINDOW_GROWTH)));
        self.window_full_since = None;
    }
}

/// A second limit, which targets the queueing delay inside the engine. It depends only on the last few scrapes, so all
/// gateways compute the same value.
#[derive(Debug, Default)]
pub(crate) struct DelayLimit {
    limit: u32,
    active_until: Instant,
    /// The consecutive scrapes in which the engine's queue was within its target.
    uncongested_scrapes: u32,
}

impl DelayLimit {
    /// Allows the requests that the engine has started, plus `target_queue` waiting ones. Congestion activates the
    /// limit, and a backlog at the gateways keeps it active.
    pub(crate) fn on_scrape(
        &mut self,
        gauges: Gauges,
        target_queue: u32,
        has_backlog: bool,
        now: Instant,
    ) {
        const DOUBLINGS_MAX: u32 = 5;

        // Requests in transit are neither running nor waiting.
        let started = gauges
            .sent
            .saturating_sub(gauges.waiting)
            .max(gauges.running);

        // The increase doubles with each uncongested scrape, so that an engine with spare capacity soon gets a burst.
        let mut increase = 0;
        if gauges.waiting <= target_queue {
            increase = (started / 32).max(2) << self.uncongested_scrapes;
            self.uncongested_scrapes = (self.uncongested_scrapes + 1).min(DOUBLINGS_MAX);
        } else {
            self.uncongested_scrapes = 0;
        }
        self.limit = started
            .saturating_add(target_queue)
            .saturating_add(increase)
            .max(1);

        let is_congested = gauges.waiting.saturating_sub(target_queue) >= 2;
        if is_congested || (has_backlog && self.get(now).is_some()) {
            self.active_until = now + SCRAPE_VALIDITY;
        }
    }

    /// Returns the limit while it is active.
    pub(crate) fn get(&self, now: Instant) -> Option<u32> {
        (now < self.active_until).then_some(self.limit)
    }
}

/// Returns how many requests the gateways may send to an engine with this many slots.
#[must_use]
pub fn concurrency_limit(slots: u32) -> u32 {
    slots.saturating_add((slots / 2).max(2))
}

/// Returns about three quarters of a count.
pub(super) const fn most_of(count: u32) -> u32 {
    count / 4 * 3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Engine {
        limit: ConcurrencyLimit,
        now: Instant,
        is_prefilling: bool,
    }

    impl Engine {
        /// Applies the next scrape, and returns the new limit.
        fn scrape(&mut self, running: u32, waiting: u32, sent: u32) -> u32 {
            self.now += Duration::from_millis(250);
            let gauges = Gauges {
                running,
                waiting,
                sent,
                is_fresh: true,
                has_only_decoded: !self.is_prefilling,
            };
            self.limit.on_scrape(gauges, self.now);
            self.limit.get()
        }
    }

    #[test]
    fn a_persistent_queue_reveals_the_slots_until_the_engine_runs_more() {
        let mut engine = Engine::default();
        assert_eq!(engine.limit.get(), u32::MAX, "nothing was reported");
        assert_eq!(
            [(); 3].map(|()| engine.scrape(128, 64, 192)),
            [384, 384, 192]
        );

        assert_eq!(engine.scrape(40, 0, 40), 192);
        assert_eq!(engine.scrape(128, 0, 128), 192);
        assert!(engine.scrape(129, 0, 129) > 192);
    }

    #[test]
    fn one_request_that_keeps_waiting_beside_the_largest_batch_reveals_the_slots_to_scoring() {
        let mut engine = Engine::default();
        let scrapes = [(13, 0), (9, 1), (9, 1), (13, 1), (13, 1), (2, 0), (14, 0)];
        let estimates = scrapes.map(|(running, waiting)| {
            engine.scrape(running, waiting, running + waiting);
            assert_eq!(engine.limit.slots(), None);
            engine.limit.estimated_slots()
        });
        assert_eq!(
            estimates,
            [None, None, None, None, Some(13), Some(13), None]
        );
    }

    #[test]
    fn a_scrape_that_overtakes_a_burst_does_not_grow_the_window() {
        let mut engine = Engine::default();
        assert_eq!(engine.scrape(0, 0, 0), 12);
        assert_eq!(engine.scrape(0, 0, 12), 12);
        assert_eq!(engine.scrape(4, 1, 12), 12);
        assert_eq!(engine.scrape(4, 8, 12), 12);
        assert_eq!(engine.scrape(12, 0, 12), 36);
    }

    #[test]
    fn limits_grow_if_the_gauges_keep_missing_requests_or_the_scrapes_stop() {
        let mut engine = Engine::default();
        engine.scrape(0, 0, 0);
        assert_eq!(
            [(); 5].map(|()| engine.scrape(1, 0, 12)),
            [12, 12, 12, 12, 36]
        );

        engine.limit.on_full(engine.now);
        engine.limit.on_full(engine.now + SCRAPE_VALIDITY);
        assert_eq!(engine.limit.get(), 108);

        assert_eq!([(); 3].map(|()| engine.scrape(8, 8, 16)), [108, 108, 12]);
        assert_eq!(
            [(); 6].map(|()| engine.scrape(1, 0, 12)),
            [12, 12, 12, 12, 15, 15]
        );
    }

    #[test]
    fn requests_that_wait_for_the_next_step_or_for_long_prompts_do_not_make_an_engine_full() {
        let mut engine = Engine {
            is_prefilling: true,
            ..Engine::default()
        };
        let small_batches = [(3, 1), (0, 2), (4, 0), (1, 5), (2, 4), (3, 3), (5, 1)];
        for (running, waiting) in small_batches.into_iter().chain([(60, 12); 3]) {
            engine.scrape(running, waiting, running + waiting);
            assert_eq!(engine.limit.slots(), None);
            assert_eq!(engine.limit.estimated_slots(), None);
        }
    }
}
