//! Builds workloads from a scenario file's `[workload]` tables.
//!
//! A workload either replays a trace or generates sessions from a [`Shape`], which is a set of distributions for
//! lengths and pauses. `kind` selects a predefined shape, and other keys override its individual distributions.

use std::path::Path;

use covey_status::text::escape;
use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64;

use super::Overrides;
use super::decode::deserialize;
use super::distribution::{Domain, parse_count};
use super::error::{KeyError, KeyResult, TRACE_OPTION, Under, in_range, suggest};
use super::groups::GroupSize;
use super::keys::{WorkloadKeys, ZoneKeys};
use super::network::check_known_zone;
use super::quantity::{Time, items_of, text_of};
use super::tasks::task_shape;
use crate::workload::generate::{PAUSE_US_MAX, TOKENS_MAX};
use crate::workload::trace::{ReadOptions, Trace};
use crate::workload::{
    Arrivals, ClientPlan, Kind, LoadPoint, MODEL, Sessions, Shape, TaskShape, Traffic,
};

/// The default load. At this rate, the default engine spends about a third of its time on prefill.
const SESSIONS_PER_S_PER_WORKER: f64 = 2.5;
/// The default load for recorded sessions without start times. Their long contexts then take about half of the caches.
const RECORDED_CLIENTS_PER_WORKER: usize = 2;
/// The default `max_pause` for such sessions. Some pause for days, so that every client would soon be idle.
const RECORDED_PAUSE_US_MAX: u64 = 300_000_000;
/// The default token size. As with real code and JSON, it differs from the four bytes that gateways assume.
const BYTES_PER_TOKEN: f64 = 3.6;
/// The default fraction of sessions that stream their responses.
const STREAMING: f64 = 0.9;
/// The maximum number of sessions per run. The limit exists because every request's result is kept in memory.
pub(super) const SESSIONS_MAX: f64 = 20e6;

/// The inputs to a workload that come from outside its table.
pub(super) struct Context<'a> {
    /// Each worker group's model and size.
    pub(super) groups: &'a [GroupSize<'a>],
    pub(super) zones: &'a [ZoneKeys],
    /// The directory against which trace paths are resolved.
    pub(super) folder: &'a Path,
    /// The `--trace` option, which replaces the first workload's sessions.
    pub(super) trace: Option<Trace>,
    /// Receives progress messages while a request log is read.
    pub(super) progress: Option<fn(&str)>,
}

/// Reads the trace that `--trace` names. `workloads` is the value of the `workload` key.
pub(super) fn read_trace_option(
    workloads: Option<&Value>,
    overrides: Overrides<'_>,
) -> KeyResult<Option<Trace>> {
    let first = workloads.map(|value| value.get(0).unwrap_or(value));
    let options = ReadOptions {
        model: first.and_then(|workload| workload["trace_model"].as_str()),
        progress: overrides.progress,
    };
    let trace = overrides.trace.map(|path| Trace::read_with(path, options));
    trace
        .transpose()
        .map_err(|error| KeyError::new(TRACE_OPTION, error))
}

/// Parses the `workload` key, which is a table or a list of tables. If the key is absent, returns the default workload.
pub(super) fn parse_workloads(
    value: Option<&Value>,
    mut context: Context<'_>,
) -> KeyResult<Vec<Traffic>> {
    let empty_table = Value::Object(Default::default());
    let value = value.unwrap_or(&empty_table);
    let tables = items_of(value);
    if !(1..=64).contains(&tables.len()) {
        return Err(KeyError::new("workload", "expected 1 to 64 workloads"));
    }

    let mut workloads = Vec::<Traffic>::new();
    for (index, table) in tables.iter().enumerate() {
        let path = if value.is_array() {
            format!("workload[{index}]")
        } else {
            "workload".to_owned()
        };
        let mut workload = deserialize(table.clone())
            .and_then(|keys| build_workload(&keys, &context))
            .under(&path)?;

        let is_taken = workloads.iter().any(|other| other.name == workload.name);
        if is_taken {
            workload.name += &format!("-{index}");
        }
        workloads.push(workload);

        // `--trace` only applies to the first workload.
        context.trace = None;
    }
    Ok(workloads)
}

/// Validates one workload's keys, fills in the defaults, and reads its trace if it has one.
fn build_workload(keys: &WorkloadKeys, context: &Context<'_>) -> KeyResult<Traffic> {
    let kind = keys.kind.unwrap_or(Kind::Agents);
    let shape = override_shape(kind.shape(), keys)?;
    let is_customized = shape != kind.shape();
    if keys.trace.is_some() && (keys.kind.is_some() || is_customized) {
        let problem =
            "a trace replaces `kind` and the distributions; remove them, or remove the trace";
        return Err(KeyError::new("trace", problem));
    }

    let options = ReadOptions {
        model: keys.trace_model.as_deref(),
        progress: context.progress,
    };
    let trace = match (&context.trace, &keys.trace) {
        (Some(trace), _) => Some(trace.clone()),
        (None, Some(path)) => {
            let trace = Trace::read_with(&context.folder.join(path), options);
            Some(trace.map_err(|error| KeyError::new("trace", error))?)
        }
        (None, None) if options.model.is_some() => {
            let problem = "needs a request log; set `trace`, or pass --trace";
            return Err(KeyError::new("trace_model", problem));
        }
        (None, None) => None,
    };

    let default_name = match &trace {
        Some(trace) => {
            let file_name = trace.path().file_name().unwrap_or_default();
            escape(&file_name.to_string_lossy())
        }
        None if keys.kind.is_none() && is_customized => "custom".to_owned(),
        None => text_of(&serde_json::json!(kind)),
    };

    // `--trace` replaces the generated sessions with everything in them.
    let mut task = task_shape(keys, &shape)?;
    if trace.is_some() {
        task = TaskShape::default();
    }

    let client = client_plan(keys, context)?;
    let workers = workers_for(&client, context.groups);
    let default_pause_us_max = match &trace {
        Some(trace) if !trace.has_start_times() => RECORDED_PAUSE_US_MAX,
        _ => PAUSE_US_MAX,
    };

    Ok(Traffic {
        name: keys.name.clone().unwrap_or(default_name),
        arrivals: arrivals(keys, trace.as_ref(), workers)?,
        context_tokens_max: context_limit(keys, trace.as_ref())?,
        sessions: trace.map_or_else(|| Sessions::Generated(shape.into()), Sessions::Recorded),
        task,
        shares_clients: keys.share_clients == Some(true),
        load: load_profile(keys)?,
        pause_us_max: keys
            .max_pause
            .map_or(default_pause_us_max, |pause| pause.us),
        client,
    })
}

/// Validates `max_context_tokens`, which must leave a trace at least one session.
fn context_limit(keys: &WorkloadKeys, trace: Option<&Trace>) -> KeyResult<u64> {
    let Some(limit) = keys.max_context_tokens else {
        return Ok(TOKENS_MAX);
    };

    let needed = trace.map_or(1, Trace::shortest_first_turn);
    in_range("max_context_tokens", limit, needed, TOKENS_MAX)
}

/// Returns how many workers serve a client's model in its zone, or in the whole fleet if its zone has none.
fn workers_for(client: &ClientPlan, groups: &[GroupSize<'_>]) -> usize {
    let mut in_fleet = 0;
    let mut in_zone = 0;
    for group in groups.iter().filter(|group| group.model == client.model) {
        in_fleet += group.workers;
        if client.zone.is_some() && group.zone == client.zone.as_deref() {
            in_zone += group.workers;
        }
    }

    if in_zone > 0 { in_zone } else { in_fleet }
}

/// Determines how sessions arrive: at a trace's recorded times, at a rate, or in a closed loop. The default rate is
/// proportional to the `workers` that serve the workload.
fn arrivals(keys: &WorkloadKeys, trace: Option<&Trace>, workers: usize) -> KeyResult<Arrivals> {
    if keys.share_clients == Some(true) && keys.clients.is_none() {
        let problem = "only a closed loop has clients to share; add `clients`";
        return Err(KeyError::new("share_clients", problem));
    }

    if trace.is_some_and(Trace::has_start_times) && !overrides_trace_timing(keys) {
        return Ok(Arrivals::Recorded {
            copies: in_range("copies", keys.copies.unwrap_or(1), 1, 1_000)?,
            speed: in_range("speed", keys.speed.unwrap_or(1.0), 0.001, 1_000.0)?,
            repeats: keys.repeat == Some(true),
        });
    }
    if keys.copies.is_some() || keys.speed.is_some() || keys.repeat.is_some() {
        return Err(KeyError::here(
            "`copies`, `speed` and `repeat` need a `trace` that runs at its recorded times; otherwise, set the load with `sessions` or `clients`",
        ));
    }

    // The rate for a preset's short sessions would not suit the recorded ones that `--trace` puts in their place.
    let is_preset_replaced = trace.is_some() && keys.kind.is_some();
    let rate = if is_preset_replaced {
        None
    } else {
        keys.sessions
    };

    match (rate, keys.clients, keys.total_sessions) {
        (None, None, None) if trace.is_some() => Ok(Arrivals::Clients {
            clients: RECORDED_CLIENTS_PER_WORKER * workers,
            total: None,
        }),
        (rate, None, None) => {
            let rollouts = keys.rollouts.unwrap_or(1) as f64;
            let default_per_s = SESSIONS_PER_S_PER_WORKER * workers as f64 / rollouts;
            let per_s = rate.map_or(default_per_s, |rate| rate.per_s);
            in_range("sessions", per_s, 0.001, 100_000.0)?;
            Ok(Arrivals::Rate { per_s })
        }
        (None, Some(clients), total) => {
            in_range("clients", clients, 1, 1_000_000)?;
            if let Some(total) = total {
                in_range("total_sessions", total, 1, SESSIONS_MAX as usize)?;
            }
            Ok(Arrivals::Clients { clients, total })
        }
        _ => Err(KeyError::here(
            "set either `sessions`, or `clients` with an optional `total_sessions`",
        )),
    }
}

/// Returns whether the workload's load keys take precedence over a trace's recorded times.
fn overrides_trace_timing(keys: &WorkloadKeys) -> bool {
    if keys.trace.is_some() {
        return keys.sessions.is_some() || keys.clients.is_some() || keys.total_sessions.is_some();
    }

    // The trace comes from `--trace`. A load that was chosen for generated sessions would not suit it, so only a plain
    // `clients` key carries over.
    keys.kind.is_none() && keys.clients.is_some() && keys.total_sessions.is_none()
}

/// Validates the `load` key, whose points must be in chronological order.
fn load_profile(keys: &WorkloadKeys) -> KeyResult<Vec<LoadPoint>> {
    let mut points = Vec::<LoadPoint>::new();
    for (index, point) in keys.load.iter().flatten().enumerate() {
        let at_ms = point.at.ms();
        if points.last().is_some_and(|previous| previous.at_ms > at_ms) {
            let problem = "the points must be in chronological order";
            return Err(KeyError::new(&format!("load[{index}].at"), problem));
        }

        let factor = in_range(&format!("load[{index}].factor"), point.factor, 0.0, 100.0)?;
        points.push(LoadPoint { at_ms, factor });
    }
    Ok(points)
}

/// Validates the keys that describe client behaviour, and fills in their defaults.
fn client_plan(keys: &WorkloadKeys, context: &Context<'_>) -> KeyResult<ClientPlan> {
    let bytes_per_token = keys.bytes_per_token.unwrap_or(BYTES_PER_TOKEN);
    in_range("bytes_per_token", bytes_per_token, 1.0, 16.0)?;
    if keys.timeout.is_some_and(|timeout| timeout.us == 0) {
        let problem = "must be at least \"1ms\"; remove the key to disable the timeout";
        return Err(KeyError::new("timeout", problem));
    }

    let model = resolve_model(keys.model.as_deref(), context.groups)?;
    if let Some(weight) = keys.weight {
        in_range("weight", weight, 0.01, 100.0)?;
    }
    if let Some(gateways) = keys.gateways {
        in_range("gateways", gateways, 1, 256)?;
    }
    if let Some(zone) = &keys.zone {
        check_known_zone(zone, context.zones).under("zone")?;
        if keys.gateways.is_some() {
            let problem = "`zone` already selects the gateways; remove one of the two keys";
            return Err(KeyError::new("gateways", problem));
        }
    }

    // Drop one bit of the hash, so that the ID fits TOML's signed integers when the plan is saved.
    let tenant_id = keys
        .tenant
        .as_ref()
        .map(|name| xxh3_64(name.as_bytes()) >> 1);
    let sends_text = keys.token_ids != Some(true);

    Ok(ClientPlan {
        model,
        key: tenant_id,
        priority: keys.priority.unwrap_or(0),
        // The plan represents the default weight as `None`.
        weight: keys.weight.filter(|weight| *weight != 1.0),
        gateways: keys.gateways,
        zone: keys.zone.clone(),
        has_session_ids: keys.session_ids.unwrap_or(true),
        streaming: keys.streaming.map_or(STREAMING, |fraction| fraction.0),
        omits_stream_usage: keys.stream_usage == Some(false),
        bypasses_cache: keys.bypass_cache == Some(true),
        bytes_per_token: sends_text.then_some(bytes_per_token),
        timeout_ms: keys.timeout.map(Time::ms),
        on_failure: keys.on_failure.unwrap_or_default(),
        retries: in_range("retries", keys.retries.unwrap_or(0), 0, 100)?,
        ..ClientPlan::default()
    })
}

/// Checks that some worker serves the requested model. The model can be omitted if the fleet serves only one.
fn resolve_model(requested: Option<&str>, groups: &[GroupSize<'_>]) -> KeyResult<String> {
    let mut served: Vec<&str> = groups
        .iter()
        .filter(|group| group.workers > 0)
        .map(|group| group.model)
        .collect();
    served.sort_unstable();
    served.dedup();

    let problem = match (requested, &served[..]) {
        (None, &[only]) => return Ok(only.to_owned()),
        (Some(model), _) if served.contains(&model) => return Ok(model.to_owned()),
        (None, _) => format!(
            "the fleet has several models; choose one of: {}",
            served.join(", ")
        ),
        // The file declares no models, so there is no name to suggest.
        (Some(model), [MODEL]) => {
            format!("no worker serves `{model}`; add a [[group]] with this model")
        }
        (Some(model), _) => format!("no worker serves `{model}`; {}", suggest(model, &served)),
    };
    Err(KeyError::new("model", problem))
}

/// Replaces the parts of a predefined shape that the workload sets explicitly.
fn override_shape(mut shape: Shape, keys: &WorkloadKeys) -> KeyResult<Shape> {
    if let Some(prefixes) = keys.prefixes {
        shape.prefixes = in_range("prefixes", prefixes, 1, 1 << 32)?;
    }
    if let Some(zipf) = keys.zipf {
        shape.zipf = in_range("zipf", zipf, 0.0, 4.0)?;
    }

    if let Some(value) = &keys.shared_tokens {
        shape.shared_prefix = parse_count("shared_tokens", value, 0, TOKENS_MAX)?;
    }
    if let Some(value) = &keys.prompt_tokens {
        shape.first_message = parse_count("prompt_tokens", value, 1, TOKENS_MAX)?;
    }
    if let Some(value) = &keys.followup_tokens {
        shape.followup_message = parse_count("followup_tokens", value, 0, TOKENS_MAX)?;
    }
    if let Some(value) = &keys.output_tokens {
        shape.output = parse_count("output_tokens", value, 1, TOKENS_MAX)?;
    }
    if let Some(value) = &keys.turns {
        shape.turns = parse_count("turns", value, 1, 10_000)?;
    }
    if let Some(value) = &keys.pause {
        shape.pause_us = Domain::Duration.parse_distribution(value).under("pause")?;
    }
    Ok(shape)
}
