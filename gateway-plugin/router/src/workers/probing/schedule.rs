//! [`Probing`] decides whether this gateway owns a worker, and when it sends each [`Probe`].
//!
//! Gateways are ordered by how few endpoints they are [blocked](super::reads) from, then by whether they are in the
//! worker's zone, and then by rendezvous hashing. A gateway is an owner unless two gateways ahead of it publish results
//! that agree with its own view of the worker's health. This rule needs no leader and no member list:
//!
//! - An owner that alone cannot reach or read the worker no longer counts, so the next gateway replaces it.
//! - A worker that is down, or lacks an endpoint, for all gateways still has only two owners.
//! - Each side of a partition has its own owners.
//!
//! The other gateways are *followers*. An owner's failure makes them check for themselves, and is never taken as a
//! verdict. Upholds I16 and I19.

use std::cmp::Reverse;
use std::time::Duration;

use covey_crdt::id::ReplicaId;
use strum::{EnumCount as _, VariantArray as _};
use xxhash_rust::xxh3::xxh3_64;

use super::liveness::Liveness;
use super::probe::Probe;
use super::read_error::ReadError;
use super::reads::{Access, FAILURES_MAX, Outcome, Reads};
use super::results::{CacheSizes, Owner, ProbeResults};
use crate::clock::{Instant, micros};
use crate::config::{Config, WorkerSpec};
use crate::random::mix;
use crate::registers::encode;
use crate::workers::Health;

/// The shortest pause between probes that requests trigger.
pub(crate) const REQUESTED_PAUSE: Duration = Duration::from_millis(200);

const OWNERS: usize = 2;
/// Gateways take over in order of priority, so that most of them see two new owners before their turn comes. These are
/// the mean time between two turns, and the longest delay.
const TAKEOVER_STEP: Duration = Duration::from_millis(50);
const TAKEOVER_DELAY_MAX: Duration = Duration::from_secs(1);
/// The time allowed for an owner's boot ID to reach the replica, and for a new gateway to receive the registers.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(1);
/// A follower's routine checks are at least this many intervals apart. All followers together send one per interval.
const RARE_INTERVALS: u64 = 30;
/// The longest pause between scrapes when they are the only evidence of progress or load.
const URGENT_PAUSE: Duration = Duration::from_secs(1);
/// The server info is expensive for some engines, and changes only when they restart.
const SERVER_INFO_PAUSE: Duration = Duration::from_secs(60);
/// A gateway that owns more workers than this probes each of them less often.
const OWNED_MAX: u64 = 1_000;

/// The probe state of one worker.
#[derive(Debug, Default)]
pub(crate) struct Probing {
    /// Identifies the worker's registers. Gateways share results only if they would send the same probes.
    pub(crate) topic: u64,
    pub(crate) duty: Duty,
    /// What this gateway publishes while it is an owner.
    pub(crate) own: ProbeResults,
    pub(crate) peers: PeerSummary,
    pub(crate) liveness: Liveness,
    /// Whether this gateway has read a description that it has not published.
    pub(crate) has_new_description: bool,
    /// The versions of the measurement and description that were last adopted from an owner, or 0.
    pub(crate) measurement_version: u64,
    pub(crate) description_version: u64,
    /// Whether the external load was computed for the last scrape.
    pub(crate) has_total: bool,
    /// Whether the last health check timed out.
    pub(crate) is_slow: bool,
    timers: [Timer; Probe::COUNT],
}

/// This gateway's part in probing a worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Duty {
    #[default]
    Follower,
    /// Becomes an owner at the given time, unless other gateways do so first.
    Candidate {
        takeover_at: Instant,
    },
    Owner,
    /// The owner that also sends the extra scrapes for a busy worker.
    FirstOwner,
}

/// What the other owners currently publish.
#[derive(Debug, Default)]
pub(crate) struct PeerSummary {
    /// The best outcome of each probe.
    pub(crate) reads: Reads,
    /// Whether any owner's health checks pass.
    pub(crate) is_up: bool,
    cache_sizes: CacheSizes,
    /// The owners whose health checks fail, and since when there have been any.
    failing: Vec<ReplicaId>,
    failing_since: Instant,
}

impl PeerSummary {
    /// Returns whether the health checks of any owner fail.
    pub(crate) const fn has_failing(&self) -> bool {
        !self.failing.is_empty()
    }
}

/// The inputs to a worker's schedule from outside its [`Probing`].
#[derive(Clone, Copy)]
pub(crate) struct Situation<'a> {
    pub(crate) config: &'a Config,
    pub(crate) health: &'a Health,
    /// The number of connected gateways, including this one.
    pub(crate) gateways: u64,
    /// The number of workers that this gateway owns.
    pub(crate) owned: u64,
    /// Whether most gateways are unreachable, so that only the workers know the load.
    pub(crate) lacks_load: bool,
    /// Whether the owners' registers may not have arrived yet.
    pub(crate) is_joining: bool,
    /// Whether the replica has the boot ID that the owners report. If not, they may be unable to publish it.
    pub(crate) is_boot_id_confirmed: bool,
    pub(crate) is_described: bool,
    /// Whether the owners supply the description, as far as there is one to read.
    pub(crate) gets_description: bool,
    pub(crate) has_report: bool,
    /// Whether the scheduler needs fresh metrics.
    pub(crate) is_report_wanted: bool,
    pub(crate) now: Instant,
}

impl Situation<'_> {
    /// Returns the configured interval of a probe.
    fn interval(&self, probe: Probe) -> Duration {
        match probe {
            Probe::Health => self.config.health_interval,
            Probe::Models | Probe::Metrics | Probe::ServerInfo => self.config.probe_interval,
        }
    }

    /// Lengthens a pause if this gateway owns very many workers.
    fn stretched(&self, pause: Duration) -> Duration {
        Duration::from_micros(micros(pause).saturating_mul(self.owned.max(OWNED_MAX)) / OWNED_MAX)
    }

    /// Converts an owner's pause to that of a follower's routine check.
    fn rarely(&self, pause: Duration) -> Duration {
        multiple_of(pause, self.gateways.max(RARE_INTERVALS))
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Timer {
    /// When the probe last started or ended. `None` until the worker has a schedule.
    last_at: Option<Instant>,
    starts: u64,
    wanted_at: Option<Instant>,
    due: Instant,
    /// Consecutive failed reads, and the error of the last one.
    failures: u32,
    error: Option<ReadError>,
    /// Since when the owners have been unable to read the endpoint.
    peers_failed_since: Option<Instant>,
}

impl Probing {
    /// Starts over, unless the new settings lead to the same probes.
    pub(crate) fn configure(&mut self, spec: &WorkerSpec, was_listed: bool, config: &Config) {
        let authorization = spec
            .authorization
            .as_ref()
            .or(config.worker_authorization.as_ref());
        let key_hash = authorization.map(|key| xxh3_64(key.as_bytes()));
        let needs_events = config.discovers_events && spec.events.is_none();
        let sizes = [
            config.worker_capacity_tokens,
            spec.offload_tokens.or(config.worker_offload_tokens),
        ];
        let intervals = [config.health_interval, config.probe_interval].map(micros);
        let settings = (
            spec.id.name(),
            spec.rank(),
            &spec.url,
            key_hash,
            needs_events,
            sizes,
            intervals,
        );

        // A host's reports lack the description and the health checks that a probing gateway expects from an owner.
        let topic = xxh3_64(&encode(&settings)) ^ u64::from(spec.is_hosted);
        if !was_listed || topic != self.topic {
            *self = Self {
                topic,
                ..Self::default()
            };
        }
    }

    pub(crate) const fn is_owner(&self) -> bool {
        matches!(self.duty, Duty::Owner | Duty::FirstOwner)
    }

    pub(crate) const fn is_follower(&self) -> bool {
        matches!(self.duty, Duty::Follower)
    }

    pub(crate) const fn takeover_at(&self) -> Instant {
        match self.duty {
            Duty::Candidate { takeover_at } => takeover_at,
            Duty::Follower | Duty::Owner | Duty::FirstOwner => Instant::NEVER,
        }
    }

    pub(crate) const fn access(&self, probe: Probe) -> Access {
        Access {
            own: self.own.reads.get(probe),
            peers: self.peers.reads.get(probe),
            failures: self.timers[probe as usize].failures,
        }
    }

    /// Returns the sizes in the server info, preferring this gateway's own read.
    pub(crate) fn cache_sizes(&self) -> CacheSizes {
        self.own.cache_sizes.or(self.peers.cache_sizes)
    }

    /// Summarizes the other owners' results, and schedules a health check if their view of the worker has changed.
    pub(crate) fn observe_peers(
        &mut self,
        owners: &[Owner],
        health: &Health,
        config: &Config,
        now: Instant,
    ) {
        let mut peers = PeerSummary::default();
        for owner in owners {
            let results = &owner.results;
            peers.reads = peers.reads.merge(results.current_reads());
            peers.is_up |= results.is_up == Some(true);
            if results.is_failing() {
                peers.failing.push(owner.id);
            } else {
                peers.cache_sizes = peers.cache_sizes.or(results.cache_sizes);
            }
        }
        peers.failing_since = if self.peers.failing.is_empty() {
            now
        } else {
            self.peers.failing_since
        };

        let has_recovered = peers.is_up && !self.peers.is_up;
        let has_new_failure = peers
            .failing
            .iter()
            .any(|peer| !self.peers.failing.contains(peer));
        self.peers = peers;
        if self.is_owner() {
            return;
        }

        // Spread the followers' checks, so that the engine does not get all of them at once.
        let offset = fraction_of(config.health_interval, self.own.priority);
        if has_recovered && health.is_failing() {
            self.record_end(Probe::Health, now - offset);
        } else if has_new_failure && !health.is_failing() {
            self.want(Probe::Health, now + offset / 4);
        }
    }

    /// Decides this gateway's duty.
    pub(crate) fn elect(&mut self, owners: &[Owner], situation: Situation<'_>) {
        let is_failing = situation.health.is_failing();
        let readable = self.peers.reads.merge(self.own.current_reads());
        let own_blocked = self.own.reads.blocked(readable).count();

        let mut ahead = 0;
        let mut must_yield = false;
        for results in owners.iter().map(|owner| &owner.results) {
            let blocked = results.reads.blocked(readable).count();
            let is_ahead =
                (Reverse(blocked), results.priority) > (Reverse(own_blocked), self.own.priority);
            ahead += usize::from(is_ahead && results.is_failing() == is_failing);
            must_yield |= blocked < own_blocked && !results.is_failing();
        }

        // Extra owners may get a boot ID published. Their number is limited, because two engines with one ID look alike.
        let owners_max = if situation.is_boot_id_confirmed {
            OWNERS
        } else {
            2 * OWNERS
        };
        if must_yield || ahead >= owners_max {
            self.follow();
            return;
        }

        if !self.is_owner() {
            let takeover_at = self
                .takeover_at()
                .min(situation.now + self.takeover_delay(ahead, situation));
            if situation.now < takeover_at {
                self.duty = Duty::Candidate { takeover_at };
                return;
            }

            // Until its own read, a new owner passes on the description that the previous owners found.
            self.has_new_description = true;
            self.want(Probe::Health, situation.now);
            self.want(Probe::ServerInfo, situation.now);
        }
        self.duty = if ahead == 0 {
            Duty::FirstOwner
        } else {
            Duty::Owner
        };
    }

    /// Returns how long the current probe has been running, at most.
    pub(crate) fn elapsed(&self, probe: Probe, now: Instant) -> Duration {
        now - self.timers[probe as usize].last_at.unwrap_or(now)
    }

    /// Drops this gateway's results, which would go stale. Failures are kept, or a blocked gateway would take over again.
    fn follow(&mut self) {
        self.duty = Duty::Follower;
        self.own = ProbeResults {
            priority: self.own.priority,
            reads: self.own.reads.without_successes(),
            ..ProbeResults::default()
        };
    }

    fn takeover_delay(&self, ahead: usize, situation: Situation<'_>) -> Duration {
        let window = multiple_of(TAKEOVER_STEP, situation.gateways - 1).min(TAKEOVER_DELAY_MAX);
        let turn = fraction_of(window, !self.own.priority);
        if ahead >= OWNERS || situation.is_joining {
            turn + CONFIRMATION_DELAY
        } else {
            turn
        }
    }

    /// Returns whether all other owners' checks fail, and they have had time to look for progress in the metrics.
    pub(crate) fn peers_confirm_failure(&self, now: Instant) -> bool {
        self.peers.has_failing()
            && !self.peers.is_up
            && now >= self.peers.failing_since + URGENT_PAUSE
    }

    /// Asks for a probe no later than `deadline`, regardless of this gateway's duty.
    pub(crate) fn want(&mut self, probe: Probe, deadline: Instant) {
        let wanted_at = &mut self.timers[probe as usize].wanted_at;
        *wanted_at = Some(deadline.min(wanted_at.unwrap_or(Instant::NEVER)));
    }

    /// Asks for a probe as soon as possible, but at most once per second.
    pub(crate) fn want_soon(&mut self, probe: Probe) {
        let last_at = self.timers[probe as usize].last_at.unwrap_or(Instant::ZERO);
        self.want(probe, last_at + URGENT_PAUSE);
    }

    pub(crate) const fn record_start(&mut self, probe: Probe, now: Instant) {
        let timer = &mut self.timers[probe as usize];
        timer.last_at = Some(now);
        timer.starts += 1;
        timer.wanted_at = None;
        timer.due = Instant::NEVER;
    }

    /// Starts the pause before the next probe, so that a slow engine does not get probes back to back.
    pub(crate) const fn record_end(&mut self, probe: Probe, now: Instant) {
        self.timers[probe as usize].last_at = Some(now);
    }

    /// Records whether an endpoint could be read, and withdraws what this gateway can no longer vouch for.
    pub(crate) fn record_read(&mut self, probe: Probe, error: Option<ReadError>) {
        // Whatever refused this endpoint may have refused the server info too, which is otherwise read only rarely.
        let was_refused = self.timers[probe as usize]
            .error
            .is_some_and(|previous| !previous.is_transient());
        if was_refused
            && error.is_none()
            && probe != Probe::ServerInfo
            && self.own.reads.has_failed(Probe::ServerInfo)
        {
            self.want_soon(Probe::ServerInfo);
        }

        let timer = &mut self.timers[probe as usize];
        timer.error = error;
        timer.failures = if error.is_some() {
            timer.failures.saturating_add(1)
        } else {
            0
        };

        // A busy engine fails a read now and then, which is no reason to change its owners.
        let may_tolerate = self.own.reads.has_succeeded(probe) && timer.failures < FAILURES_MAX;
        let outcome = match error {
            Some(error) if error.is_transient() && may_tolerate => return,
            Some(_) => Outcome::Failed,
            None => Outcome::Succeeded,
        };
        if self.own.reads.get(probe) == Some(outcome) {
            return;
        }

        self.own.reads.set(probe, Some(outcome));
        match probe {
            Probe::Models | Probe::ServerInfo => self.has_new_description |= self.is_owner(),
            Probe::Metrics if outcome == Outcome::Failed => self.own.measurement = None,
            Probe::Health | Probe::Metrics => {}
        }
    }

    /// Returns when a probe is due or the duty changes, or [`Instant::NEVER`].
    pub(crate) fn due(&self, probe: Probe) -> Instant {
        self.timers[probe as usize].due.min(self.takeover_at())
    }

    /// Computes when each probe is due.
    pub(crate) fn schedule(&mut self, situation: Situation<'_>) {
        for &probe in Probe::VARIANTS {
            let timer = &mut self.timers[probe as usize];
            let last_at = *timer.last_at.get_or_insert(situation.now);
            if self.peers.reads.has_failed(probe) {
                timer.peers_failed_since.get_or_insert(situation.now);
            } else {
                timer.peers_failed_since = None;
            }

            // Any client can trigger a read of the models by naming an unknown one, so these reads are rate limited.
            let mut wanted_at = timer.wanted_at.unwrap_or(Instant::NEVER);
            if probe == Probe::Models && timer.starts > 0 {
                wanted_at = wanted_at.max(last_at + REQUESTED_PAUSE);
            }

            let pauses = [
                self.regular_pause(probe, situation),
                self.retry_pause(probe, situation),
            ];
            let periodic_at = match pauses.into_iter().flatten().min() {
                Some(pause) => last_at + self.jittered(probe, pause),
                None => Instant::NEVER,
            };

            let verification_at = self
                .verification_at(probe, situation)
                .unwrap_or(Instant::NEVER);
            self.timers[probe as usize].due = wanted_at.min(periodic_at).min(verification_at);
        }
    }

    /// The first pause spreads the workers over time. Later pauses vary by 10 %, so that the workers stay apart.
    fn jittered(&self, probe: Probe, pause: Duration) -> Duration {
        let starts = self.timers[probe as usize].starts;
        let random = mix(self.own.priority ^ (starts << 2 | probe as u64));
        if starts <= 1 {
            pause / 2 + fraction_of(pause / 2, random)
        } else {
            let tenth = Duration::from_micros(micros(pause) / 10);
            (pause - tenth).saturating_add(fraction_of(pause / 5, random))
        }
    }

    /// Returns the mean pause between two probes, or `None` if this gateway leaves the probe to the owners.
    fn regular_pause(&self, probe: Probe, situation: Situation<'_>) -> Option<Duration> {
        let health = situation.health;
        let interval = situation.interval(probe);
        let is_owner = self.is_owner();
        let is_first_owner = self.duty == Duty::FirstOwner;
        let is_health_in_doubt = if health.is_down() {
            self.peers.is_up
        } else {
            health.is_failing() || (self.is_slow && self.peers.has_failing())
        };

        // Whatever blocks one endpoint may block the others too.
        let is_blocked = self.own.reads.blocked(self.peers.reads).next().is_some();

        let pause = match probe {
            Probe::Health if is_health_in_doubt || is_blocked => return Some(interval),
            Probe::Health if !is_owner => return Some(situation.rarely(interval)),

            Probe::Models if !is_owner && situation.gets_description => return None,
            // The worker gets no requests until it is described.
            Probe::Models if !situation.is_described => {
                interval.min(situation.interval(Probe::Health))
            }

            // The owners may consider a stalled worker idle, and would then never report the end of the stall.
            Probe::Metrics if !is_owner && !is_health_in_doubt && !health.is_stalled() => {
                return None;
            }
            Probe::Metrics if is_first_owner && situation.is_report_wanted => {
                interval.min(REQUESTED_PAUSE)
            }
            Probe::Metrics if self.is_slow || (is_first_owner && situation.lacks_load) => {
                interval.min(URGENT_PAUSE)
            }

            Probe::ServerInfo if !is_owner => return None,
            Probe::ServerInfo => self.server_info_pause(interval),

            Probe::Health | Probe::Models | Probe::Metrics => interval,
        };
        Some(situation.stretched(pause))
    }

    /// Retries transient errors with exponential backoff.
    fn server_info_pause(&self, interval: Duration) -> Duration {
        let timer = &self.timers[Probe::ServerInfo as usize];
        if timer.error.is_some_and(ReadError::is_transient) {
            let factor = 2_u64.saturating_pow(timer.failures - 1);
            multiple_of(interval, factor).min(SERVER_INFO_PAUSE)
        } else if self.own.reads.get(Probe::ServerInfo).is_none() {
            interval
        } else {
            SERVER_INFO_PAUSE
        }
    }

    /// Returns the pause after a failed read. A blocked gateway keeps trying, so that it notices when the fault ends.
    fn retry_pause(&self, probe: Probe, situation: Situation<'_>) -> Option<Duration> {
        let access = self.access(probe);
        if access.is_blocked() {
            return Some(situation.interval(probe));
        }

        let pause = if probe == Probe::ServerInfo {
            SERVER_INFO_PAUSE
        } else {
            situation.interval(probe)
        };
        access.is_unavailable().then(|| situation.rarely(pause))
    }

    /// Returns when to try an endpoint that the owners cannot read. They may all be blocked, so every gateway tries once.
    fn verification_at(&self, probe: Probe, situation: Situation<'_>) -> Option<Instant> {
        let timer = &self.timers[probe as usize];
        let peers_failed_since = timer.peers_failed_since?;
        let awaits_health_check = probe != Probe::Health && !situation.health.is_checked();
        if self.own.reads.get(probe).is_some()
            || situation.health.is_failing()
            || awaits_health_check
        {
            return None;
        }

        // Followers take turns, about one per interval, unless they cannot use the worker without an answer.
        let is_urgent = match probe {
            Probe::Health => !situation.health.is_checked(),
            Probe::Models => !situation.is_described,
            Probe::Metrics => !situation.has_report || situation.health.is_asleep(),
            Probe::ServerInfo => false,
        };
        let interval = situation.interval(probe);
        let window = if is_urgent {
            Duration::ZERO
        } else {
            multiple_of(interval, situation.gateways)
        };
        let turn_at = peers_failed_since + fraction_of(window, !self.own.priority);

        let earliest = if timer.starts == 0 {
            Instant::ZERO
        } else {
            timer.last_at? + interval
        };
        Some(turn_at.max(earliest))
    }
}

/// Multiplies a duration by `factor`, saturating instead of overflowing.
fn multiple_of(duration: Duration, factor: u64) -> Duration {
    Duration::from_micros(micros(duration).saturating_mul(factor))
}

/// Scales a duration by `numerator / 2^64`.
fn fraction_of(duration: Duration, numerator: u64) -> Duration {
    let scaled = (u128::from(micros(duration)) * u128::from(numerator)) >> 64;
    Duration::from_micros(scaled as u64)
}
