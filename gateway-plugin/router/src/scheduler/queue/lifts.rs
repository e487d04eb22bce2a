//! [`Lifts`] keeps a tenant from starving because of service that it got before its rivals arrived (I14).
//!
//! The fair queue serves the tenant with the least recent usage. A newcomer has none, so it would stall all others until it
//! had caught up. One rule prevents that, among API keys as well as among the named tenants of a key: **once a tenant has
//! had no turn for [`CREDIT`], its rivals are lifted to the usage with which it last led the queue.** This is the *counter
//! lift* of [Virtual Token Counter](https://arxiv.org/abs/2401.00588), delayed so that a light tenant's burst goes first.
//!
//! A rival that was already waiting then had at least that usage, so only newcomers are lifted, and the weights still
//! decide the shares. A tenant that has never led counts with the usage with which it began to wait. The rule reads only
//! the merged queue and the shared usage, so it does not matter at which gateways the requests arrive (I16).

use std::time::Duration;

use covey_crdt::mutant;
use covey_crdt::table::Table;

use super::fair_queue::{FairQueue, Ticket};
use super::time::{QueueTime, RESOLUTION};
use crate::tenants::WORK_DECAY_S;

/// How long lighter tenants may go first. It is a time, because any number of tokens is too much for very small requests.
pub(crate) const CREDIT: Duration = Duration::from_secs(2);
/// With more standings than this, only those of waiting tenants are kept (I9).
const STANDINGS_MAX: usize = 4_096;

/// The lifts of keys and named tenants. Amounts of usage are stored as virtual times, so they decay without being updated.
#[derive(Debug, Default)]
pub(super) struct Lifts {
    by_id: Table<u64, Standing>,
    /// The virtual times to which rivals are currently lifted, by [`Standing::parent`].
    floors: Table<Option<u64>, QueueTime>,
}

#[derive(Debug)]
struct Standing {
    /// A named tenant's key, or `None` for a key. Rivals have the same parent.
    parent: Option<u64>,
    turn_at: QueueTime,
    /// The virtual time with which the tenant last led the queue.
    led_with: QueueTime,
    /// The tenant's highest virtual time. Lifts start from here, so that they do not cancel a refund.
    peak: QueueTime,
    /// The usage that is added to the tenant's own.
    lift: QueueTime,
}

impl Lifts {
    /// Starts to track the key and the tenant of a ticket that joins the merged queue.
    pub(super) fn on_queued(&mut self, ticket: &Ticket) {
        for (id, parent) in [(ticket.key, None), (ticket.tenant, Some(ticket.key))] {
            self.by_id.entry(id).or_insert(Standing {
                parent,
                turn_at: ticket.since,
                led_with: QueueTime::MAX,
                peak: QueueTime::MIN,
                lift: QueueTime::MIN,
            });
        }
    }

    /// Records who leads the merged queue. Leading counts as a turn only if the tenant was served since it last led.
    pub(super) fn record_leader(&mut self, queue: &FairQueue, now: QueueTime) {
        let leader = queue.in_order().next();
        for id in leader.iter().flat_map(|ticket| [ticket.key, ticket.tenant]) {
            if let Some(standing) = self.by_id.get_mut(&id)
                && let Some(virtual_time) = queue.virtual_time(id)
            {
                if virtual_time > standing.led_with {
                    standing.turn_at = now;
                }
                standing.led_with = virtual_time;
            }
        }
    }

    /// Finds the starving tenants of the merged queue, and forgets those that have left it long ago.
    pub(super) fn review(&mut self, queue: &FairQueue, now: QueueTime) {
        self.record_leader(queue, now);
        self.floors.clear();

        let has_room = self.by_id.len() <= STANDINGS_MAX;
        self.by_id.retain(|id, standing| {
            let without_turn = now - standing.turn_at;
            let Some(virtual_time) = queue.virtual_time(*id) else {
                return has_room && without_turn.as_secs_f64() < WORK_DECAY_S;
            };

            standing.led_with = standing.led_with.min(virtual_time);
            if without_turn >= CREDIT && !mutant::is_active("newcomer-not-lifted") {
                // Stay just below the starving tenant, so that a light tenant's next request still goes first.
                let floor = self.floors.entry(standing.parent).or_insert(QueueTime::MIN);
                *floor = (standing.led_with - 2 * RESOLUTION).max(*floor);
            }
            true
        });
    }

    /// Raises the floor for the rivals of a tenant that starves because a peer has lifted it to `virtual_time`. That peer
    /// may have seen a turn that this gateway missed, and so have a higher floor.
    pub(super) fn match_peer(
        &mut self,
        id: u64,
        virtual_time: QueueTime,
        usage_of: impl Fn(u64) -> f64,
        now: QueueTime,
    ) {
        if let Some(standing) = self.by_id.get(&id)
            && now - standing.turn_at >= CREDIT
            && let Some(floor) = self.floors.get_mut(&standing.parent)
        {
            let lift = virtual_time.to_usage(now) - usage_of(id);
            *floor = (QueueTime::from_usage(lift, now) - 2 * RESOLUTION).max(*floor);
        }
    }

    /// Lifts a waiting key or tenant if a rival is starving. Tenants without usage keep their order of arrival.
    pub(super) fn lift(&mut self, id: u64, usage: f64, now: QueueTime) {
        let virtual_time = QueueTime::from_usage(self.lifted(id, usage, now), now);
        let Some(standing) = self.by_id.get_mut(&id) else {
            return;
        };

        standing.peak = standing.peak.max(virtual_time);
        if let Some(&floor) = self.floors.get(&standing.parent)
            && floor > standing.peak
            && virtual_time > now
        {
            let missing = floor.to_usage(now) - standing.peak.to_usage(now);
            standing.lift = QueueTime::from_usage(standing.lift.to_usage(now) + missing, now);
            standing.peak = floor;
        }
    }

    /// Returns the `usage` of a key or a tenant with its lift, in weighted tokens.
    pub(super) fn lifted(&self, id: u64, usage: f64, now: QueueTime) -> f64 {
        let standing = self.by_id.get(&id);
        usage + standing.map_or(0.0, |standing| standing.lift.to_usage(now))
    }
}
