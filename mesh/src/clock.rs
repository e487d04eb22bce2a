//! Clock skew detection: compares the local wall clock with the median clock of the mesh (P11).
//!
//! Peers include their wall clock in their periodic exchange messages. The peer read its clock at some unknown point
//! during a round trip, so each reading is an interval as wide as that round trip, as in NTP
//! ([RFC 5905](https://www.rfc-editor.org/rfc/rfc5905#section-4)). A slow link or a paused process widens the interval,
//! but never makes a correct clock look wrong. Readings are stored relative to the local *monotonic* clock, so a jump
//! in the local wall clock shows up immediately.
//!
//! A gateway stops publishing timestamped ops when its clock is certain to be more than 250 ms ahead of the median. The
//! median includes the local clock, and is the lower middle value if the count is even. When two gateways disagree, it
//! is therefore the one with the later clock that stops.
//!
//! Calls to `mutant::is_active` enable deliberate bugs for mutation testing. They are always false in production.

use std::collections::BTreeMap;

use covey_crdt::id::ReplicaId;
use covey_crdt::mutant;
use covey_crdt::timestamp::WallMs;

use crate::context::Context;
use crate::input::MonoTime;
use crate::limits::{CLOCK_READING_TTL_MS, CLOCK_SKEW_MS_MAX, EXCHANGE_MS};
use crate::observe::mesh_event::{ClockState, MeshEvent};

/// How far the local clock may be from the median, in milliseconds.
const TOLERANCE_MS: u64 = CLOCK_SKEW_MS_MAX / 2;
/// Variation in the round-trip time that is too small to matter: a tenth of the tolerance, in microseconds.
const RTT_JITTER_US: u64 = TOLERANCE_MS * 1_000 / 10;

/// The offset of a peer's wall clock from the local monotonic clock, as an interval.
#[derive(Clone, Copy, Debug)]
struct Reading {
    /// The interval's lower bound: the peer's wall clock when sending, minus the local monotonic clock on receipt.
    earliest_us: i128,
    rtt_us: u64,
    taken_at: MonoTime,
}

impl Reading {
    fn new(now: MonoTime, wall: WallMs, rtt_us: u64) -> Self {
        Self {
            earliest_us: i128::from(wall.0) * 1_000 - i128::from(now.us),
            rtt_us,
            taken_at: now,
        }
    }

    fn middle_us(&self) -> i128 {
        self.earliest_us + i128::from(self.rtt_us / 2)
    }

    fn latest_us(&self) -> i128 {
        // Add a millisecond, because the peer rounded its wall clock down.
        self.earliest_us + i128::from(self.rtt_us) + 1_000
    }

    fn is_valid(&self, now: MonoTime) -> bool {
        now.since_ms(self.taken_at) <= CLOCK_READING_TTL_MS
    }

    /// Returns whether to keep this reading because `newer` is much less precise and does not contradict it.
    fn is_better_than(&self, newer: &Self) -> bool {
        let is_much_more_precise = newer.rtt_us > 2 * self.rtt_us + RTT_JITTER_US;
        let overlaps =
            newer.earliest_us <= self.latest_us() && self.earliest_us <= newer.latest_us();
        let outlasts_next_exchange = self.is_valid(newer.taken_at.plus_ms(4 * EXCHANGE_MS));

        is_much_more_precise && overlaps && outlasts_next_exchange
    }
}

/// How far the local clock is ahead of the median: the best estimate and its error bounds.
#[derive(Clone, Copy, Debug, Default)]
struct Skew {
    ms: i64,
    ms_min: i64,
    ms_max: i64,
}

impl Skew {
    /// Classifies the clock as wrong only if measurement error cannot explain the skew.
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

/// Tracks the peers' clocks, and whether the local clock agrees with them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Clock {
    state: ClockState,
    readings: BTreeMap<ReplicaId, Reading>,
}

impl Clock {
    pub(crate) const fn state(&self) -> ClockState {
        self.state
    }

    /// Returns whether the gateway may issue timestamps, which it must not while its clock is ahead (clock rule a).
    pub(crate) fn allows_ops(&self) -> bool {
        self.state != ClockState::Ahead || mutant::is_active("ahead-publishes")
    }

    /// Records a peer's wall clock, which the peer read at most `rtt_us` ago.
    pub(crate) fn record_reading(
        &mut self,
        now: MonoTime,
        peer: ReplicaId,
        wall: WallMs,
        rtt_us: u64,
    ) {
        let reading = Reading::new(now, wall, rtt_us);
        let stored = self.readings.entry(peer).or_insert(reading);

        // Prefer a precise reading, so that one slow round trip cannot hide a wrong clock until the next exchange.
        if !stored.is_better_than(&reading) {
            *stored = reading;
        }
    }

    /// Returns whether the local clock is good and agrees with `peer`, in which case that peer's reading cannot change
    /// the state.
    pub(crate) fn is_confirmed_by(&self, ctx: &Context, peer: ReplicaId) -> bool {
        let offset_ms = self.offset_ms(ctx.now, ctx.wall.0.into(), peer);
        self.state == ClockState::Good
            && offset_ms.is_some_and(|ms| ms.unsigned_abs() < TOLERANCE_MS)
    }

    pub(crate) fn forget_peer(&mut self, peer: ReplicaId) {
        self.readings.remove(&peer);
    }

    /// Compares the local clock with the live peers' clocks, and emits an event if its state changed.
    pub(crate) fn update_state(&mut self, ctx: &mut Context, is_live: impl Fn(ReplicaId) -> bool) {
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

    /// Returns how far the local clock is ahead of the median, or `None` if no live peer has a valid reading.
    pub(crate) fn ahead_ms(
        &self,
        now: MonoTime,
        wall: WallMs,
        is_live: impl Fn(ReplicaId) -> bool,
    ) -> Option<i64> {
        Some(self.skew(now, wall, is_live)?.ms)
    }

    /// Returns how far a peer's clock is ahead of the local wall clock `wall_ms`, or `None` without a valid reading.
    pub(crate) fn offset_ms(&self, now: MonoTime, wall_ms: i128, peer: ReplicaId) -> Option<i64> {
        let reading = self.readings.get(&peer)?;
        if !reading.is_valid(now) {
            return None;
        }

        let peer_ms = (reading.middle_us() + i128::from(now.us)) / 1_000;
        i64::try_from(peer_ms - wall_ms).ok()
    }

    /// Measures the local clock against the median clock. Returns `None` if no live peer has a valid reading.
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

        // The local clock gets a vote too.
        if !mutant::is_active("median-without-self") {
            readings.push(Reading::new(now, wall, 0));
        }

        // The median is monotonic in each input, so the medians of the readings' bounds are bounds on the true median.
        Some(Skew {
            ms: ms_ahead_of_median(now, wall, &mut readings, Reading::middle_us),
            ms_min: ms_ahead_of_median(now, wall, &mut readings, Reading::latest_us),
            ms_max: ms_ahead_of_median(now, wall, &mut readings, |reading| reading.earliest_us),
        })
    }
}

/// Returns how far `wall` is ahead of the median of `readings`, which must not be empty. `offset_us` selects the point
/// to use from each reading's interval.
fn ms_ahead_of_median(
    now: MonoTime,
    wall: WallMs,
    readings: &mut [Reading],
    offset_us: fn(&Reading) -> i128,
) -> i64 {
    let middle = (readings.len() - 1) / 2;
    let (_, median, _) = readings.select_nth_unstable_by_key(middle, offset_us);
    let median_wall_ms = (offset_us(median) + i128::from(now.us)) / 1_000;

    let ahead_ms = i128::from(wall.0) - median_wall_ms;
    ahead_ms.clamp(i64::MIN.into(), i64::MAX.into()) as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(clock: &mut Clock, now_ms: u64, walls: &[u64], rtt_ms: u64) {
        for (peer, wall) in (0..).map(ReplicaId).zip(walls) {
            clock.record_reading(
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
        assert_eq!(ahead_ms(&clock, CLOCK_READING_TTL_MS + 1, 0), None);
    }
}
