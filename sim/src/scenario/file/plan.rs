//! Converts the keys of a file to a [`Scenario`]: checks their ranges, and fills in the defaults that depend on other
//! keys.

use std::path::Path;

use covey_crdt::limits::LANES_MAX;

use super::error::{Invalid, TRACE_OPTION, within};
use super::expect::Metric;
use super::faults::{CALM_MS, Timeline};
use super::keys::{EngineKeys, Keys, WorkloadKeys};
use super::quantity::Time;
use super::targets::FleetSize;
use super::{Overrides, START_MS, Scenario, advanced};
use crate::scenario::{CachePlan, EnginePlan, NetworkPlan, Plan, SavePlan, Serving};
use crate::workload::Source;
use crate::workload::generate::Kind;
use crate::workload::trace::Trace;
use covey_engine::Group;

/// Default warm-up of generated sessions in milliseconds. After it, turns arrive at their full rate.
const WARMUP_MS: u64 = 15_000;
/// Default time between the warm-up and the first fault in milliseconds. Its results are the baseline for the faults.
const BASELINE_MS: u64 = 10_000;
/// Default duration of generated sessions without faults, after the warm-up, in milliseconds.
const MEASURED_MS: u64 = 45_000;
/// Default rate of sessions for each worker. With the default engine, prefills take about a third of its time.
const SESSIONS_PER_S_PER_WORKER: f64 = 2.5;
/// Most workers of a quick run.
const QUICK_WORKERS: usize = 24;
/// A quick run plays this part of a trace by default, in milliseconds.
const QUICK_TRACE_MS: u64 = 300_000;
/// Most generated sessions. All requests of a run are in memory.
const SESSIONS_MAX: f64 = 20e6;
/// Longest run in days. With the start of the gateways, it is within the limit of [`Plan::check`].
const DAYS_MAX: u64 = 30;
/// Most tokens in the caches of all workers. Engines allocate all their blocks at the start, which then takes about 5
/// GB.
const FLEET_CACHE_TOKENS_MAX: u64 = 8_000_000_000;

pub(super) fn scenario(
    keys: &Keys,
    folder: &Path,
    overrides: Overrides<'_>,
) -> Result<Scenario, Invalid> {
    let size = FleetSize {
        gateways: within("gateways", keys.gateways, 1, 64)?,
        workers: within("workers", keys.workers, 1, 4_096)?,
    };
    check_methods(keys)?;
    let mut workload = workload(keys, folder, overrides.trace)?;
    let seeds = within("seeds", keys.seeds, 1, 1_000)?;
    let (workers, seeds) = if overrides.is_quick {
        (scale_down(&mut workload, size.workers), 1)
    } else {
        (size.workers, seeds)
    };
    let is_finite = matches!(workload, Source::Trace { .. } | Source::ClosedLoop { .. });
    let warmup_ms = keys
        .warmup
        .map_or(if is_finite { 0 } else { WARMUP_MS }, Time::ms);
    let from_ms = START_MS + warmup_ms;
    let timeline = Timeline::new(&keys.fault, size, workers, from_ms + BASELINE_MS)?;
    let to_ms = match keys.duration {
        Some(duration) => START_MS + duration.ms(),
        None => default_end_ms(&workload, from_ms, &timeline, overrides.is_quick),
    };
    check_length(to_ms, keys, &workload)?;
    check_times(from_ms, to_ms, &timeline, &workload)?;
    let mut plan = fleet(keys, workers, to_ms)?;
    plan.events = timeline.events;
    if let Some(interval) = keys.save_interval {
        if !(100..=86_400_000).contains(&interval.ms()) {
            return Err(Invalid::new(
                "save_interval",
                "it must be between 100ms and 24h",
            ));
        }
        // Real gateways pause for this time between two sections.
        plan.saves = Some(SavePlan {
            interval_ms: interval.ms(),
            section_ms: 5,
            lost_disks: 0,
        });
    }
    // Without clients, the gateways of a checked plan write generated ops.
    if !keys.check || keys.workload.is_some() || overrides.trace.is_some() {
        plan.serving = Some(Serving {
            engine: engine(&keys.engine, &workload)?,
            workload,
            from_ms: START_MS,
            method: keys.compare[0],
            gateway_waiting_max: None,
        });
    } else {
        // Each fault meets some hundred ops, and a checked minute takes about a second.
        (plan.sessions, plan.depth_max, plan.ops_per_min) = (200, 32, 1_200);
    }
    let scenario = Scenario {
        plan: advanced::apply(plan, &keys.advanced)?,
        is_checked: keys.check,
        checks: keys.expect.checks(keys.check)?,
        methods: keys.compare.clone(),
        seeds,
        measured_ms: from_ms..to_ms,
        faults: timeline.windows,
        limits: keys.goodput,
        expectations: keys.expect.parse(workers as f64 / size.workers as f64)?,
        workers_in_file: size.workers,
    };
    check_expectations(&scenario)?;
    Ok(scenario)
}

fn check_methods(keys: &Keys) -> Result<(), Invalid> {
    if keys.compare.is_empty() {
        return Err(Invalid::new(
            "compare",
            "name at least one method, such as \"mesh\"",
        ));
    }
    // Gateways without a mesh never converge, which the checks would report as a violation.
    if keys.check && !keys.compare[0].has_mesh() {
        let first = keys.compare[0];
        let problem = format!("`check = true` runs the first method, and `{first}` has no mesh");
        return Err(Invalid::new("compare", problem));
    }
    let mut methods = keys.compare.iter().enumerate();
    match methods.find(|(nth, method)| keys.compare[..*nth].contains(method)) {
        Some((_, method)) => Err(Invalid::new(
            "compare",
            format!("`{method}` is in the list twice"),
        )),
        None => Ok(()),
    }
}

/// Returns the workload of the file. A trace from the command line replaces it, and keeps only `copies` and `speed`.
fn workload(keys: &Keys, folder: &Path, trace: Option<&Path>) -> Result<Source, Invalid> {
    let WorkloadKeys {
        kind,
        sessions,
        clients,
        total_sessions,
        trace: in_file,
        copies,
        speed,
    } = keys.workload.clone().unwrap_or_default();
    let is_closed = clients.is_some() || total_sessions.is_some();
    if in_file.is_some() && (kind.is_some() || sessions.is_some() || is_closed) {
        let problem =
            "a trace replaces `kind` and `sessions` or `clients`; remove them, or remove the trace";
        return Err(Invalid::new("workload.trace", problem));
    }
    let (key, path) = match (trace, in_file) {
        (Some(path), _) => (TRACE_OPTION, path.to_owned()),
        (None, Some(path)) => ("workload.trace", folder.join(path)),
        (None, None) if copies.is_some() || speed.is_some() => {
            let problem =
                "`copies` and `speed` need a `trace`; without one, `sessions` sets the load";
            return Err(Invalid::new("workload", problem));
        }
        (None, None) if is_closed => {
            let (Some(clients), None) = (clients, sessions) else {
                let problem =
                    "write either the rate `sessions`, or `clients` with `total_sessions`";
                return Err(Invalid::new("workload", problem));
            };
            let total = total_sessions.unwrap_or(clients);
            return Ok(Source::ClosedLoop {
                kind: kind.unwrap_or(Kind::Agents),
                clients: within("workload.clients", clients, 1, 1_000_000)?,
                sessions: within("workload.total_sessions", total, 1, SESSIONS_MAX as usize)?,
            });
        }
        (None, None) => {
            let default = SESSIONS_PER_S_PER_WORKER * keys.workers as f64;
            let per_s = sessions.map_or(default, |rate| rate.per_s);
            return Ok(Source::Sessions {
                kind: kind.unwrap_or(Kind::Agents),
                per_s: within("workload.sessions", per_s, 0.001, 100_000.0)?,
            });
        }
    };
    Ok(Source::Trace {
        copies: within("workload.copies", copies.unwrap_or(1), 1, 1_000)?,
        speed: within("workload.speed", speed.unwrap_or(1.0), 0.001, 1_000.0)?,
        trace: Trace::read(&path).map_err(|problem| Invalid::new(key, problem))?,
    })
}

/// Reduces the load for a quick run. Returns the number of workers at which each of them has the same load as before.
fn scale_down(workload: &mut Source, workers: usize) -> usize {
    let fewer = workers.min(QUICK_WORKERS);
    match workload {
        Source::Sessions { per_s, .. } => {
            *per_s = *per_s * fewer as f64 / workers as f64;
            fewer
        }
        Source::ClosedLoop {
            sessions, clients, ..
        } => {
            *sessions = (*sessions * fewer).div_ceil(workers);
            *clients = (*clients * fewer).div_ceil(workers);
            fewer
        }
        Source::Trace { copies, .. } => {
            let all = *copies as usize;
            *copies = (all * fewer / workers).max(1) as u64;
            (workers * *copies as usize).div_ceil(all)
        }
        Source::Short { .. } => workers,
    }
}

fn default_end_ms(workload: &Source, from_ms: u64, timeline: &Timeline, is_quick: bool) -> u64 {
    let after_faults_ms = timeline.end_ms().map(|end_ms| end_ms + CALM_MS);
    match workload {
        Source::Sessions { .. } | Source::Short { .. } => {
            after_faults_ms.unwrap_or(from_ms + MEASURED_MS)
        }
        Source::ClosedLoop {
            sessions, clients, ..
        } => {
            let end_ms = from_ms + MEASURED_MS * sessions.div_ceil(*clients) as u64;
            after_faults_ms.unwrap_or(end_ms)
        }
        Source::Trace { trace, speed, .. } => {
            let end_ms = trace_end_ms(trace, *speed);
            if is_quick {
                end_ms.min(after_faults_ms.unwrap_or(0).max(from_ms + QUICK_TRACE_MS))
            } else {
                end_ms
            }
        }
    }
}

fn trace_end_ms(trace: &Trace, speed: f64) -> u64 {
    START_MS.saturating_add((trace.duration_ms() as f64 / speed).ceil() as u64)
}

fn check_length(to_ms: u64, keys: &Keys, workload: &Source) -> Result<(), Invalid> {
    let days = (to_ms - START_MS).div_ceil(24 * 3_600_000);
    if days <= DAYS_MAX {
        return Ok(());
    }
    let advice = match (keys.duration, workload) {
        (Some(_), _) => "shorten it",
        (None, Source::Trace { .. }) => "check the unit of the trace's times, or set `duration`",
        (None, _) => "set `duration`, or shorten the warm-up, the faults or the workload",
    };
    let problem = format!("the run would last {days} days, and the limit is {DAYS_MAX}; {advice}");
    Err(Invalid::new("duration", problem))
}

fn check_times(
    from_ms: u64,
    to_ms: u64,
    timeline: &Timeline,
    workload: &Source,
) -> Result<(), Invalid> {
    let seconds = |ms: u64| (ms - START_MS) as f64 / 1e3;
    let (warmup_s, duration_s) = (seconds(from_ms), seconds(to_ms));
    for (nth, fault) in timeline.windows.iter().enumerate() {
        let (start_s, end_s) = (seconds(fault.during_ms.start), seconds(fault.during_ms.end));
        if start_s < warmup_s {
            let problem = format!(
                "{start_s} s is within the warm-up of {warmup_s} s; start later, or shorten `warmup`"
            );
            return Err(Invalid::new(&format!("fault[{nth}].at"), problem));
        }
        if end_s > duration_s {
            let problem = format!(
                "it lasts from {start_s} s to {end_s} s, but the requests end at {duration_s} s; change `at`, `for` or `duration`"
            );
            return Err(Invalid::new(&format!("fault[{nth}]"), problem));
        }
        // Such a fault would meet every expectation of errors.
        if let Source::Trace { trace, speed, .. } = workload
            && fault.during_ms.start >= trace_end_ms(trace, *speed)
        {
            let trace_s = seconds(trace_end_ms(trace, *speed));
            let problem = format!(
                "it starts at {start_s} s, but the trace ends at {trace_s} s; set an earlier `at`"
            );
            return Err(Invalid::new(&format!("fault[{nth}]"), problem));
        }
    }
    if to_ms <= from_ms {
        let problem = format!(
            "{duration_s} s leave no time after the warm-up of {warmup_s} s; shorten `warmup`"
        );
        return Err(Invalid::new("duration", problem));
    }
    if matches!(workload, Source::Sessions { per_s, .. } if per_s * duration_s > SESSIONS_MAX) {
        let problem =
            format!("a run has at most {SESSIONS_MAX} sessions; shorten it, or lower their rate");
        return Err(Invalid::new("duration", problem));
    }
    Ok(())
}

fn check_expectations(scenario: &Scenario) -> Result<(), Invalid> {
    let (first, expectations) = (scenario.methods[0], &scenario.expectations);
    let expects_convergence = expectations.iter().any(|it| it.metric == Metric::Converge);
    if expects_convergence && !first.has_mesh() {
        let problem = format!("expectations apply to the first method, and `{first}` has no mesh");
        return Err(Invalid::new("expect.converge", problem));
    }
    Ok(())
}

/// Returns a plan with the product's defaults, without clients and faults.
fn fleet(keys: &Keys, workers: usize, faults_ms: u64) -> Result<Plan, Invalid> {
    let delay_ms = keys.network.delay.ms();
    if delay_ms > 60_000 {
        return Err(Invalid::new("network.delay", "write at most \"60s\""));
    }
    Ok(Plan {
        seed: keys.seed,
        nodes: keys.gateways,
        workers,
        capacity_tokens: within(
            "engine.cache_tokens",
            keys.engine.cache_tokens,
            1_024,
            (FLEET_CACHE_TOKENS_MAX / workers as u64).min(1 << 32),
        )?,
        faults_ms,
        network: NetworkPlan {
            delay_ms,
            ..NetworkPlan::default()
        },
        ..Plan::default()
    })
}

fn engine(keys: &EngineKeys, workload: &Source) -> Result<EnginePlan, Invalid> {
    if !keys.groups.contains(&Group::Full) || keys.groups.len() > LANES_MAX {
        let problem =
            format!("write at most {LANES_MAX} groups, of which at least one is \"full\"");
        return Err(Invalid::new("engine.groups", problem));
    }
    if keys.decode_step.ms() > 60_000 {
        return Err(Invalid::new("engine.decode_step", "write at most \"60s\""));
    }
    let host_blocks = match within("engine.host_tokens", keys.host_tokens, 0, 1 << 34)? {
        0 => 0,
        tokens => tokens.div_ceil(u64::from(workload.requests(0, 0).block_tokens)),
    };
    let prefill_tokens_per_s = keys.prefill_tokens_per_s;
    Ok(EnginePlan {
        prefill_tokens_per_s: within(
            "engine.prefill_tokens_per_s",
            prefill_tokens_per_s,
            1,
            1 << 30,
        )?,
        attention_tokens: keys.attention_tokens,
        chunk_tokens: within("engine.chunk_tokens", keys.chunk_tokens, 1, 1 << 30)?,
        decode_step_us: keys.decode_step.us,
        decode_read_tokens_per_s: keys.decode_read_tokens_per_s,
        running_max: within("engine.slots", keys.slots, 1, 1 << 20)?,
        waiting_max: within("engine.queue", keys.queue, 1, 1 << 30)?,
        cache: CachePlan {
            groups: keys.groups.clone(),
            host_blocks,
            has_self_describing_events: keys.self_describing_events,
        },
    })
}
