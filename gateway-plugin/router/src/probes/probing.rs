//! [`Probing`]: whether this gateway owns a worker, and when it sends each [`Probe`].
//!
//! A gateway is an owner unless two others with higher ranks publish [`ProbeResults`] that agree with its own view of the
//! worker's health. This one rule has no leader and needs no list of members:
//!
//! - An owner that alone cannot reach the worker no longer counts for the others, so the next one replaces it.
//! - A worker that is down for all gateways still has only two owners.
//! - Each side of a partition has its own owners.
//!
//! Health stays local. The failure of an owner causes a check, and never a verdict. Upholds I16.

use covey_crdt::id::ReplicaId;
use strum::EnumCount as _;
use xxhash_rust::xxh3::xxh3_64;

use super::results::ProbeResults;
use crate::clock::micros;
use crate::config::Config;
use crate::random::mix;
use crate::workers::{Health, WorkerSpec};

const OWNERS: usize = 2;
/// Gateways take over in the order of their ranks, so that most of them see two new owners first. This is the mean time
/// between two of them, and the longest delay, in microseconds.
const TAKEOVER_STEP_US: u64 = 50_000;
const TAKEOVER_US_MAX: u64 = 1_000_000;
/// Time in which the boot ID that an owner has read should reach the replica, and a new gateway should get the
/// registers, in microseconds.
const CONFIRMATION_US: u64 = 1_000_000;
/// Health intervals between two checks by a gateway that is no owner, at least. Together, they send one in each interval.
const RARE_INTERVALS: u64 = 30;
/// Shortest pause before a probe that requests cause, in microseconds.
pub(crate) const REQUESTED_PAUSE_US: u64 = 200_000;
/// Longest pause between two reads of metrics that are the only sign of life or of load, in microseconds.
const URGENT_PAUSE_US: u64 = 1_000_000;
/// A gateway that owns more workers probes each of them less often.
const OWNED_MAX: u64 = 1_000;

/// A periodic request to a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumCount, strum::VariantArray)]
pub enum Probe {
    /// The health check.
    Health,
    /// The list of its models.
    Models,
    /// Its metrics.
    Metrics,
}

/// What the schedule of a worker depends on, besides its [`Probing`].
#[derive(Clone, Copy)]
pub(crate) struct Situation<'a> {
    pub(crate) config: &'a Config,
    pub(crate) health: &'a Health,
    /// Number of connected gateways, and of the workers that this one owns.
    pub(crate) gateways: u64,
    pub(crate) owned: u64,
    /// Whether only the workers know most of the load, because most gateways are unreachable.
    pub(crate) lacks_load: bool,
    /// Whether the registers of the owners may not have arrived yet.
    pub(crate) is_joining: bool,
    /// Whether this gateway has the worker's description, and whether the owners will supply it.
    pub(crate) is_described: bool,
    pub(crate) gets_description: bool,
    /// Whether only a new report can show if requests have to wait.
    pub(crate) is_report_wanted: bool,
    pub(crate) now_us: u64,
}

/// The state of one worker. Times are on the router's clock.
#[derive(Debug, Default)]
pub(crate) struct Probing {
    /// Identifies its registers. Gateways share probes only if they would send the same ones.
    pub(crate) topic: u64,
    pub(crate) own: ProbeResults,
    pub(crate) is_owner: bool,
    pub(crate) is_first_owner: bool,
    /// Whether this gateway has read a description that it has not published.
    pub(crate) has_new_description: bool,
    /// The versions of the measurement and of the description that were taken from an owner.
    pub(crate) measurement_version: u64,
    pub(crate) description_version: u64,
    /// Whether the external load of its last read was computed.
    pub(crate) has_total: bool,
    /// Whether the last health check has timed out.
    pub(crate) is_slow: bool,
    /// The owners whose checks fail, and whether those of any pass.
    failing_peers: Vec<ReplicaId>,
    is_up_elsewhere: bool,
    failing_since_us: u64,
    pub(crate) takeover_us: Option<u64>,
    timers: [Timer; Probe::COUNT],
}

#[derive(Clone, Copy, Debug, Default)]
struct Timer {
    /// The last start or end of the probe; `None` until the worker has a schedule.
    last_us: Option<u64>,
    /// Number of starts.
    count: u64,
    wanted_us: Option<u64>,
    due_us: u64,
}

impl Probing {
    /// Starts again, unless the probes of the worker stay the same.
    pub(crate) fn configure(&mut self, spec: &WorkerSpec, was_listed: bool, config: &Config) {
        let key = spec
            .authorization
            .as_ref()
            .or(config.worker_authorization.as_ref())
            .map(|it| xxh3_64(it.as_bytes()));
        let needs_events = config.discovers_events && spec.events.is_none();
        let sizes = [
            config.worker_capacity_tokens,
            spec.offload_tokens.or(config.worker_offload_tokens),
        ];
        let intervals = [config.health_interval, config.probe_interval].map(micros);
        let all = (
            spec.id.name(),
            spec.rank(),
            &spec.url,
            key,
            needs_events,
            sizes,
            intervals,
        );
        let topic = xxh3_64(&crate::mesh::encode(&all));
        if !was_listed || topic != self.topic {
            *self = Self {
                topic,
                ..Self::default()
            };
        }
    }

    /// Decides the role of this gateway from the findings of the others. `is_confirmed` tells whether the replica has the
    /// boot ID in them. If not, their writers may be unable to publish it.
    pub(crate) fn decide<'a>(
        &mut self,
        peers: impl Iterator<Item = (ReplicaId, &'a ProbeResults)> + Clone,
        is_confirmed: bool,
        at: Situation<'_>,
    ) {
        let (is_failing, rank) = (at.health.is_failing(), self.own.rank);
        let ahead = peers
            .clone()
            .filter(|(_, it)| it.rank > rank && it.is_failing() == is_failing)
            .count();
        // Further owners would not help against two engines with one ID.
        if ahead >= if is_confirmed { OWNERS } else { 2 * OWNERS } {
            (self.is_owner, self.takeover_us) = (false, None);
            self.own = ProbeResults {
                rank,
                ..ProbeResults::default()
            };
        } else if !self.is_owner {
            let delay_us = part(
                (TAKEOVER_STEP_US * (at.gateways - 1)).min(TAKEOVER_US_MAX),
                !rank,
            );
            let from_us = at.now_us
                + delay_us
                + if ahead >= OWNERS || at.is_joining {
                    CONFIRMATION_US
                } else {
                    0
                };
            self.takeover_us = Some(from_us.min(self.takeover_us.unwrap_or(u64::MAX)))
                .filter(|us| *us > at.now_us);
            if self.takeover_us.is_none() {
                self.is_owner = true;
                // Until its own read, it passes on what the previous owners have found.
                self.has_new_description = true;
                self.want(Probe::Health, at.now_us);
            }
        }
        self.is_first_owner = self.is_owner && ahead == 0;
        let is_up_elsewhere = peers.clone().any(|(_, it)| it.is_up == Some(true));
        if !std::mem::replace(&mut self.is_up_elsewhere, is_up_elsewhere)
            && is_up_elsewhere
            && is_failing
            && !self.is_owner
        {
            // An engine that returns must not get the checks of all gateways at once.
            self.record_end(
                Probe::Health,
                at.now_us
                    .saturating_sub(part(micros(at.config.health_interval), rank)),
            );
        }
        let failing: Vec<_> = peers
            .filter(|(_, it)| it.is_failing())
            .map(|(peer, _)| peer)
            .collect();
        if !is_failing
            && !self.is_owner
            && failing
                .iter()
                .any(|peer| !self.failing_peers.contains(peer))
        {
            self.want(
                Probe::Health,
                at.now_us + part(micros(at.config.health_interval) / 4, rank),
            );
        }
        if self.failing_peers.is_empty() {
            self.failing_since_us = at.now_us;
        }
        self.failing_peers = failing;
    }

    /// Returns whether the checks of the owners fail, and these have had time to find a sign of life in the metrics.
    pub(crate) const fn confirms_failure(&self, now_us: u64) -> bool {
        now_us >= self.failing_since_us + URGENT_PAUSE_US
            && !self.failing_peers.is_empty()
            && !self.is_up_elsewhere
    }

    /// Asks for a probe at this time, whatever the role.
    pub(crate) fn want(&mut self, probe: Probe, at_us: u64) {
        self.timers[probe as usize].wanted_us.get_or_insert(at_us);
    }

    pub(crate) const fn record_start(&mut self, probe: Probe, now_us: u64) {
        let timer = &mut self.timers[probe as usize];
        *timer = Timer {
            last_us: Some(now_us),
            count: timer.count + 1,
            wanted_us: None,
            due_us: u64::MAX,
        };
    }

    /// Returns how long the current probe has been running, at most.
    pub(crate) fn elapsed_us(&self, probe: Probe, now_us: u64) -> u64 {
        now_us.saturating_sub(self.timers[probe as usize].last_us.unwrap_or(now_us))
    }

    /// Lets the pause start now, so that a slow engine does not get one probe after the other.
    pub(crate) const fn record_end(&mut self, probe: Probe, now_us: u64) {
        self.timers[probe as usize].last_us = Some(now_us);
    }

    /// Returns the time at which a probe is due or the role changes; the largest number for never.
    pub(crate) fn due_us(&self, probe: Probe) -> u64 {
        self.timers[probe as usize]
            .due_us
            .min(self.takeover_us.unwrap_or(u64::MAX))
    }

    pub(crate) fn schedule(&mut self, probe: Probe, at: Situation<'_>) {
        let (pause_us, timer) = (self.pause_us(probe, at), &mut self.timers[probe as usize]);
        let last_us = *timer.last_us.get_or_insert(at.now_us);
        let random = mix(self.own.rank ^ (timer.count << 2 | probe as u64));
        // The first pause spreads the workers over time. Later ones vary by a tenth, so that they stay apart.
        let jittered = |us: u64| {
            if timer.count <= 1 {
                us / 2 + part(us / 2, random)
            } else {
                us - us / 10 + part(us / 5, random)
            }
        };
        let regular_us = pause_us.map_or(u64::MAX, |us| last_us.saturating_add(jittered(us)));
        let earliest_us = if probe == Probe::Models && timer.count > 0 {
            last_us + REQUESTED_PAUSE_US
        } else {
            0
        };
        timer.due_us = regular_us.min(timer.wanted_us.map_or(u64::MAX, |us| us.max(earliest_us)));
    }

    /// Returns the mean pause between two probes; `None` if the owners send them.
    fn pause_us(&self, probe: Probe, at: Situation<'_>) -> Option<u64> {
        let (health_us, read_us) = (
            micros(at.config.health_interval),
            micros(at.config.probe_interval),
        );
        let stretched = |us: u64| us.saturating_mul(at.owned.max(OWNED_MAX)) / OWNED_MAX;
        let is_unsure = if at.health.is_down() {
            self.is_up_elsewhere
        } else {
            at.health.is_failing() || (self.is_slow && !self.failing_peers.is_empty())
        };
        match probe {
            Probe::Health if is_unsure => Some(health_us),
            Probe::Health if self.is_owner => Some(stretched(health_us)),
            Probe::Health => Some(health_us.saturating_mul(at.gateways.max(RARE_INTERVALS))),
            Probe::Models if !self.is_owner && at.gets_description => None,
            // The worker gets no requests until it is described.
            Probe::Models if !at.is_described => Some(stretched(read_us.min(health_us))),
            Probe::Models => Some(stretched(read_us)),
            // Owners can take a worker for idle, and would then never report the end of its stall.
            Probe::Metrics if !self.is_owner && !is_unsure && !at.health.is_stalled() => None,
            Probe::Metrics if self.is_first_owner && at.is_report_wanted => {
                Some(stretched(read_us.min(REQUESTED_PAUSE_US)))
            }
            Probe::Metrics if self.is_slow || (at.lacks_load && self.is_first_owner) => {
                Some(stretched(read_us.min(URGENT_PAUSE_US)))
            }
            Probe::Metrics => Some(stretched(read_us)),
        }
    }
}

/// Returns the part of a time that `share` is of all 64-bit numbers.
const fn part(us: u64, share: u64) -> u64 {
    ((us as u128 * share as u128) >> 64) as u64
}
