//! The workloads of a scenario file. A kind is a preset of the distributions, and each key replaces one of them.

use std::path::Path;

use serde::Deserialize;
use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64;

use super::decode::{deserialize, suggest};
use super::error::{Invalid, TRACE_OPTION, within};
use super::keys::WorkloadKeys;
use super::quantity::{Time, text_of};
use crate::workload::generate::{PAUSE_US_MAX, TOKENS_MAX};
use crate::workload::trace::Trace;
use crate::workload::{
    Arrivals, ClientPlan, Distribution, Kind, Law, LoadPoint, MODEL, Sessions, Shape, Traffic,
};

/// Default rate of sessions for each worker. With the default engine, prefills take about a third of its time.
const SESSIONS_PER_S_PER_WORKER: f64 = 2.5;
/// Default size of a token. It differs from the four bytes that a gateway assumes, as it does for code and JSON.
const BYTES_PER_TOKEN: f64 = 3.6;
/// Default share of the sessions that stream.
const STREAMING: f64 = 0.9;
/// Most sessions of a run. The results of all requests are in memory.
pub(super) const SESSIONS_MAX: f64 = 20e6;

/// What a workload depends on besides its keys.
pub(super) struct Context<'a> {
    /// The model and the number of workers of each group.
    pub(super) groups: &'a [(&'a str, usize)],
    pub(super) folder: &'a Path,
    /// The trace of the command line. It replaces the sessions of the first workload.
    pub(super) trace: Option<&'a Path>,
}

/// Returns the workloads of the key `workload`.
pub(super) fn workloads(
    value: Option<&Value>,
    mut context: Context<'_>,
) -> Result<Vec<Traffic>, Invalid> {
    let empty = Value::Object(Default::default());
    let tables: Vec<_> = match value.and_then(Value::as_array) {
        Some(list) => (0..)
            .map(|nth| format!("workload[{nth}]"))
            .zip(list)
            .collect(),
        None => vec![("workload".to_owned(), value.unwrap_or(&empty))],
    };
    if !(1..=64).contains(&tables.len()) {
        return Err(Invalid::new("workload", "write 1 to 64 workloads"));
    }
    let mut all = Vec::<Traffic>::new();
    for (table, value) in tables {
        let mut traffic = deserialize(value.clone())
            .and_then(|keys| traffic(&keys, &context))
            .map_err(|it| it.under(&table))?;
        if all.iter().any(|other| other.name == traffic.name) {
            traffic.name += &format!("-{}", all.len());
        }
        all.push(traffic);
        context.trace = None;
    }
    Ok(all)
}

fn traffic(keys: &WorkloadKeys, context: &Context<'_>) -> Result<Traffic, Invalid> {
    let (kind, shape) = (keys.kind.unwrap_or(Kind::Agents), shape(keys)?);
    if keys.trace.is_some() && (keys.kind.is_some() || shape != kind.shape()) {
        return Err(Invalid::new(
            "trace",
            "a trace replaces `kind` and the distributions; remove them, or remove the trace",
        ));
    }
    let read = |key, path: &Path| Trace::read(path).map_err(|problem| Invalid::new(key, problem));
    let trace = match (context.trace, &keys.trace) {
        (Some(path), _) => Some(read(TRACE_OPTION, path)?),
        (None, Some(path)) => Some(read("trace", &context.folder.join(path))?),
        (None, None) => None,
    };
    let name = match &trace {
        Some(trace) => trace
            .path()
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned(),
        None if keys.kind.is_none() && shape != kind.shape() => "custom".to_owned(),
        None => text_of(&serde_json::json!(kind)),
    };
    let client = client(keys, context)?;
    let pool = context
        .groups
        .iter()
        .filter(|(model, _)| *model == client.model);
    Ok(Traffic {
        name: keys.name.clone().unwrap_or(name),
        arrivals: arrivals(
            keys,
            trace.is_some(),
            pool.map(|(_, workers)| workers).sum(),
        )?,
        sessions: trace.map_or_else(|| Sessions::Generated(shape.into()), Sessions::Recorded),
        shares_clients: keys.share_clients == Some(true),
        load: load(keys)?,
        context_tokens_max: within(
            "max_context_tokens",
            keys.max_context_tokens.unwrap_or(TOKENS_MAX),
            1,
            TOKENS_MAX,
        )?,
        pause_us_max: keys.max_pause.map_or(PAUSE_US_MAX, |time| time.us),
        client,
    })
}

fn arrivals(keys: &WorkloadKeys, has_trace: bool, workers: usize) -> Result<Arrivals, Invalid> {
    if keys.share_clients == Some(true) && keys.clients.is_none() {
        return Err(Invalid::new(
            "share_clients",
            "only a closed loop has clients to share; add `clients`",
        ));
    }
    // A rate or clients that were written for generated sessions do not fit the trace of the command line.
    let is_paced = match (&keys.trace, keys.kind) {
        (Some(_), _) => {
            keys.sessions.is_some() || keys.clients.is_some() || keys.total_sessions.is_some()
        }
        (None, kind) => kind.is_none() && keys.clients.is_some() && keys.total_sessions.is_none(),
    };
    if has_trace && !is_paced {
        return Ok(Arrivals::Recorded {
            copies: within("copies", keys.copies.unwrap_or(1), 1, 1_000)?,
            speed: within("speed", keys.speed.unwrap_or(1.0), 0.001, 1_000.0)?,
            repeats: keys.repeat == Some(true),
        });
    }
    if keys.copies.is_some() || keys.speed.is_some() || keys.repeat.is_some() {
        return Err(Invalid::new(
            "",
            "`copies` and `speed` need a `trace` at its recorded times, and so does `repeat`; otherwise, `sessions` or `clients` sets the load",
        ));
    }
    match (keys.sessions, keys.clients, keys.total_sessions) {
        (rate, None, None) => {
            let per_s = rate.map_or(SESSIONS_PER_S_PER_WORKER * workers as f64, |rate| {
                rate.per_s
            });
            within("sessions", per_s, 0.001, 100_000.0).map(|per_s| Arrivals::Rate { per_s })
        }
        (None, Some(clients), total) => Ok(Arrivals::Clients {
            clients: within("clients", clients, 1, 1_000_000)?,
            total: total
                .map(|total| within("total_sessions", total, 1, SESSIONS_MAX as usize))
                .transpose()?,
        }),
        _ => Err(Invalid::new(
            "",
            "write either the rate `sessions`, or `clients` with or without `total_sessions`",
        )),
    }
}

fn load(keys: &WorkloadKeys) -> Result<Vec<LoadPoint>, Invalid> {
    let mut points = Vec::<LoadPoint>::new();
    for (nth, point) in keys.load.iter().flatten().enumerate() {
        if points.last().is_some_and(|last| last.at_ms > point.at.ms()) {
            return Err(Invalid::new(
                &format!("load[{nth}].at"),
                "write the points in the order of their times",
            ));
        }
        let factor = within(&format!("load[{nth}].factor"), point.factor, 0.0, 100.0)?;
        points.push(LoadPoint {
            at_ms: point.at.ms(),
            factor,
        });
    }
    Ok(points)
}

fn client(keys: &WorkloadKeys, context: &Context<'_>) -> Result<ClientPlan, Invalid> {
    let served = context.groups.iter().filter(|(_, workers)| *workers > 0);
    let mut models: Vec<&str> = served.map(|(model, _)| *model).collect();
    models.sort_unstable();
    models.dedup();
    let model = match (keys.model.as_deref(), &models[..]) {
        (None, [only]) => Ok(*only),
        (None, _) => Err(format!(
            "the fleet has several models; write one of: {}",
            models.join(", ")
        )),
        (Some(model), _) if models.contains(&model) => Ok(model),
        (Some(model), [MODEL]) => Err(format!(
            "no worker serves `{model}`; add a [[group]] with this model"
        )),
        (Some(model), _) => Err(format!(
            "no worker serves `{model}`; {}",
            suggest(model, &models)
        )),
    };
    let bytes_per_token = within(
        "bytes_per_token",
        keys.bytes_per_token.unwrap_or(BYTES_PER_TOKEN),
        1.0,
        16.0,
    )?;
    if keys.timeout.is_some_and(|time| time.us == 0) {
        return Err(Invalid::new(
            "timeout",
            "write at least \"1ms\", or remove the key for no timeout",
        ));
    }
    Ok(ClientPlan {
        model: model
            .map_err(|problem| Invalid::new("model", problem))?
            .to_owned(),
        // The integers of TOML have 63 bits.
        key: keys.key.as_ref().map(|key| xxh3_64(key.as_bytes()) >> 1),
        priority: keys.priority.unwrap_or(0),
        weight: keys
            .weight
            .filter(|it| *it != 1.0)
            .map(|it| within("weight", it, 0.01, 100.0))
            .transpose()?,
        gateways: keys
            .gateways
            .map(|it| within("gateways", it, 1, 256))
            .transpose()?,
        has_session_ids: keys.session_ids.unwrap_or(true),
        streaming: keys.streaming.map_or(STREAMING, |share| share.0),
        bytes_per_token: (keys.token_ids != Some(true)).then_some(bytes_per_token),
        timeout_ms: keys.timeout.map(Time::ms),
        retries: within("retries", keys.retries.unwrap_or(0), 0, 100)?,
    })
}

fn shape(keys: &WorkloadKeys) -> Result<Shape, Invalid> {
    let preset = keys.kind.unwrap_or(Kind::Agents).shape();
    let of = |key, value: &Option<Value>, default, scale: Scale| {
        value.as_ref().map_or(Ok(default), |value| {
            scale.distribution(value).map_err(|it| it.under(key))
        })
    };
    let tokens = |least| Scale::Count {
        least,
        most: TOKENS_MAX,
    };
    Ok(Shape {
        prefixes: within(
            "prefixes",
            keys.prefixes.unwrap_or(preset.prefixes),
            1,
            1 << 32,
        )?,
        zipf: within("zipf", keys.zipf.unwrap_or(preset.zipf), 0.0, 4.0)?,
        shared: of(
            "shared_tokens",
            &keys.shared_tokens,
            preset.shared,
            tokens(0),
        )?,
        first: of(
            "prompt_tokens",
            &keys.prompt_tokens,
            preset.first,
            tokens(1),
        )?,
        next: of(
            "followup_tokens",
            &keys.followup_tokens,
            preset.next,
            tokens(0),
        )?,
        output: of(
            "output_tokens",
            &keys.output_tokens,
            preset.output,
            tokens(1),
        )?,
        turns: of(
            "turns",
            &keys.turns,
            preset.turns,
            Scale::Count {
                least: 1,
                most: 10_000,
            },
        )?,
        pause_us: of("pause", &keys.pause, preset.pause_us, Scale::Time)?,
    })
}

/// A distribution as a table.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct DistributionKeys {
    min: Option<Value>,
    max: Option<Value>,
    mean: Option<Value>,
    median: Option<Value>,
    p99: Option<Value>,
}

/// The unit and the bounds of the numbers of a distribution.
#[derive(Clone, Copy)]
enum Scale {
    Count { least: u64, most: u64 },
    Time,
}

impl Scale {
    const FORMS: &str = "write one value, a range such as \"200..800\", { mean = 300 }, or { median = 300, p99 = 4000 }";

    /// Parses a value, a range, or a table.
    fn distribution(self, value: &Value) -> Result<Distribution, Invalid> {
        let keys = if value.is_object() {
            deserialize(value.clone())?
        } else {
            let text = text_of(value);
            let (min, max) = text.split_once("..").unwrap_or((&text, &text));
            DistributionKeys {
                min: Some(min.into()),
                max: Some(max.into()),
                ..DistributionKeys::default()
            }
        };
        let number = |value: Option<Value>| value.map(|value| self.number(value)).transpose();
        let (min, max) = (number(keys.min)?, number(keys.max)?);
        let (law, mut rising) = match (number(keys.mean)?, number(keys.median)?, number(keys.p99)?)
        {
            (None, None, None) if max.is_some() => (Law::Uniform, vec![]),
            (Some(mean), None, None) => (Law::Exponential { mean }, vec![mean]),
            (None, Some(median), Some(p99)) if median > 0.0 => {
                (Law::LogNormal { median, p99 }, vec![median, p99])
            }
            _ => return Err(Invalid::new("", Self::FORMS)),
        };
        let (least, most) = match self {
            Self::Count { least, most } => (least, most),
            Self::Time => (0, PAUSE_US_MAX),
        };
        let (least, most) = (min.unwrap_or(least as f64), max.unwrap_or(most as f64));
        if least.fract() != 0.0 || most.fract() != 0.0 {
            return Err(Invalid::new(
                "",
                "write whole numbers, or a table such as { mean = 2.5 }",
            ));
        }
        rising.insert(0, least);
        rising.push(most);
        if !rising.is_sorted() {
            return Err(Invalid::new(
                "",
                "the values contradict each other; they must rise from min over mean, median and p99 to max",
            ));
        }
        Ok(Distribution {
            least: least as u64,
            most: most as u64,
            law,
        })
    }

    fn number(self, value: Value) -> Result<f64, Invalid> {
        match self {
            Self::Time => Ok(Time::try_from(value)
                .map_err(|why| Invalid::new("", why))?
                .us as f64),
            Self::Count { least, most } => {
                let number = text_of(&value).replace('_', "").parse();
                let number = number.map_err(|_| {
                    Invalid::new("", format!("{value} is not a number; {}", Self::FORMS))
                })?;
                within("", number, least as f64, most as f64)
            }
        }
    }
}
