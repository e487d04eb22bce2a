//! [`MeshClock`] keeps *mesh time*, from which all timestamps are taken: the monotonic clock plus an offset (P7).
//!
//! Timestamps only rank blocks by recency and measure their age, so the gateways must agree on a time, but that time
//! need not be the date. The wall clock merely supplies the first offset, and stepping it later changes nothing.
//!
//! Every exchange carries the sender's time. The sender read it at some unknown point during a round trip, so each
//! reading is an interval as wide as that round trip, as in NTP
//! ([RFC 5905](https://www.rfc-editor.org/rfc/rfc5905#section-4)). Only the part of a difference that the round trip
//! cannot explain counts. A correction of drift therefore never overshoots, however slow or asymmetric the link is, and mesh time
//! runs no faster than the fastest oscillator and no slower than the slowest.
//!
//! Gateways that agree cancel their drift by following the median. If they disagree, the time with more [`Seniority`]
//! wins, however many gateways have the other one.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use covey_crdt::id::ReplicaId;
use covey_crdt::mutant;
use covey_crdt::timestamp::{MeshMs, WallMs};
use serde::{Deserialize, Serialize};

use crate::limits::{CLOCK_READING_TTL, CLOCK_SKEW_MAX, SEQ_MAX, TIME_TOLERANCE};
use crate::time::{MonoTime, micros, millis};

/// A time is established once gateways have shared it for this long.
const ESTABLISHED_AFTER: Duration = Duration::from_mins(1);
/// The age that a time claims to keep a state file's coverage from expiring. To keep it from being discarded, it claims
/// [`ESTABLISHED_AFTER`], so the later of two files wins.
const UNEXPIRED_FILE_AGE: Duration = Duration::from_secs(55);
/// How long a gateway waits for a peer with a junior time to give way.
const DISPUTE_MAX: Duration = CLOCK_READING_TTL.saturating_mul(2);
/// How much two reports can misstate a difference in age, apart from network delays.
const AGE_ERROR: Duration = Duration::from_secs(2);
/// Replaces [`AGE_ERROR`] in a time's first minute, when its age is reported in milliseconds.
const YOUNG_AGE_ERROR: Duration = Duration::from_millis(2);

/// Decides which of two times wins. An established time beats any other, and otherwise the older one wins.
///
/// Both fields only grow, and a report never overstates them, so two gateways cannot both give way to each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Seniority {
    is_established: bool,
    age: Duration,
}

/// The weight of a report for gateways of 0.1.0, which follow the median of the reports with the highest source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Source {
    /// The sender has not read the receiver's clock yet, and may still give way.
    #[default]
    Wall,
    Alone,
    File,
    /// The sender has read the receiver's clock, and keeps this time.
    Mesh,
}

/// A [`Seniority`] on the wire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ReportedSeniority {
    /// In the time's first minute, the milliseconds of its age. Later, more than 1 if it is established. Gateways of
    /// 0.1.0 send how many gateways have shared the time, which fits both meanings.
    gateways: u16,
    age_s: u32,
}

/// What a gateway tells its peers about its clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClockReport {
    /// The gateway's mesh time.
    pub(crate) time_ms: u64,
    /// How far the gateway's wall clock is ahead of `time_ms`. Only used to tell operators about a wrong clock.
    pub(crate) wall_ahead_ms: i64,
    source: Source,
    seniority: ReportedSeniority,
}

impl ClockReport {
    /// Returns whether the times are small enough to be repeated in summaries. The margin lets the clocks keep running.
    pub(crate) const fn is_valid(&self) -> bool {
        self.time_ms <= SEQ_MAX / 4 && self.wall_ahead_ms.unsigned_abs() <= SEQ_MAX / 4
    }
}

impl From<Seniority> for ReportedSeniority {
    fn from(seniority: Seniority) -> Self {
        let gateways = if seniority.age < ESTABLISHED_AFTER {
            seniority.age.subsec_millis() as u16
        } else {
            u16::MAX * u16::from(seniority.is_established)
        };
        let age_s = u32::try_from(seniority.age.as_secs()).unwrap_or(u32::MAX);
        Self { gateways, age_s }
    }
}

impl From<ReportedSeniority> for Seniority {
    fn from(ReportedSeniority { gateways, age_s }: ReportedSeniority) -> Self {
        let mut age = Duration::from_secs(age_s.into());
        let is_young = age < ESTABLISHED_AFTER;
        if is_young {
            age += Duration::from_millis(gateways.min(999).into());
        }
        let is_established = !is_young && gateways > 1;
        Self {
            is_established,
            age,
        }
    }
}

/// A peer's latest report.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reading {
    pub(crate) report: ClockReport,
    pub(crate) received_at: MonoTime,
    /// The peer wrote the report at most this long before it was received.
    pub(crate) rtt: Duration,
}

impl Reading {
    fn is_valid(&self, now: MonoTime) -> bool {
        now.since(self.received_at) <= CLOCK_READING_TTL
    }

    /// Returns how far the peer's time is certain to be ahead of a local clock that runs `offset_us` ahead of the
    /// monotonic clock. The result is negative if the peer is behind, and 0 if the round trip explains the difference.
    fn lead_us(&self, offset_us: i128) -> i128 {
        let local_us = i128::from(self.received_at.us) + offset_us;
        let least_us = i128::from(self.report.time_ms) * 1_000 - local_us;
        // Add a millisecond, because the peer rounded its time down.
        let most_us = least_us + i128::from(micros(self.rtt)) + 1_000;

        0.clamp(least_us, most_us)
    }
}

/// What a gateway does about a peer's time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Agrees,
    /// The peer has to give way.
    Prevails,
    /// The gateway has adopted the peer's time.
    Steps {
        step_ms: i64,
        /// When the abandoned time began, if it was wrong. Later timestamps are off by `step_ms`.
        wrong_after: Option<MeshMs>,
    },
}

/// A gateway's mesh time, and its readings of its peers' clocks.
#[derive(Clone, Debug)]
pub(crate) struct MeshClock {
    /// Mesh time minus monotonic time.
    offset_us: i128,
    /// The seniority at `seniority_at`, from when it keeps ageing.
    seniority: Seniority,
    seniority_at: MonoTime,
    /// Since when some peer has had the same time.
    shared_since: Option<MonoTime>,
    readings: BTreeMap<ReplicaId, Reading>,
    /// Since when each peer has had another time.
    disputes: BTreeMap<ReplicaId, MonoTime>,
}

impl MeshClock {
    /// Creates a clock that starts at the wall clock's time.
    pub(crate) fn new(now: MonoTime, wall: WallMs) -> Self {
        Self {
            offset_us: offset_us(now, wall.0),
            seniority: Seniority::default(),
            seniority_at: now,
            shared_since: None,
            readings: BTreeMap::new(),
            disputes: BTreeMap::new(),
        }
    }

    /// Returns the mesh time.
    pub(crate) fn time(&self, now: MonoTime) -> MeshMs {
        MeshMs(read_ms(now, self.offset_us))
    }

    /// Continues the time of a state file.
    pub(crate) fn resume_at(&mut self, now: MonoTime, time: MeshMs) {
        self.offset_us = offset_us(now, time.0);
    }

    /// Returns the report for an exchange with `peer`.
    pub(crate) fn report(&self, now: MonoTime, wall: WallMs, peer: ReplicaId) -> ClockReport {
        let time_ms = self.time(now).0;
        let has_read_peer = self.readings.contains_key(&peer);

        ClockReport {
            time_ms,
            wall_ahead_ms: saturating_i64(i128::from(wall.0) - i128::from(time_ms)),
            source: if has_read_peer {
                Source::Mesh
            } else {
                Source::Wall
            },
            seniority: self.seniority(now).into(),
        }
    }

    /// Records a reading of `peer`'s clock, and adopts that time if it wins. `usable` has the times at which the coverage
    /// from a state file would stay usable.
    pub(crate) fn record(
        &mut self,
        peer: ReplicaId,
        reading: Reading,
        usable: Option<RangeInclusive<u64>>,
    ) -> Verdict {
        let now = reading.received_at;
        let lead_us = reading.lead_us(self.offset_us);
        let mut theirs = Seniority::from(reading.report.seniority);
        self.readings.insert(peer, reading);

        if lead_us.unsigned_abs() <= TIME_TOLERANCE.as_micros() {
            self.disputes.remove(&peer);
            // A slow link can hide that the peer's seniority belongs to another time.
            if reading.rtt <= TIME_TOLERANCE {
                // A gateway of 0.1.0 counts a time as shared as soon as it has joined.
                theirs.is_established &= reading.report.seniority.gateways == u16::MAX;
                self.raise_seniority(now, theirs);
            }
            return Verdict::Agrees;
        }
        let disputed_for = now.since(*self.disputes.entry(peer).or_insert(now));
        let ours = self.seniority(now);

        let mut gives_way = theirs > ours;
        if mutant::is_active("follows-latest-clock") {
            gives_way = lead_us > 0;
        }
        let wastes_file = usable.is_some_and(|usable| {
            usable.contains(&self.time(now).0) && !usable.contains(&reading.report.time_ms)
        });

        // Gateways of 0.1.0 keep a junior time if they are the majority. The mesh then has to take theirs.
        let is_unyielding = reading.report.source == Source::Mesh
            && disputed_for >= DISPUTE_MAX
            && lead_us.unsigned_abs() > (reading.rtt + TIME_TOLERANCE).as_micros();

        let file_age = if lead_us > 0 {
            UNEXPIRED_FILE_AGE
        } else {
            ESTABLISHED_AFTER
        };
        if gives_way && wastes_file && theirs.age < file_age {
            // A young time has less to lose than a state file.
            self.outrank(now, Seniority::default(), file_age);
        } else if gives_way {
            return self.adopt(reading);
        } else if is_unyielding {
            self.outrank(now, ours, ESTABLISHED_AFTER);
            return self.adopt(reading);
        } else if lead_us < 0 && reading.rtt <= disputed_for + TIME_TOLERANCE {
            // Neither side may look senior to the other. The later time then wins, because a step forward keeps a replica.
            let is_young = theirs.age < ESTABLISHED_AFTER;
            let error = if is_young { YOUNG_AGE_ERROR } else { AGE_ERROR };
            self.outrank(now, theirs, error + 2 * reading.rtt);
        }
        Verdict::Prevails
    }

    /// Takes over a peer's time and its seniority.
    fn adopt(&mut self, reading: Reading) -> Verdict {
        let now = reading.received_at;
        let old_ms = self.time(now).0;
        let old_age = self.seniority(now).age;

        // With no good time of its own, a gateway does best to assume that the delay is the same in both directions.
        let lead_us = reading.lead_us(self.offset_us);
        let guess = (reading.rtt / 2).min(TIME_TOLERANCE);
        let step_us = lead_us + lead_us.signum() * i128::from(micros(guess));
        let step_ms = saturating_i64(step_us / 1_000);

        self.offset_us += step_us;
        self.raise_seniority(now, reading.report.seniority.into());
        self.shared_since = None;
        self.disputes.clear();

        // A suspended machine misses as much age as time. Its timestamps come from the peer's time, and are right.
        let missed_ms = millis(self.seniority(now).age - old_age);
        let error_ms = millis(AGE_ERROR + reading.rtt) + missed_ms / 8;
        let was_suspended = missed_ms.cast_signed().abs_diff(step_ms) <= error_ms;

        let began_at = MeshMs(old_ms.saturating_sub(millis(old_age)));
        let wrong_after = (!was_suspended).then_some(began_at);
        Verdict::Steps {
            step_ms,
            wrong_after,
        }
    }

    /// Cancels drift by moving to the median of the gateways that share this time, and notes how long they have done so.
    pub(crate) fn maintain(&mut self, now: MonoTime) {
        self.readings.retain(|_, reading| reading.is_valid(now));
        self.disputes
            .retain(|peer, _| self.readings.contains_key(peer));

        let mut is_shared = false;
        let mut leads_us = vec![0];
        for reading in self.readings.values() {
            // Near the tolerance, only one of two gateways may notice the difference, so the median reaches further.
            let lead_us = reading.lead_us(self.offset_us);
            if lead_us.unsigned_abs() <= CLOCK_SKEW_MAX.as_micros() {
                is_shared = true;
                // A slow reply would confirm any time, and keep the other gateways from moving closer.
                leads_us.extend((lead_us != 0 || reading.rtt <= TIME_TOLERANCE).then_some(lead_us));
            }
        }
        leads_us.sort_unstable();
        self.offset_us += leads_us[leads_us.len() / 2];

        if !is_shared {
            self.shared_since = None;
        } else if now.since(*self.shared_since.get_or_insert(now)) >= ESTABLISHED_AFTER {
            self.seniority.is_established = true;
        }
    }

    fn seniority(&self, now: MonoTime) -> Seniority {
        Seniority {
            age: self.seniority.age + now.since(self.seniority_at),
            ..self.seniority
        }
    }

    /// Raises each part of the seniority to at least that of `other`.
    fn raise_seniority(&mut self, now: MonoTime, other: Seniority) {
        self.seniority.age = self.seniority(now).age.max(other.age);
        self.seniority.is_established |= other.is_established;
        self.seniority_at = now;
    }

    /// Makes this time older than `rival` by at least `margin`, unless it wins anyway by being established.
    fn outrank(&mut self, now: MonoTime, mut rival: Seniority, margin: Duration) {
        rival.age += margin;
        if rival > self.seniority(now) {
            self.raise_seniority(now, rival);
        }
    }
}

/// Comparing wall clocks. The protocol does not depend on them, but operators read them in logs and on dashboards.
impl MeshClock {
    /// Returns how far a peer's wall clock is certain to be ahead of `wall`, or `None` without a recent reading.
    pub(crate) fn peer_wall_ahead_ms(
        &self,
        now: MonoTime,
        wall: WallMs,
        peer: ReplicaId,
    ) -> Option<i64> {
        let reading = self.readings.get(&peer)?;
        if !reading.is_valid(now) {
            return None;
        }

        let wall_ahead_us = i128::from(reading.report.wall_ahead_ms) * 1_000;
        let lead_us = reading.lead_us(offset_us(now, wall.0) - wall_ahead_us);
        Some(saturating_i64(lead_us / 1_000))
    }

    /// Returns how far `wall` is ahead of the median wall clock, or `None` if no peer has a recent reading.
    pub(crate) fn wall_ahead_ms(&self, now: MonoTime, wall: WallMs) -> Option<i64> {
        let peers = self.readings.keys();
        let mut leads_ms: Vec<i64> = peers
            .filter_map(|peer| self.peer_wall_ahead_ms(now, wall, *peer))
            .collect();
        if leads_ms.is_empty() {
            return None;
        }
        leads_ms.push(0);
        leads_ms.sort_unstable();

        // Of two middle values, the clock that is further from mesh time is more likely to have gone wrong.
        let mesh_lead_ms = saturating_i64(i128::from(self.time(now).0) - i128::from(wall.0));
        let middle = &leads_ms[(leads_ms.len() - 1) / 2..=leads_ms.len() / 2];
        let median_ms = middle.iter().min_by_key(|ms| ms.abs_diff(mesh_lead_ms))?;
        Some(median_ms.saturating_neg())
    }
}

/// Returns the offset from the monotonic clock of a clock that reads `time_ms` at `now`.
fn offset_us(now: MonoTime, time_ms: u64) -> i128 {
    i128::from(time_ms) * 1_000 - i128::from(now.us)
}

/// Reads a clock that runs `offset_us` ahead of the monotonic clock.
fn read_ms(now: MonoTime, offset_us: i128) -> u64 {
    let time_ms = (i128::from(now.us) + offset_us) / 1_000;
    time_ms.clamp(0, u64::MAX.into()) as u64
}

fn saturating_i64(value: i128) -> i64 {
    value.clamp(i64::MIN.into(), i64::MAX.into()) as i64
}

#[cfg(test)]
mod tests;
