//! [`ScalingHold`] keeps a pool's autoscaling signal from falling during an outage.
//!
//! Failed requests use no compute, so the pool looks idle. If an autoscaler believed that, the workers would be gone
//! when the fault is fixed.

use std::collections::VecDeque;
use std::time::Duration;

use crate::headroom::Headroom;
use crate::results::MINUTE_MS;
use crate::results::counts::Counts;

/// Remembers a pool's recent estimates, and holds the highest one once its requests fail.
#[derive(Debug, Default)]
pub(crate) struct ScalingHold {
    /// The `autoscaling_hold` setting.
    pub(crate) duration: Duration,
    /// Pairs of a time and the workers needed then, for the last minute.
    recent: VecDeque<(u64, f64)>,
    outage: Option<Outage>,
    was_failing: bool,
}

#[derive(Clone, Copy, Debug)]
struct Outage {
    start_ms: u64,
    /// When the pool last failed requests or served none.
    unserved_ms: u64,
    /// `None` if this gateway saw no traffic before the outage.
    needed_workers: Option<f64>,
}

impl ScalingHold {
    /// Returns whether the pool's signal must be kept, even if the pool has neither workers nor requests.
    pub(crate) fn is_holding(&self, now_ms: u64) -> bool {
        self.outage
            .is_some_and(|outage| Duration::from_millis(now_ms - outage.start_ms) < self.duration)
    }

    /// Raises `estimate` to its value from before the outage, if there is one. `minute` holds the last minute's requests.
    pub(crate) fn apply(
        &mut self,
        estimate: &mut Option<Headroom>,
        is_failing: bool,
        minute: &Counts,
        now_ms: u64,
    ) {
        self.recent.retain(|(at_ms, _)| now_ms - at_ms < MINUTE_MS);
        if let Some(headroom) = estimate
            && headroom.needed_workers > 0.0
        {
            self.recent.push_back((now_ms, headroom.needed_workers));
        }

        // The setting limits each hold, but a lasting minor failure must not use up the hold for a later outage.
        let is_mostly_served =
            minute.completed() > minute.failed() + minute.rate_limited + minute.overflowed;
        let was_failing = std::mem::replace(&mut self.was_failing, is_failing);
        let is_holding = self.is_holding(now_ms);
        if is_failing && (!was_failing || (is_mostly_served && !is_holding)) {
            let still_held = if is_holding {
                self.outage.and_then(|outage| outage.needed_workers)
            } else {
                None
            };
            let recent = self.recent.iter().map(|(_, needed)| *needed);
            let needed_workers = recent.chain(still_held).reduce(f64::max);
            self.outage = Some(Outage {
                start_ms: now_ms,
                unserved_ms: now_ms,
                needed_workers,
            });
        }
        let Some(outage) = &mut self.outage else {
            return;
        };

        // Clients that have stopped retrying do not end an outage. After it, the estimate needs a minute of traffic.
        if is_failing || minute.completed() == 0 {
            outage.unserved_ms = now_ms;
        } else if now_ms - outage.unserved_ms >= MINUTE_MS {
            self.outage = None;
            return;
        }

        let held = outage.needed_workers;
        if !self.is_holding(now_ms) {
            return;
        }
        match held {
            Some(held) => {
                let headroom = estimate.get_or_insert_with(Headroom::idle);
                headroom.is_held = held > headroom.needed_workers;
                headroom.needed_workers = headroom.needed_workers.max(held);
            }
            // Autoscalers keep the current size if the signal is missing.
            None if is_failing && minute.completed() + minute.unserved() == 0 => *estimate = None,
            None => {}
        }
    }
}
