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
//! A gateway follows the median of these times, including its own. That one rule makes a new gateway adopt the mesh's
//! time, cancels drift, and makes the smaller of two sides adopt the larger one's time when they meet. [`Source`]
//! decides who has a vote, and [`Seniority`] breaks ties.

use std::collections::BTreeMap;
use std::time::Duration;

use covey_crdt::id::{GatewayName, ReplicaId};
use covey_crdt::mutant;
use covey_crdt::timestamp::{MeshMs, WallMs};
use serde::{Deserialize, Serialize};

use crate::limits::{CLOCK_READING_TTL, SEQ_MAX, TIME_TOLERANCE};
use crate::time::{MonoTime, micros};

/// How long a lone gateway's time can be outvoted by gateways that start after it, as in a restart of the whole mesh.
const ESTABLISHED_S: u32 = 60;

/// What a gateway's time is based on. Only the gateways with the best source have a vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Source {
    /// The gateway is joining, and proposes its wall clock's time in case the whole mesh is starting.
    #[default]
    Wall,
    /// The gateway has joined on its own, and started its time from its wall clock.
    Alone,
    /// The gateway continues the time in its state file, advanced by the downtime that its wall clock shows.
    File,
    /// The time is established: other gateways have shared it, or it has been in use for [`ESTABLISHED_S`].
    Mesh,
}

/// Decides which of two equally large sides keeps its time: the one that was once larger, or else the older one.
///
/// Both fields only grow, and a peer's copy is never newer than the original, so only equally old sides can both give way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Seniority {
    /// The most gateways that have shared this time at once.
    gateways: u16,
    /// For how many seconds this time has been running.
    age_s: u32,
}

/// What a gateway tells its peers about its clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClockReport {
    /// The gateway's mesh time, or its proposal while it is joining.
    pub(crate) time_ms: u64,
    /// How far the gateway's wall clock is ahead of `time_ms`. Only used to tell operators about a wrong clock.
    pub(crate) wall_ahead_ms: i64,
    source: Source,
    seniority: Seniority,
}

impl ClockReport {
    /// Returns whether the times are small enough to be repeated in summaries. The margin lets the clocks keep running.
    pub(crate) const fn is_valid(&self) -> bool {
        self.time_ms <= SEQ_MAX / 4 && self.wall_ahead_ms.unsigned_abs() <= SEQ_MAX / 4
    }
}

/// A peer's latest report.
#[derive(Clone, Debug)]
pub(crate) struct Reading {
    name: GatewayName,
    has_joined: bool,
    report: ClockReport,
    received_at: MonoTime,
    /// The peer wrote the report at most this long before it was received.
    rtt: Duration,
    /// False if the peer may have restarted since, and votes under its new replica ID.
    has_vote: bool,
}

impl Reading {
    pub(crate) const fn new(
        name: GatewayName,
        has_joined: bool,
        report: ClockReport,
        received_at: MonoTime,
        rtt: Duration,
    ) -> Self {
        Self {
            name,
            has_joined,
            report,
            received_at,
            rtt,
            has_vote: true,
        }
    }

    /// Returns whether the peer has the time of a local clock that runs `offset_us` ahead of the monotonic clock.
    fn agrees_with(&self, offset_us: i128) -> bool {
        is_within_tolerance(self.lead_us(offset_us))
    }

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

/// One gateway's opinion about the time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Vote {
    /// How far the voter's time is certain to be ahead of the local mesh time.
    lead_us: i128,
    seniority: Seniority,
    /// How much further away the voter's time may be.
    uncertainty: Duration,
}

/// A gateway's mesh time, and its readings of its peers' clocks.
#[derive(Clone, Debug)]
pub(crate) struct MeshClock {
    /// Mesh time minus monotonic time.
    offset_us: i128,
    source: Source,
    has_joined: bool,
    /// The offset that this gateway reports until it has joined. Reporting the offset that it has adopted instead would
    /// give extra votes to whichever peer it happened to meet first.
    proposed_offset_us: i128,
    /// The seniority at `seniority_at`, from when it keeps ageing.
    seniority: Seniority,
    seniority_at: MonoTime,
    /// The readings outlive their links for a few seconds, so that the order in which links break and return does not
    /// decide the vote.
    readings: BTreeMap<ReplicaId, Reading>,
}

impl MeshClock {
    /// Creates a clock that starts at the wall clock's time.
    pub(crate) fn new(now: MonoTime, wall: WallMs) -> Self {
        let offset_us = offset_us(now, wall.0);
        Self {
            offset_us,
            source: Source::Wall,
            has_joined: false,
            proposed_offset_us: offset_us,
            seniority: Seniority::default(),
            seniority_at: now,
            readings: BTreeMap::new(),
        }
    }

    /// Returns the mesh time.
    pub(crate) fn time(&self, now: MonoTime) -> MeshMs {
        MeshMs(read_ms(now, self.offset_us))
    }

    /// Continues the time of a state file. Of several files or sections, the latest counts, so that no saved timestamp
    /// is in the future.
    pub(crate) fn resume_at(&mut self, now: MonoTime, time: MeshMs) {
        if self.source < Source::File || time > self.time(now) {
            self.offset_us = offset_us(now, time.0);
            self.proposed_offset_us = self.offset_us;
        }
        self.source = self.source.max(Source::File);
    }

    /// Records that the gateway has joined, and from now on votes for the time that it uses.
    pub(crate) fn set_joined(&mut self, now: MonoTime) {
        self.has_joined = true;
        self.update_source(now);
    }

    /// Returns the report for an exchange.
    pub(crate) fn report(&self, now: MonoTime, wall: WallMs) -> ClockReport {
        let time_ms = read_ms(now, self.reported_offset_us());
        ClockReport {
            time_ms,
            wall_ahead_ms: saturating_i64(i128::from(wall.0) - i128::from(time_ms)),
            source: self.source,
            seniority: self.seniority(now),
        }
    }

    /// Records a reading of `peer`'s clock. Returns whether the peer has a different time.
    pub(crate) fn record(&mut self, peer: ReplicaId, reading: Reading) -> bool {
        // A new replica with a known name has either restarted, or was given the same name as another gateway (R9).
        // Until the other one reports again, it may support the local time, but must not help to outvote it.
        if !self.readings.contains_key(&peer) {
            for other in self.readings.values_mut() {
                if other.name == reading.name && !other.agrees_with(self.offset_us) {
                    other.has_vote = false;
                }
            }
        }

        let has_other_time = !reading.agrees_with(self.offset_us);
        self.readings.insert(peer, reading);
        has_other_time
    }

    /// Moves the time to the median of the votes. Returns the step in milliseconds if it exceeds the tolerance, which
    /// means that this gateway has adopted another side's time.
    pub(crate) fn follow_median(&mut self, now: MonoTime) -> Option<i64> {
        self.readings.retain(|_, reading| reading.is_valid(now));
        self.establish_shared_time();

        let source = self.best_source();
        let mut votes = self.votes(now, source);
        let winner = median(&mut votes, source);
        let is_other_side = !is_within_tolerance(winner.lead_us);

        // With no good time of its own, a gateway does best to assume that the delay is the same in both directions.
        let mut step_us = winner.lead_us;
        if is_other_side {
            let guess = (winner.uncertainty / 2).min(TIME_TOLERANCE);
            step_us += step_us.signum() * i128::from(micros(guess));
        }
        self.offset_us += step_us;

        // All gateways of a side must claim the same seniority, or they would break a tie differently.
        let seniority = side_seniority(&votes, winner);
        if seniority != self.seniority(now) {
            self.seniority = seniority;
            self.seniority_at = now;
        }
        if self.has_joined {
            self.update_source(now);
        }

        is_other_side.then(|| saturating_i64(step_us / 1_000))
    }

    /// Raises a joined gateway's source to that of the time which it follows.
    fn update_source(&mut self, now: MonoTime) {
        let seniority = self.seniority(now);
        let is_established = seniority.gateways > 1 || seniority.age_s >= ESTABLISHED_S;
        self.source = if is_established {
            Source::Mesh
        } else {
            self.best_source().max(Source::Alone)
        };
    }

    /// Establishes this gateway's time as soon as a joined peer shares it, even if the peer's report does not say so yet.
    /// Otherwise, the first gateway to learn that its time is shared would outvote any majority.
    ///
    /// Peers that only agree with each other must say so themselves: they may never have met, and be about to adopt this
    /// gateway's time.
    fn establish_shared_time(&mut self) {
        if !self.has_joined {
            return;
        }

        for reading in self.readings.values_mut() {
            if reading.has_joined && reading.agrees_with(self.offset_us) {
                reading.report.source = Source::Mesh;
                self.source = Source::Mesh;
            }
        }
    }

    fn voters(&self) -> impl Iterator<Item = &Reading> {
        self.readings.values().filter(|reading| reading.has_vote)
    }

    fn best_source(&self) -> Source {
        let sources = self.voters().map(|reading| reading.report.source);
        sources.fold(self.source, Ord::max)
    }

    /// Returns the votes of the gateways that have the best source. There is at least one.
    fn votes(&self, now: MonoTime, best_source: Source) -> Vec<Vote> {
        let mut votes = Vec::with_capacity(self.readings.len() + 1);
        for reading in self.voters() {
            if reading.report.source == best_source {
                votes.push(Vote {
                    lead_us: reading.lead_us(self.offset_us),
                    seniority: reading.report.seniority,
                    uncertainty: reading.rtt,
                });
            }
        }

        let abstains = mutant::is_active("median-without-self") && !votes.is_empty();
        if self.source == best_source && !abstains {
            votes.push(Vote {
                lead_us: self.reported_offset_us() - self.offset_us,
                seniority: self.seniority(now),
                uncertainty: Duration::ZERO,
            });
        }
        votes
    }

    fn reported_offset_us(&self) -> i128 {
        if self.has_joined {
            self.offset_us
        } else {
            self.proposed_offset_us
        }
    }

    fn seniority(&self, now: MonoTime) -> Seniority {
        let elapsed_s = u32::try_from(now.since(self.seniority_at).as_secs()).unwrap_or(u32::MAX);
        Seniority {
            age_s: self.seniority.age_s.saturating_add(elapsed_s),
            ..self.seniority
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
        let peers = self.readings.iter().filter(|(_, reading)| reading.has_vote);
        let mut leads_ms: Vec<i64> = peers
            .filter_map(|(peer, _)| self.peer_wall_ahead_ms(now, wall, *peer))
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

/// Returns the median of at least one vote. Of two middle votes, the more senior wins, and otherwise the later one,
/// because a step forward never forces a gateway to discard its replica.
fn median(votes: &mut [Vote], source: Source) -> Vote {
    votes.sort_unstable();
    if mutant::is_active("follows-latest-clock") {
        return votes[votes.len() - 1];
    }

    let earlier = votes[(votes.len() - 1) / 2];
    let later = votes[votes.len() / 2];

    // Underestimating the downtime since a state file was saved does no harm, but overestimating it expires coverage.
    if source == Source::File || side_seniority(votes, earlier) > side_seniority(votes, later) {
        earlier
    } else {
        later
    }
}

/// Returns the seniority of the gateways that share a `member`'s time. It is the highest that any of them claims, because
/// the other claims are merely out of date.
fn side_seniority(votes: &[Vote], member: Vote) -> Seniority {
    let side = votes
        .iter()
        .filter(|vote| is_within_tolerance(vote.lead_us - member.lead_us));

    let mut seniority = Seniority {
        gateways: u16::try_from(side.clone().count()).unwrap_or(u16::MAX),
        age_s: 0,
    };
    for vote in side {
        seniority.gateways = seniority.gateways.max(vote.seniority.gateways);
        seniority.age_s = seniority.age_s.max(vote.seniority.age_s);
    }
    seniority
}

fn is_within_tolerance(difference_us: i128) -> bool {
    difference_us.abs() <= i128::from(micros(TIME_TOLERANCE))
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
