//! Passes over single numbers of a plan: 0, the smallest value, then smaller values by bisection.
//!
//! The passes process the JSON form of a plan, so they cover new fields automatically. Invalid plans are rejected by
//! their own check.

use serde::Serialize;
use serde_json::Value;

use super::Shrinker;
use crate::compare::Method;
use crate::scenario::{CachePlan, EnginePlan, Plan};

/// Fields with smaller values that are not simpler.
const EXCLUDED: &[&str] = &[
    "seed",
    "nodes",
    "workers",
    "hash_bits",
    "end_us",
    "faults_ms",
    "idle_ms",
    "links",
    "sizes",
];
/// A slower engine is not simpler either.
const ENGINE: &str = "/serving/engine";
/// Largest number of bisection steps for one number.
const HALVINGS: u32 = 12;
/// Smallest relevant difference between probabilities.
const CHANCE_STEP: f64 = 0.000_5;

pub(super) fn to_json(value: &impl Serialize) -> Value {
    serde_json::to_value(value).expect("plans are plain fields")
}

pub(super) fn from_json(json: Value) -> Option<Plan> {
    serde_json::from_value(json).ok()
}

/// Restores the defaults of sizes, idle times, hashes, links, engines and the method.
pub(super) fn restore_defaults(shrinker: &mut Shrinker<'_>) {
    let mut proposals: Vec<(&str, Value)> = vec![
        ("/sizes", to_json(&covey_mesh::limits::Sizes::default())),
        ("/idle_ms", 3_600_000.into()),
        ("/hash_bits", 64.into()),
        ("/links", to_json(&crate::scenario::LinkPlan::default())),
        ("/serving/method", to_json(&Method::Mesh)),
        (ENGINE, to_json(&EnginePlan::default())),
        ("/serving/engine/cache", to_json(&CachePlan::default())),
        ("/serving/engine/attention_tokens", 0.into()),
        ("/serving/engine/decode_step_us", 0.into()),
        ("/serving/engine/decode_read_tokens_per_s", 0.into()),
    ];
    let sizes = to_json(&covey_mesh::limits::Sizes::default());
    let names: Vec<String> = sizes
        .as_object()
        .into_iter()
        .flatten()
        .map(|(name, _)| format!("/sizes/{name}"))
        .collect();
    for name in &names {
        let value = sizes
            .pointer(name.trim_start_matches("/sizes"))
            .cloned()
            .unwrap_or_default();
        proposals.push((name, value));
    }
    for (path, value) in proposals {
        let mut json = to_json(&shrinker.best);
        let Some(place) = json.pointer_mut(path) else {
            continue;
        };
        *place = value;
        if let Some(plan) = from_json(json) {
            shrinker.try_plan(path, plan);
        }
    }
}

/// Reduces every number, clears every flag and removes every optional part.
pub(super) fn lower(shrinker: &mut Shrinker<'_>) {
    let mut paths = Vec::new();
    let json = to_json(&shrinker.best);
    for (name, value) in json.as_object().into_iter().flatten() {
        if !EXCLUDED.contains(&name.as_str()) {
            // Faults are last, because they have many numbers and most of them are times.
            let rank = u8::from(name == "events");
            collect(value, format!("/{name}"), rank, &mut paths);
        }
    }
    paths.retain(|(_, path)| !path.starts_with(ENGINE));
    paths.sort_by_key(|(rank, _)| *rank);
    for (_, path) in paths {
        if shrinker.is_limited() {
            return;
        }
        lower_one(shrinker, &path);
    }
}

fn collect(value: &Value, path: String, rank: u8, paths: &mut Vec<(u8, String)>) {
    match value {
        Value::Array(list) => {
            if !list.is_empty() {
                paths.push((rank, path.clone()));
            }
            for (nth, value) in list.iter().enumerate() {
                collect(value, format!("{path}/{nth}"), rank, paths);
            }
        }
        Value::Object(fields) => {
            paths.push((rank, path.clone()));
            for (name, value) in fields {
                collect(value, format!("{path}/{name}"), rank, paths);
            }
        }
        Value::Number(_) | Value::Bool(true) => paths.push((rank, path)),
        Value::Null | Value::Bool(false) | Value::String(_) => {}
    }
}

fn lower_one(shrinker: &mut Shrinker<'_>, path: &str) {
    let json = to_json(&shrinker.best);
    let mut propose = |value: Value| {
        let mut json = to_json(&shrinker.best);
        // The field may have been removed with its event.
        let Some(place) = json.pointer_mut(path) else {
            return false;
        };
        *place = value;
        from_json(json).is_some_and(|plan| shrinker.try_plan(path, plan))
    };
    match json.pointer(path) {
        Some(Value::Bool(true)) => {
            propose(false.into());
        }
        // If the part is not optional, the plan does not parse.
        Some(Value::Object(_)) => {
            propose(Value::Null);
        }
        Some(Value::Number(number)) => match number.as_i64() {
            Some(value) => lower_whole(value, propose),
            None => lower_chance(number.as_f64().unwrap_or(0.0), propose),
        },
        Some(Value::Array(_)) => {
            propose(Value::Array(Vec::new()));
        }
        Some(Value::Null | Value::Bool(false) | Value::String(_)) | None => {}
    }
}

fn lower_whole(mut value: i64, mut propose: impl FnMut(Value) -> bool) {
    let least = value.signum();
    if value == 0 || propose(0.into()) || value == least || propose(least.into()) {
        return;
    }
    let mut too_low = least;
    for _ in 0..HALVINGS {
        let middle = too_low + (value - too_low) / 2;
        if middle == too_low {
            return;
        }
        if propose(middle.into()) {
            value = middle
        } else {
            too_low = middle
        }
    }
}

fn lower_chance(mut value: f64, mut propose: impl FnMut(Value) -> bool) {
    if value == 0.0 || propose(0.0.into()) {
        return;
    }
    let mut too_low = 0.0;
    while value - too_low > CHANCE_STEP {
        let middle = f64::midpoint(too_low, value);
        if propose(middle.into()) {
            value = middle
        } else {
            too_low = middle
        }
    }
}
