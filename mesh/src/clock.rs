//! State of the local clock compared with the clocks of the peers (P11).
//!
//! A reading is the peer's wall clock relative to the local *monotonic* clock, corrected by half the round trip, so that a step
//! of the local wall clock is detected at once. The median includes the local clock (even count: the lower middle). Of two
//! gateways, the one with the faster clock publishes no ops.
//!
//! A gateway that is ahead of the median by more than 250 ms publishes no ops. Ops with timestamps
//! more than 500 ms ahead wait.
//!
//! Not here: timestamps (`log`). Time is an argument; nothing here reads a clock.

use std::collections::BTreeMap;

use covey_crdt::id::ReplicaId;
use covey_crdt::mutant;
use covey_crdt::timestamp::WallMs;

use crate::context::Context;
use crate::input::MonoTime;
use crate::limits::{EPS_MS, READING_MS};
use crate::observe::mesh_event::{ClockState, MeshEvent};

/// Wall clock of a peer relative to the local monotonic clock.
#[derive(Clone, Copy, Debug)]
struct Reading {
    /// Wall clock minus monotonic clock, in microseconds.
    ahead_us: i128,
    at: MonoTime,
}

impl Reading {
    fn new(now: MonoTime, wall: WallMs, rtt_us: u64) -> Self {
        Self {
            ahead_us: i128::from(wall.0) * 1_000 + i128::from(rtt_us / 2) - i128::from(now.us),
            at: now,
        }
    }

    /// Returns the peer's wall clock in microseconds; `None` if the reading is too old.
    fn wall_us(&self, now: MonoTime) -> Option<i128> {
        (now.since_ms(self.at) <= READING_MS).then(|| self.ahead_us + i128::from(now.us))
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

    /// Records the wall clock of a peer, `rtt_us` / 2 ago.
    pub(crate) fn read(&mut self, now: MonoTime, peer: ReplicaId, wall: WallMs, rtt_us: u64) {
        self.readings.insert(peer, Reading::new(now, wall, rtt_us));
    }

    pub(crate) fn forget_peer(&mut self, peer: ReplicaId) {
        self.readings.remove(&peer);
    }

    /// Compares the local clock with the live peers' clocks.
    pub(crate) fn compare(&mut self, ctx: &mut Context, is_live: impl Fn(ReplicaId) -> bool) {
        let ahead_ms = self.ahead_ms(ctx.now, ctx.wall, is_live);
        let state = state_of(ahead_ms);
        if state != self.state {
            self.state = state;
            ctx.record_event(MeshEvent::Clock {
                state,
                ahead_ms: ahead_ms.unwrap_or(0),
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
        let live = self.readings.iter().filter(|(peer, _)| is_live(**peer));
        median_ahead_ms(now, wall, live.map(|(_, reading)| *reading))
    }

    /// Returns the milliseconds by which a peer's clock is ahead of the local one.
    pub(crate) fn offset_ms(&self, now: MonoTime, wall_ms: i128, peer: ReplicaId) -> Option<i64> {
        let peer_ms = self.readings.get(&peer)?.wall_us(now)? / 1_000;
        i64::try_from(peer_ms - wall_ms).ok()
    }
}

fn median_ahead_ms(
    now: MonoTime,
    wall: WallMs,
    others: impl Iterator<Item = Reading>,
) -> Option<i64> {
    let mut walls: Vec<i128> = others.filter_map(|reading| reading.wall_us(now)).collect();
    if walls.is_empty() {
        return None;
    }
    let own = i128::from(wall.0);
    if !mutant::is_active("median-without-self") {
        walls.push(own * 1_000);
    }
    let middle = (walls.len() - 1) / 2;
    let median = *walls.select_nth_unstable(middle).1 / 1_000;
    Some(i64::try_from(own - median).unwrap_or(if own > median { i64::MAX } else { i64::MIN }))
}

const fn state_of(ahead_ms: Option<i64>) -> ClockState {
    let tolerance = (EPS_MS / 2) as i64;
    match ahead_ms {
        Some(ms) if ms > tolerance => ClockState::Ahead,
        Some(ms) if ms < -tolerance => ClockState::Behind,
        _ => ClockState::Good,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ahead(own: u64, others: &[u64]) -> Option<i64> {
        let now = MonoTime::from_ms(10);
        median_ahead_ms(
            now,
            WallMs(own),
            others
                .iter()
                .map(|wall| Reading::new(now, WallMs(*wall), 0)),
        )
    }

    #[test]
    fn a_slow_minority_silences_no_healthy_gateway_p11() {
        assert_eq!(ahead(10_000, &[10_000, 0]), Some(0));
        assert_eq!(state_of(ahead(0, &[10_000, 10_000])), ClockState::Behind);
    }

    #[test]
    fn of_two_gateways_the_faster_is_silent() {
        assert_eq!(state_of(ahead(10_000, &[0])), ClockState::Ahead);
        assert_eq!(state_of(ahead(0, &[10_000])), ClockState::Good);
    }

    #[test]
    fn a_step_of_the_local_clock_is_detected_at_once_and_old_readings_are_ignored() {
        let reading = Reading::new(MonoTime::from_ms(0), WallMs(1_000), 100_000);
        let later = MonoTime::from_ms(2_000);
        assert_eq!(
            median_ahead_ms(later, WallMs(3_050), [reading, reading].into_iter()),
            Some(0)
        );
        assert_eq!(
            median_ahead_ms(later, WallMs(9_050), [reading, reading].into_iter()),
            Some(6_000)
        );
        assert_eq!(
            median_ahead_ms(
                MonoTime::from_ms(READING_MS + 1),
                WallMs(0),
                [reading].into_iter()
            ),
            None
        );
    }
}
