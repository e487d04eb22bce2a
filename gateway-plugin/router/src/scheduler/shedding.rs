//! [`Shedding`] notices when clients give up in the queue, and then sheds their new conversations early.
//!
//! In a standing FIFO queue, every request waits until its client has almost timed out, and the workers spend their
//! time on answers that nobody reads. The remedy is [CoDel with adaptive LIFO](https://queue.acm.org/detail.cfm?id=2839461):
//! a new request goes ahead of the backlog, and is rejected if it does not start within a short time.
//!
//! Many clients prefer a long wait to an error, so only clients that leave trigger this, and only for their own
//! [`Class`]. Some requests still queue normally. They show whether clients keep leaving, and they go first once they
//! have outlasted the usual timeout.
//!
//! Started conversations are never shed. Instead, they stop waiting for headroom before their clients would leave.

use std::collections::{BTreeMap, VecDeque};

use covey_prompt::Request;
use serde::{Deserialize, Serialize};

/// A client that leaves sooner than this has changed its mind rather than timed out, in microseconds.
const PATIENCE_US_MIN: u64 = 250_000;
/// How long a client has to send its request again before it counts as gone, in microseconds. The OpenAI and Anthropic
/// SDKs back off for at most 8 s.
const RETRY_US_MAX: u64 = 8_500_000;
/// Clients must leave in this many different seconds. Stopping a batch job ends many requests, but all at once.
const OCCASIONS_MIN: u32 = 4;
/// The fractions of a class's queued requests that must be abandoned for shedding to start, and to continue.
const START_SHARE: f64 = 0.1;
const CONTINUE_SHARE: f64 = 0.005;
/// The weights of one request in the moving averages of the abandoned share and of the patience.
const SHARE_WEIGHT: f64 = 0.04;
const PATIENCE_WEIGHT: f64 = 0.25;
/// Shedding ends if none of a class's clients has left for twice their patience plus this time, in microseconds.
const QUIET_US: u64 = 20_000_000;
/// How long a class's patience is remembered, in microseconds.
const MEMORY_US: u64 = 900_000_000;
/// The shortest wait after which a started conversation may evict others, in microseconds.
const STARTED_WAIT_US_MIN: u64 = 10_000_000;
/// Shedding also ends once the queue has been empty for this long, in microseconds.
const DRAINED_US: u64 = 10_000_000;
/// One in this many new conversations queues normally.
const EXEMPT_ONE_IN: u64 = 10;
/// The most classes and the most unconfirmed departures that are tracked.
pub(super) const CLASSES_MAX: usize = 64;
const DEPARTURES_MAX: usize = 4_096;
/// The most classes of one tenant, which must not crowd out the others by varying its priority (I14).
const TENANT_CLASSES_MAX: usize = 4;

/// The requests that are shed together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Class {
    pub(super) tenant: u64,
    pub(super) priority: i32,
}

impl Class {
    pub(super) fn of(request: &Request) -> Self {
        Self {
            tenant: request.tenant.queue_id(),
            priority: request.priority.max(request.tenant.priority_min),
        }
    }
}

/// A class whose clients have abandoned the queue. Gateways publish these, so that they all shed alike (I16).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Impatient {
    class: Class,
    /// How long its clients wait before they leave.
    patience_us: u64,
    pub(super) is_shedding: bool,
}

/// A client that has left before its first token.
#[derive(Clone, Copy, Debug)]
pub(super) struct Departure {
    pub(super) class: Class,
    /// Identifies the client's retry, which undoes the departure. `None` if a worker's time has already been wasted.
    pub(super) fingerprint: Option<u64>,
    pub(super) waited_us: u64,
    pub(super) at_us: u64,
}

/// What this gateway has observed of one pool's clients.
#[derive(Debug, Default)]
pub(super) struct Shedding {
    /// The clients that may still retry, oldest first.
    unconfirmed: VecDeque<Departure>,
    records: BTreeMap<Class, Record>,
    last_backlog_us: u64,
    arrivals: u64,
}

#[derive(Debug, Default)]
struct Record {
    abandoned_share: f64,
    patience_us: f64,
    occasions: u32,
    last_occasion_us: u64,
    is_shedding: bool,
}

impl Shedding {
    pub(super) fn on_departure(&mut self, departure: Departure) {
        if departure.waited_us >= PATIENCE_US_MIN && self.unconfirmed.len() < DEPARTURES_MAX {
            self.unconfirmed.push_back(departure);
        }
    }

    /// Records that a new conversation has left the queue for a worker.
    pub(super) fn on_admission(&mut self, class: Class) {
        if let Some(record) = self.records.get_mut(&class) {
            record.abandoned_share *= 1.0 - SHARE_WEIGHT;
        }
    }

    /// Counts the clients that have not come back, and forgets old evidence. `is_gone` tests a fingerprint.
    pub(super) fn on_tick(
        &mut self,
        has_backlog: bool,
        is_gone: impl Fn(u64) -> bool,
        now_us: u64,
    ) {
        let has_drained = now_us > self.last_backlog_us + DRAINED_US;
        if has_backlog {
            self.last_backlog_us = now_us;
        }

        while let Some(departure) = self
            .unconfirmed
            .pop_front_if(|departure| now_us >= departure.at_us + RETRY_US_MAX)
        {
            if departure.fingerprint.is_none_or(&is_gone) {
                self.count(departure);
            }
        }

        self.records.retain(|_, record| {
            let quiet_us = now_us.saturating_sub(record.last_occasion_us);
            let has_ended = has_drained || quiet_us >= 2 * record.patience_us as u64 + QUIET_US;

            record.is_shedding &= !has_ended;
            if has_ended {
                record.occasions = record.occasions.min(OCCASIONS_MIN / 2);
            }
            quiet_us < MEMORY_US && record.abandoned_share >= CONTINUE_SHARE
        });
    }

    fn count(&mut self, departure: Departure) {
        let tenant_classes = self
            .records
            .keys()
            .filter(|class| class.tenant == departure.class.tenant);
        let is_full =
            self.records.len() == CLASSES_MAX || tenant_classes.count() == TENANT_CLASSES_MAX;
        if is_full && !self.records.contains_key(&departure.class) {
            return;
        }

        let waited_us = departure.waited_us as f64;
        let record = self
            .records
            .entry(departure.class)
            .or_insert_with(|| Record {
                patience_us: waited_us,
                ..Record::default()
            });
        record.abandoned_share += SHARE_WEIGHT * (1.0 - record.abandoned_share);
        record.patience_us += PATIENCE_WEIGHT * (waited_us - record.patience_us);

        if departure.at_us >= record.last_occasion_us + 1_000_000 {
            record.occasions = record.occasions.saturating_add(1);
            record.last_occasion_us = departure.at_us;
        }
        record.is_shedding |=
            record.occasions >= OCCASIONS_MIN && record.abandoned_share >= START_SHARE;
    }

    /// Returns the classes that this gateway has seen abandon the queue.
    pub(super) fn impatient(&self) -> impl Iterator<Item = Impatient> {
        self.records
            .iter()
            .filter(|(_, record)| record.occasions >= OCCASIONS_MIN / 2)
            .map(|(class, record)| Impatient {
                class: *class,
                patience_us: record.patience_us as u64,
                is_shedding: record.is_shedding,
            })
    }

    /// Returns how long a started conversation may wait for headroom, in microseconds, if its client is likely to leave.
    pub(super) fn started_wait_us_max(
        &self,
        class: Class,
        announced: impl Iterator<Item = Impatient>,
    ) -> Option<u64> {
        self.impatient()
            .chain(announced)
            .filter(|impatient| impatient.class == class)
            .map(|impatient| (impatient.patience_us / 3 * 2).max(STARTED_WAIT_US_MIN))
            .max()
    }

    /// Decides on a new conversation that has to queue. If it may be shed, returns its client's expected patience in
    /// microseconds. `announced` are the classes that the peers publish.
    pub(super) fn select(
        &mut self,
        class: Class,
        announced: impl Iterator<Item = Impatient>,
    ) -> Option<u64> {
        let patience_us = self
            .impatient()
            .chain(announced)
            .filter(|impatient| impatient.class == class && impatient.is_shedding)
            .map(|impatient| impatient.patience_us)
            .max()?;

        self.arrivals += 1;
        (!self.arrivals.is_multiple_of(EXEMPT_ONE_IN)).then_some(patience_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLASS: Class = Class {
        tenant: 1,
        priority: 0,
    };
    const SECOND_US: u64 = 1_000_000;

    /// Lets ten clients leave after waiting for 30 s, `gap_us` apart.
    fn leave(shedding: &mut Shedding, class: Class, gap_us: u64) {
        for number in 0..10 {
            shedding.on_departure(Departure {
                class,
                fingerprint: Some(number),
                waited_us: 30 * SECOND_US,
                at_us: SECOND_US + number * gap_us,
            });
        }
    }

    fn tick_with_backlog(
        shedding: &mut Shedding,
        seconds: std::ops::Range<u64>,
        do_clients_retry: bool,
    ) {
        for second in seconds {
            shedding.on_tick(true, |_| !do_clients_retry, second * SECOND_US);
        }
    }

    fn shed_percent(shedding: &mut Shedding, class: Class) -> usize {
        (0..100)
            .filter_map(|_| shedding.select(class, std::iter::empty()))
            .count()
    }

    #[test]
    fn a_class_is_shed_only_while_its_own_clients_leave() {
        let mut shedding = Shedding::default();
        leave(&mut shedding, CLASS, SECOND_US);
        tick_with_backlog(&mut shedding, 0..20, false);

        assert_eq!(shed_percent(&mut shedding, CLASS), 90);
        assert_eq!(shed_percent(&mut shedding, Class { tenant: 2, ..CLASS }), 0);
        assert_eq!(
            shed_percent(
                &mut shedding,
                Class {
                    priority: 1,
                    ..CLASS
                }
            ),
            0
        );

        let at_peer = Shedding::default().select(CLASS, shedding.impatient());
        assert_eq!(at_peer, Some(30 * SECOND_US));

        tick_with_backlog(&mut shedding, 20..100, false);
        assert_eq!(shed_percent(&mut shedding, CLASS), 0);
    }

    #[test]
    fn neither_retries_nor_a_stopped_batch_job_start_shedding() {
        for (gap_us, do_clients_retry) in [(SECOND_US, true), (1_000, false)] {
            let mut shedding = Shedding::default();
            leave(&mut shedding, CLASS, gap_us);
            tick_with_backlog(&mut shedding, 0..20, do_clients_retry);

            assert_eq!(shed_percent(&mut shedding, CLASS), 0);
        }
    }

    #[test]
    fn a_tenant_with_many_priorities_does_not_crowd_out_others() {
        let mut shedding = Shedding::default();
        for priority in 0..100 {
            leave(
                &mut shedding,
                Class {
                    tenant: 2,
                    priority,
                },
                SECOND_US,
            );
        }
        leave(&mut shedding, CLASS, SECOND_US);
        tick_with_backlog(&mut shedding, 0..20, false);

        assert_eq!(shed_percent(&mut shedding, CLASS), 90);
    }
}
