//! State of the local clock compared with the clocks of the peers (P11).
//!
//! A reading is the peer's wall clock relative to the local *monotonic* clock, so that a step of the local wall clock
//! is detected at once. The peer read its clock at an unknown moment of a round trip. So a reading is an interval with
//! the length of the round trip, as in NTP ([RFC 5905](https://www.rfc-editor.org/rfc/rfc5905#section-4)). A pause of
//! either gateway or a slow link widens the interval, and never makes a right clock look wrong.
//!
//! A gateway publishes no ops if it is more than 250 ms ahead of the median for all times in these intervals. The
//! median includes the local clock (even count: the lower middle). So of two gateways, the one with the faster clock
//! publishes no ops. Ops with timestamps more than 500 ms ahead wait.
//!
//! Time is an argument; nothing here reads a clock.

use std::collections::BTreeMap;

use covey_crdt::id::ReplicaId;
use covey_crdt::mutant;
use covey_crdt::timestamp::WallMs;

use crate::context::Context;
use crate::input::MonoTime;
use crate::limits::{EPS_MS, EXCHANGE_MS, READING_MS};
use crate::observe::mesh_event::{ClockState, MeshEvent};

/// Largest accepted difference from the median, in milliseconds.
const TOLERANCE_MS: u64 = EPS_MS / 2;

/// Wall clock of a peer relative to the local monotonic clock.
#[derive(Clone, Copy, Debug)]
struct Reading {
    /// The peer's wall clock at the time of sending, minus the monotonic clock at the time of receipt.
    earliest_us: i128,
    rtt_us: u64,
    at: MonoTime,
}

impl Reading {
    fn new(now: MonoTime, wall: WallMs, rtt_us: u64) -> Self {
        Self {
            earliest_us: i128::from(wall.0) * 1_000 - i128::from(now.us),
            rtt_us,
            at: now,
        }
    }

    fn middle_us(&self) -> i128 {
        self.earliest_us + i128::from(self.rtt_us / 2)
    }

    fn latest_us(&self) -> i128 {
        // Wall clocks are rounded down to milliseconds.
        self.earliest_us + i128::from(self.rtt_us) + 1_000
    }

    fn is_valid(&self, now: MonoTime) -> bool {
        now.since_ms(self.at) <= READING_MS
    }

    /// Returns whether a newer reading is too imprecise to replace this one, and does not contradict it.
    fn is_better_than(&self, newer: &Self) -> bool {
        // Usual jitter does not count: a round trip of up to twice the time, plus a tenth of the tolerance.
        newer.rtt_us > 2 * self.rtt_us + TOLERANCE_MS * 1_000 / 10
            && newer.earliest_us <= self.latest_us()
            && self.earliest_us <= newer.latest_us()
            // The next exchange must arrive before this reading expires.
            && self.is_valid(newer.at.plus_ms(4 * EXCHANGE_MS))
    }
}

/// Milliseconds by which the local clock is ahead of the median, with the bounds of the error.
#[derive(Clone, Copy, Debug, Default)]
struct Skew {
    ms: i64,
    ms_min: i64,
    ms_max: i64,
}

impl Skew {
    const fn state(self) -> ClockState {
        if self.ms_min > TOLERANCE_MS as i64 {
            ClockState::Ahead
        } else if self.ms_max < -(TOLERANCE_MS as i64) {
            ClockState::Behind
        } else {
            ClockState::Good
        }
    }
}

/// The local clock and the readings of the peers' clocks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Clock {
    state: ClockState,
    readings: BTreeMap<ReplicaId, Reading>,
}

impl Clock {
    pub(crate) const fn state(&self) -> ClockState {
        self.state
    }

    /// Returns whether the gateway may issue timestamps (rule a).
    pub(crate) fn allows_ops(&self) -> bool {
        self.state != ClockState::Ahead || mutant::is_active("ahead-publishes")
    }

    /// Records the wall clock of a peer, which was read at most `rtt_us` ago.
    pub(crate) fn read(&mut self, now: MonoTime, peer: ReplicaId, wall: WallMs, rtt_us: u64) {
        let new = Reading::new(now, wall, rtt_us);
        let kept = self.readings.entry(peer).or_insert(new);
        // Otherwise, a pause would hide a wrong clock until the next exchange.
        if !kept.is_better_than(&new) {
            *kept = new;
        }
    }

    /// Returns whether the local clock is good and agrees with a peer's. Such a reading cannot change the state.
    pub(crate) fn is_confirmed_by(&self, ctx: &Context, peer: ReplicaId) -> bool {
        let offset_ms = self.offset_ms(ctx.now, ctx.wall.0.into(), peer);
        self.state == ClockState::Good
            && offset_ms.is_some_and(|ms| ms.unsigned_abs() < TOLERANCE_MS)
    }

    pub(crate) fn forget_peer(&mut self, peer: ReplicaId) {
        self.readings.remove(&peer);
    }

    /// Compares the local clock with the live peers' clocks.
    pub(crate) fn compare(&mut self, ctx: &mut Context, is_live: impl Fn(ReplicaId) -> bool) {
        let skew = self.skew(ctx.now, ctx.wall, is_live).unwrap_or_default();
        let state = skew.state();
        if state != self.state {
            self.state = state;
            ctx.record_event(MeshEvent::Clock {
                state,
                ahead_ms: skew.ms,
            });
        }
    }

    /// Returns the milliseconds by which the local clock is ahead of the median; `None` without a live peer.
    pub(crate) fn ahead_ms(
        &self,
        now: MonoTime,
        wall: WallMs,
        is_live: impl Fn(ReplicaId) -> bool,
    ) -> Option<i64> {
        Some(self.skew(now, wall, is_live)?.ms)
    }

    /// Returns the milliseconds by which a peer's clock is ahead of the local one.
    pub(crate) fn offset_ms(&self, now: MonoTime, wall_ms: i128, peer: ReplicaId) -> Option<i64> {
        let reading = self.readings.get(&peer).filter(|it| it.is_valid(now))?;
        let peer_ms = (reading.middle_us() + i128::from(now.us)) / 1_000;
        i64::try_from(peer_ms - wall_ms).ok()
    }

    fn skew(
        &self,
        now: MonoTime,
        wall: WallMs,
        is_live: impl Fn(ReplicaId) -> bool,
    ) -> Option<Skew> {
        let mut readings: Vec<Reading> = self
            .readings
            .iter()
            .filter(|(peer, reading)| reading.is_valid(now) && is_live(**peer))
            .map(|(_, reading)| *reading)
            .collect();
        if readings.is_empty() {
            return None;
        }
        if !mutant::is_active("median-without-self") {
            readings.push(Reading::new(now, wall, 0));
        }
        let middle = (readings.len() - 1) / 2;
        let mut ahead_of = |time_us: fn(&Reading) -> i128| {
            let median = readings.select_nth_unstable_by_key(middle, time_us).1;
            let ms = i128::from(wall.0) - (time_us(median) + i128::from(now.us)) / 1_000;
            ms.clamp(i64::MIN.into(), i64::MAX.into()) as i64
        };
        // A median grows with each of its values, so the medians of the bounds are the bounds of the median.
        Some(Skew {
            ms: ahead_of(Reading::middle_us),
            ms_min: ahead_of(Reading::latest_us),
            ms_max: ahead_of(|reading| reading.earliest_us),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(clock: &mut Clock, now_ms: u64, walls: &[u64], rtt_ms: u64) {
        for (peer, wall) in (0..).map(ReplicaId).zip(walls) {
            clock.read(
                MonoTime::from_ms(now_ms),
                peer,
                WallMs(*wall),
                rtt_ms * 1_000,
            );
        }
    }

    fn ahead_ms(clock: &Clock, now_ms: u64, own: u64) -> Option<i64> {
        clock.ahead_ms(MonoTime::from_ms(now_ms), WallMs(own), |_| true)
    }

    fn state(own: u64, others: &[u64], rtt_ms: u64) -> ClockState {
        let mut clock = Clock::default();
        read(&mut clock, 0, others, rtt_ms);
        let skew = clock.skew(MonoTime::default(), WallMs(own), |_| true);
        skew.expect("readings").state()
    }

    #[test]
    fn a_slow_minority_silences_no_healthy_gateway_p11() {
        assert_eq!(state(10_000, &[10_000, 0], 0), ClockState::Good);
        assert_eq!(state(0, &[10_000, 10_000], 0), ClockState::Behind);
    }

    #[test]
    fn of_two_gateways_the_faster_is_silent() {
        assert_eq!(state(10_000, &[0], 0), ClockState::Ahead);
        assert_eq!(state(0, &[10_000], 0), ClockState::Good);
    }

    #[test]
    fn a_clock_is_wrong_only_if_the_round_trip_cannot_explain_the_difference() {
        for (own, expected) in [
            (9_740, ClockState::Behind),
            (9_760, ClockState::Good),
            (11_240, ClockState::Good),
            (11_260, ClockState::Ahead),
        ] {
            assert_eq!(state(own, &[10_000, 10_000], 1_000), expected, "{own}");
        }
    }

    #[test]
    fn an_imprecise_reading_replaces_only_a_contradicted_or_old_one() {
        for (now_ms, peers, expected) in [
            (1_000, 11_000, 400),
            (1_000, 5_000, 5_900),
            (4_900, 14_900, -100),
        ] {
            let mut clock = Clock::default();
            read(&mut clock, 0, &[10_000; 2], 0);
            read(&mut clock, now_ms, &[peers; 2], 1_000);
            assert_eq!(ahead_ms(&clock, now_ms, 10_400 + now_ms), Some(expected));
        }
    }

    #[test]
    fn a_step_of_the_local_clock_is_detected_at_once_and_old_readings_are_ignored() {
        let mut clock = Clock::default();
        read(&mut clock, 0, &[1_000; 2], 100);
        assert_eq!(ahead_ms(&clock, 2_000, 3_050), Some(0));
        assert_eq!(ahead_ms(&clock, 2_000, 9_050), Some(6_000));
        assert_eq!(ahead_ms(&clock, READING_MS + 1, 0), None);
    }
}
