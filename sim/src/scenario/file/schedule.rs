//! Works out a scenario's timing: when the warm-up ends, when the faults occur, and when requests stop arriving.
//!
//! The defaults depend on the workloads. Endless workloads get an *automatic warm-up*, which lasts until the run
//! reaches a steady state. Its length is only known at run time, so it takes no time in the schedule. A *finite*
//! workload is a trace that does not repeat, or a fixed number of sessions. It has no warm-up by default, because that
//! would hide some of its requests.
//!
//! Points in time are on the plan's timeline, where the first request arrives at [`START_MS`].

use std::ops::Range;

use super::START_MS;
use super::error::{KeyError, KeyResult};
use super::faults::{FAULT_RECOVERY_MS, Timeline};
use super::keys::Keys;
use super::quantity::Time;
use super::targets::FleetSize;
use super::workloads::SESSIONS_MAX;
use crate::workload::{Arrivals, SessionStream, Traffic};

/// The default time between the warm-up and the first fault, which provides fault-free results to compare with.
const LEAD_IN_MS: u64 = 10_000;
/// Replaces [`LEAD_IN_MS`] for an open loop with an automatic warm-up.
const STEADY_LEAD_IN_MS: u64 = 25_000;
/// The default measurement time after a fixed warm-up, if there are no faults.
const MEASURED_MS: u64 = 45_000;
/// How long a run with an automatic warm-up continues after its last fault by default.
const STEADY_RECOVERY_MS: u64 = 60_000;
/// The number of requests to measure in a steady state. Percentages then vary by about half a point.
const STEADY_REQUESTS: f64 = 10_000.0;
const STEADY_MINUTES_MIN: f64 = 1.0;
const STEADY_MINUTES_MAX: f64 = 60.0;
/// The shortest default measurement time for a repeating trace.
const REPEATED_MS_MIN: u64 = 120_000;
/// The shortest default measurement time with an autoscaler.
const AUTOSCALED_MS_MIN: u64 = 1_800_000;
/// The request latency to assume when estimating a closed loop's request rate.
const ASSUMED_LATENCY_S: f64 = 3.0;
/// How much of a trace `--quick` replays by default.
const QUICK_TRACE_MS: u64 = 300_000;
/// The longest run. This leaves time for gateway startup within a plan's 31-day limit.
const DAYS_MAX: u64 = 30;

/// A scenario's measurement window and fault times.
pub(super) struct Schedule {
    pub(super) has_automatic_warmup: bool,
    /// Whether the run continues past `measured_ms` until the last session has ended.
    pub(super) runs_to_end: bool,
    pub(super) measured_ms: Range<u64>,
    pub(super) timeline: Timeline,
}

impl Schedule {
    /// Fills in the times that the file leaves out, and checks that the result is consistent.
    pub(super) fn new(
        keys: &Keys,
        workloads: &[Traffic],
        fleet: FleetSize<'_>,
        is_quick: bool,
    ) -> KeyResult<Self> {
        let is_any_finite = workloads.iter().any(Traffic::is_finite);
        let has_automatic_warmup = keys.warmup.is_none() && !is_any_finite && !keys.protocol_test;
        let start_ms = START_MS + keys.warmup.map_or(0, Time::ms);

        let is_closed_loop = matches!(workloads[0].arrivals, Arrivals::Clients { .. });
        let lead_in_ms = if has_automatic_warmup && !is_closed_loop {
            STEADY_LEAD_IN_MS
        } else {
            LEAD_IN_MS
        };
        let all_finish = workloads
            .iter()
            .all(|workload| finishes_by_itself(workload, is_quick));
        let mut schedule = Self {
            has_automatic_warmup,
            runs_to_end: keys.duration.is_none() && all_finish,
            measured_ms: start_ms..start_ms,
            timeline: Timeline::new(&keys.fault, fleet, start_ms + lead_in_ms)?,
        };

        let mut end_ms = match keys.duration {
            Some(duration) => START_MS + duration.ms(),
            None if keys.autoscaler.is_some() && !is_any_finite => schedule
                .default_end_ms(workloads, is_quick)
                .max(start_ms + AUTOSCALED_MS_MIN),
            None => schedule.default_end_ms(workloads, is_quick),
        };
        // A rolling update takes longer on a larger fleet, so resizing can push the faults past the configured end.
        if fleet.is_resized() && schedule.timeline.end_ms() > Some(end_ms) {
            end_ms = schedule.recovered_ms().unwrap_or(end_ms);
        }
        schedule.measured_ms.end = end_ms;

        schedule.check_duration(keys, workloads)?;
        schedule.check_faults(workloads)?;
        if keys.protocol_test {
            schedule.count_from_gateway_start();
        }
        Ok(schedule)
    }

    /// Moves all times forward, so that the file's times count from when the gateways start.
    fn count_from_gateway_start(&mut self) {
        for event in &mut self.timeline.events {
            event.at_ms -= START_MS;
        }

        let faults = self.timeline.windows.iter_mut();
        let faults_ms = faults.map(|fault| &mut fault.during_ms);
        for window_ms in faults_ms.chain([&mut self.measured_ms]) {
            *window_ms = window_ms.start - START_MS..window_ms.end - START_MS;
        }
    }

    /// Returns when the recovery time after the last fault ends, or `None` if there are no faults.
    fn recovered_ms(&self) -> Option<u64> {
        let recovery_ms = if self.has_automatic_warmup {
            STEADY_RECOVERY_MS
        } else {
            FAULT_RECOVERY_MS
        };
        Some(self.timeline.end_ms()? + recovery_ms)
    }

    /// Returns when requests stop arriving if the file does not set `duration`.
    fn default_end_ms(&self, workloads: &[Traffic], is_quick: bool) -> u64 {
        let start_ms = self.measured_ms.start;
        let recovered_ms = self.recovered_ms();

        let end_ms = if let Some(trace_ms) = longest_trace_ms(workloads) {
            let is_any_finite = workloads.iter().any(Traffic::is_finite);
            self.trace_end_ms(trace_ms, is_any_finite, is_quick)
        } else if self.has_automatic_warmup {
            // More requests after the faults would only dilute their effect on the results.
            recovered_ms.unwrap_or_else(|| start_ms + steady_duration_ms(workloads))
        } else if workloads.iter().all(Traffic::is_finite) {
            // The window grows at run time until the last session ends, so it only has to be non-empty.
            recovered_ms.unwrap_or(start_ms + 1)
        } else {
            recovered_ms.unwrap_or(start_ms + MEASURED_MS)
        };

        // Always run to the end of every load profile.
        workloads
            .iter()
            .flat_map(|workload| &workload.load)
            .map(|point| START_MS + point.at_ms)
            .fold(end_ms, u64::max)
    }

    /// Returns the default end for a run with a trace that takes `trace_ms` per pass.
    fn trace_end_ms(&self, trace_ms: u64, is_finite: bool, is_quick: bool) -> u64 {
        let start_ms = self.measured_ms.start;
        let recovered_ms = self.recovered_ms().unwrap_or(0);

        let end_ms = if is_finite {
            START_MS.saturating_add(trace_ms)
        } else {
            // Measure whole passes, which contain the same requests no matter where the warm-up ends.
            let needed_ms = recovered_ms.saturating_sub(start_ms).max(REPEATED_MS_MIN);
            start_ms.saturating_add(needed_ms.next_multiple_of(trace_ms))
        };

        if is_quick {
            end_ms.min(recovered_ms.max(start_ms + QUICK_TRACE_MS))
        } else {
            end_ms
        }
    }

    /// Rejects a run that is too long, ends during its warm-up, or has too many sessions.
    fn check_duration(&self, keys: &Keys, workloads: &[Traffic]) -> KeyResult<()> {
        let reject = |problem| Err(KeyError::new("duration", problem));

        let days = (self.measured_ms.end - START_MS).div_ceil(24 * 3_600_000);
        if days > DAYS_MAX {
            let advice = if keys.duration.is_some() {
                "shorten the duration"
            } else if longest_trace_ms(workloads).is_some() {
                "check the unit of the trace's timestamps, or set `duration`"
            } else {
                "set `duration`, or shorten the warm-up, the faults or the workload"
            };
            return reject(format!(
                "the run would last {days} days, but the limit is {DAYS_MAX}; {advice}"
            ));
        }

        let warmup_s = to_file_seconds(self.measured_ms.start);
        let duration_s = to_file_seconds(self.measured_ms.end);
        if self.measured_ms.is_empty() {
            return reject(format!(
                "{duration_s} s leaves no time after the warm-up of {warmup_s} s; raise `duration`, or shorten `warmup`"
            ));
        }

        for workload in workloads {
            if let Arrivals::Rate { per_s } = workload.arrivals
                && per_s * duration_s * workload.task.rollouts as f64 > SESSIONS_MAX
            {
                return reject(format!(
                    "a run is limited to {SESSIONS_MAX} sessions; shorten the run, or lower the rate"
                ));
            }
        }
        Ok(())
    }

    /// Checks that every fault lies within the measurement window, and starts while there is still traffic.
    fn check_faults(&self, workloads: &[Traffic]) -> KeyResult<()> {
        let warmup_s = to_file_seconds(self.measured_ms.start);
        let duration_s = to_file_seconds(self.measured_ms.end);
        let trace_end_s = match longest_trace_ms(workloads) {
            Some(trace_ms) if workloads.iter().all(Traffic::is_finite) => trace_ms as f64 / 1e3,
            _ => f64::INFINITY,
        };

        for (index, fault) in self.timeline.windows.iter().enumerate() {
            let table = format!("fault[{index}]");
            let start_s = to_file_seconds(fault.during_ms.start);
            let end_s = to_file_seconds(fault.during_ms.end);

            if start_s < warmup_s {
                let problem = format!(
                    "{start_s} s is within the warm-up of {warmup_s} s; start later, or shorten `warmup`"
                );
                return Err(KeyError::new("at", problem).under(&table));
            }
            if end_s > duration_s {
                let problem = format!(
                    "the fault is active from {start_s} s to {end_s} s, but the requests end at {duration_s} s; change `at`, `for` or `duration`"
                );
                return Err(KeyError::new(&table, problem));
            }

            // A fault without traffic would trivially satisfy any expectation about errors.
            if start_s >= trace_end_s {
                let problem = format!(
                    "the fault starts at {start_s} s, but the trace ends at {trace_end_s} s; set an earlier `at`"
                );
                return Err(KeyError::new(&table, problem));
            }
        }
        Ok(())
    }
}

/// Converts milliseconds on the plan's timeline to seconds on the scenario file's timeline.
#[must_use]
pub fn to_file_seconds(plan_ms: u64) -> f64 {
    (plan_ms - START_MS) as f64 / 1e3
}

/// Returns whether a workload will reach its last session. It may not if its load drops to zero for good, or if
/// `--quick` cuts its trace short.
fn finishes_by_itself(workload: &Traffic, is_quick: bool) -> bool {
    let final_load = workload.factor_at(u64::MAX);
    let is_cut_short = is_quick && workload.trace().is_some();
    workload.is_finite() && final_load > 0.0 && !is_cut_short
}

fn longest_trace_ms(workloads: &[Traffic]) -> Option<u64> {
    workloads.iter().filter_map(trace_pass_ms).max()
}

/// Returns how long one pass takes, if the workload replays a trace at its recorded times.
fn trace_pass_ms(workload: &Traffic) -> Option<u64> {
    let Arrivals::Recorded { speed, .. } = workload.arrivals else {
        return None;
    };
    Some((workload.trace()?.duration_ms() as f64 / speed).ceil() as u64)
}

/// Returns how long it takes to collect [`STEADY_REQUESTS`], rounded up to whole minutes.
fn steady_duration_ms(workloads: &[Traffic]) -> u64 {
    let requests_per_minute = 60.0 * workloads.iter().map(requests_per_s).sum::<f64>();
    let minutes = (STEADY_REQUESTS / requests_per_minute).ceil();
    minutes.clamp(STEADY_MINUTES_MIN, STEADY_MINUTES_MAX) as u64 * 60_000
}

/// Estimates a workload's request rate from a sample of its sessions.
fn requests_per_s(workload: &Traffic) -> f64 {
    // Sample about 100 sessions, by generating one second of arrivals at 100 sessions per second.
    let sampled = Traffic {
        arrivals: Arrivals::Rate { per_s: 100.0 },
        ..workload.clone()
    };
    let block_tokens = workload.block_tokens();
    let sessions = SessionStream::new(sampled, 0, 0, block_tokens).advance(1_000_000, 1.0);

    let turns = sessions.iter().flat_map(|session| &session.turns);
    let turns = turns.flat_map(|turn| turn.children.iter().flatten().chain([turn]));
    let requests = turns.clone().count() as f64;
    let total_pause_us: u64 = turns
        .map(|turn| turn.pause_us.unwrap_or(0).min(workload.pause_us_max))
        .sum();
    let mean_pause_s = total_pause_us as f64 / 1e6 / requests;

    let rollouts = workload.task.rollouts as f64;
    match workload.arrivals {
        Arrivals::Rate { per_s } => rollouts * per_s * requests / sessions.len() as f64,
        Arrivals::Clients { clients, .. } => {
            rollouts * clients as f64 / (ASSUMED_LATENCY_S + mean_pause_s)
        }
        // A trace with recorded times determines the run length by itself.
        Arrivals::Recorded { .. } => 0.0,
    }
}
