//! [`Schedule`]: when the warm-up of a scenario ends, when its faults occur, and when its requests end.

use std::ops::Range;

use super::START_MS;
use super::error::Invalid;
use super::faults::{CALM_MS, Timeline};
use super::keys::Keys;
use super::quantity::Time;
use super::targets::FleetSize;
use super::workloads::SESSIONS_MAX;
use crate::workload::{Arrivals, SessionStream, Traffic};

/// Default warm-up of a run that checks the invariants, in milliseconds.
const CHECKED_WARMUP_MS: u64 = 15_000;
/// Default time between a fixed warm-up and the first fault in milliseconds. Its results are the baseline for the faults.
const BASELINE_MS: u64 = 10_000;
/// Default duration after a fixed warm-up, without faults, in milliseconds.
const MEASURED_MS: u64 = 45_000;
/// Default time before the first fault and after the last one in a steady state, in milliseconds.
const STEADY_BASELINE_MS: u64 = 25_000;
const RECOVERY_MS: u64 = 60_000;
/// By default, a steady state is measured for about this number of requests. Shares then vary by about half a point.
const STEADY_REQUESTS: f64 = 10_000.0;
/// Bounds of that time in minutes.
const STEADY_MINUTES: (f64, f64) = (1.0, 60.0);
/// Shortest default time for which a repeated trace is measured, in milliseconds.
const REPEATED_MS: u64 = 120_000;
/// Assumed time from a request to the end of its response, in seconds.
const RESPONSE_S: f64 = 3.0;
/// A quick run plays this part of a trace by default, in milliseconds.
const QUICK_TRACE_MS: u64 = 300_000;
/// Longest run in days. With the start of the gateways, it is within the limit of a plan.
const DAYS_MAX: u64 = 30;

/// The times of a scenario, as its plan counts them.
pub(super) struct Schedule {
    /// Whether each run warms up until it has settled, before these times start.
    pub(super) settles: bool,
    /// Whether the run lasts until the last session has ended, also beyond the measured time.
    pub(super) runs_to_end: bool,
    pub(super) measured_ms: Range<u64>,
    pub(super) timeline: Timeline,
}

impl Schedule {
    pub(super) fn new(
        keys: &Keys,
        traffic: &[Traffic],
        size: FleetSize<'_>,
        is_quick: bool,
    ) -> Result<Self, Invalid> {
        let is_finite = traffic.iter().any(Traffic::is_finite);
        let settles = keys.warmup.is_none() && !is_finite && !keys.check;
        let default_ms = if settles || is_finite {
            0
        } else {
            CHECKED_WARMUP_MS
        };
        let mut from_ms = START_MS + keys.warmup.map_or(default_ms, Time::ms);
        let baseline_ms = if settles && !matches!(traffic[0].arrivals, Arrivals::Clients { .. }) {
            STEADY_BASELINE_MS
        } else {
            BASELINE_MS
        };
        let timeline = Timeline::new(&keys.fault, size, from_ms + baseline_ms)?;
        let after_faults_ms = timeline
            .end_ms()
            .map(|end_ms| end_ms + if settles { RECOVERY_MS } else { CALM_MS });
        let (trace_ms, least_ms) = (
            traffic.iter().filter_map(recorded_ms).max(),
            after_faults_ms.unwrap_or(0),
        );
        let default_ms = match trace_ms {
            Some(trace_ms) => trace_end_ms(trace_ms, from_ms..least_ms, is_finite, is_quick),
            None if settles => least_ms.max(from_ms + steady_ms(traffic)),
            None if traffic.iter().all(Traffic::is_finite) && !keys.check => {
                after_faults_ms.unwrap_or(from_ms + 1)
            }
            None => after_faults_ms.unwrap_or(from_ms + MEASURED_MS),
        };
        let points_ms = traffic
            .iter()
            .flat_map(|it| &it.load)
            .map(|point| START_MS + point.at_ms);
        let mut to_ms = keys
            .duration
            .map_or(points_ms.fold(default_ms, u64::max), |time| {
                START_MS + time.ms()
            });
        // The update of a larger fleet takes longer.
        if size.is_resized() && timeline.end_ms() > Some(to_ms) {
            to_ms = least_ms;
        }
        if keys.warmup.is_none() && is_finite && trace_ms.is_some() {
            from_ms += trace_warmup_ms(
                traffic,
                size,
                &timeline,
                (to_ms - START_MS).min(trace_ms.unwrap_or(0)),
            );
        }
        let can_end = |it: &Traffic| {
            it.is_finite() && it.factor_at(u64::MAX) > 0.0 && !(is_quick && it.trace().is_some())
        };
        let schedule = Self {
            settles,
            runs_to_end: keys.duration.is_none() && !keys.check && traffic.iter().all(can_end),
            measured_ms: from_ms..to_ms,
            timeline,
        };
        schedule.check_length(keys, traffic)?;
        schedule.check_faults(trace_ms.filter(|_| traffic.iter().all(Traffic::is_finite)))?;
        Ok(schedule)
    }

    fn check_length(&self, keys: &Keys, traffic: &[Traffic]) -> Result<(), Invalid> {
        let (warmup_s, duration_s) = (
            seconds(self.measured_ms.start),
            seconds(self.measured_ms.end),
        );
        let days = (self.measured_ms.end - START_MS).div_ceil(24 * 3_600_000);
        let has_too_many = |it: &Traffic| matches!(it.arrivals, Arrivals::Rate { per_s } if per_s * duration_s > SESSIONS_MAX);
        let problem = if days > DAYS_MAX {
            let advice = match (keys.duration, traffic.iter().find_map(recorded_ms)) {
                (Some(_), _) => "shorten it",
                (None, Some(_)) => "check the unit of the trace's times, or set `duration`",
                (None, None) => {
                    "set `duration`, or shorten the warm-up, the faults or the workload"
                }
            };
            format!("the run would last {days} days, and the limit is {DAYS_MAX}; {advice}")
        } else if self.measured_ms.is_empty() {
            format!(
                "{duration_s} s leave no time after the warm-up of {warmup_s} s; raise it, or shorten `warmup`"
            )
        } else if traffic.iter().any(has_too_many) {
            format!("a run has at most {SESSIONS_MAX} sessions; shorten it, or lower their rate")
        } else {
            return Ok(());
        };
        Err(Invalid::new("duration", problem))
    }

    fn check_faults(&self, trace_ms: Option<u64>) -> Result<(), Invalid> {
        let (warmup_s, duration_s) = (
            seconds(self.measured_ms.start),
            seconds(self.measured_ms.end),
        );
        let trace_s = trace_ms.map_or(f64::INFINITY, |ms| ms as f64 / 1e3);
        for (nth, fault) in self.timeline.windows.iter().enumerate() {
            let (start_s, end_s) = (seconds(fault.during_ms.start), seconds(fault.during_ms.end));
            let (key, problem) = if start_s < warmup_s {
                (
                    "at",
                    format!(
                        "{start_s} s is within the warm-up of {warmup_s} s; start later, or shorten `warmup`"
                    ),
                )
            } else if end_s > duration_s {
                (
                    "",
                    format!(
                        "it lasts from {start_s} s to {end_s} s, but the requests end at {duration_s} s; change `at`, `for` or `duration`"
                    ),
                )
            } else if start_s >= trace_s {
                // Such a fault would meet every expectation of errors.
                (
                    "",
                    format!(
                        "it starts at {start_s} s, but the trace ends at {trace_s} s; set an earlier `at`"
                    ),
                )
            } else {
                continue;
            };
            return Err(Invalid::new(key, problem).under(&format!("fault[{nth}]")));
        }
        Ok(())
    }
}

/// Converts a time of a plan in milliseconds to the seconds of its file.
#[must_use]
pub fn seconds(plan_ms: u64) -> f64 {
    (plan_ms - START_MS) as f64 / 1e3
}

/// Returns the length of one pass through a trace that keeps its times.
fn recorded_ms(traffic: &Traffic) -> Option<u64> {
    let Arrivals::Recorded { speed, .. } = traffic.arrivals else {
        return None;
    };
    Some((traffic.trace()?.duration_ms() as f64 / speed).ceil() as u64)
}

/// Returns the default end of a run with a trace. `needed_ms` lasts from the end of the warm-up to that of the faults.
fn trace_end_ms(trace_ms: u64, needed_ms: Range<u64>, is_finite: bool, is_quick: bool) -> u64 {
    let end_ms = if is_finite {
        START_MS.saturating_add(trace_ms)
    } else {
        // Whole passes have the same requests, wherever the warm-up ends.
        let least_ms = needed_ms
            .end
            .saturating_sub(needed_ms.start)
            .max(REPEATED_MS);
        needed_ms
            .start
            .saturating_add(least_ms.next_multiple_of(trace_ms))
    };
    if is_quick {
        end_ms.min(needed_ms.end.max(needed_ms.start + QUICK_TRACE_MS))
    } else {
        end_ms
    }
}

/// Returns the warm-up of a trace that ends after `trace_ms`. It is its own start, and leaves room for the faults and
/// the results.
fn trace_warmup_ms(
    traffic: &[Traffic],
    size: FleetSize<'_>,
    timeline: &Timeline,
    trace_ms: u64,
) -> u64 {
    let starts_ms = timeline
        .windows
        .iter()
        .map(|it| it.during_ms.start.saturating_sub(START_MS + BASELINE_MS));
    // A higher load uses up the trace sooner.
    let factor = traffic
        .iter()
        .flat_map(|it| &it.load)
        .map(|it| it.factor)
        .fold(1.0, f64::max);
    starts_ms
        .chain(filled_ms(traffic, size))
        .fold((trace_ms as f64 / 3.0 / factor) as u64, u64::min)
        / 1_000
        * 1_000
}

/// Returns the time in which the only workload fills the caches twice, if it is a trace that does.
fn filled_ms(traffic: &[Traffic], size: FleetSize<'_>) -> Option<u64> {
    let [
        only @ Traffic {
            arrivals: Arrivals::Recorded { copies, speed, .. },
            ..
        },
    ] = traffic
    else {
        return None;
    };
    let groups = size.groups.iter().zip(size.workers);
    let tokens: u64 = groups
        .map(|(group, workers)| {
            group.largest_tier_tokens(Traffic::block_tokens(traffic)) * *workers as u64
        })
        .sum();
    Some((only.trace()?.filled_ms(2 * tokens / copies)? as f64 / speed) as u64)
}

/// Returns the default time for which a steady state is measured.
fn steady_ms(traffic: &[Traffic]) -> u64 {
    let per_minute = 60.0 * traffic.iter().map(requests_per_s).sum::<f64>();
    (STEADY_REQUESTS / per_minute)
        .ceil()
        .clamp(STEADY_MINUTES.0, STEADY_MINUTES.1) as u64
        * 60_000
}

/// Estimates the rate of requests from a sample of the sessions.
fn requests_per_s(traffic: &Traffic) -> f64 {
    let sampled = Traffic {
        arrivals: Arrivals::Rate { per_s: 100.0 },
        ..traffic.clone()
    };
    let block_tokens = Traffic::block_tokens(std::slice::from_ref(traffic));
    let sessions = SessionStream::new(sampled, 0, 0, block_tokens).advance(1_000_000, 1.0);
    let turns = || sessions.iter().flat_map(|session| &session.turns);
    let requests = turns().count() as f64;
    let pauses_us: u64 = turns()
        .map(|turn| turn.pause_us.unwrap_or(0).min(traffic.pause_us_max))
        .sum();
    match traffic.arrivals {
        Arrivals::Rate { per_s } => per_s * requests / sessions.len() as f64,
        Arrivals::Clients { clients, .. } => {
            clients as f64 / (RESPONSE_S + pauses_us as f64 / 1e6 / requests)
        }
        Arrivals::Recorded { .. } => 0.0,
    }
}
