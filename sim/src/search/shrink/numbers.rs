//! Shrinking passes that simplify the fields of a failing plan one at a time. A change is kept if the plan still fails.
//!
//! The passes edit the plan's JSON form and address fields by JSON pointer, so they cover new fields automatically.
//! Candidates that do not parse or validate are discarded.

use covey_mesh::limits::Sizes;
use serde::Serialize;
use serde_json::Value;

use super::Shrinker;
use crate::scenario::{CachePlan, EnginePlan, LinkPlan, Method, Plan};

/// Top-level fields that another pass handles, or for which a smaller value is not simpler.
const EXCLUDED_FIELDS: &[&str] = &[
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
/// The engine settings. They are reset instead of reduced, because a slower engine is not simpler.
const ENGINE_PATH: &str = "/serving/engine";
/// The maximum number of bisection steps for one integer.
const BISECTION_STEPS_MAX: u32 = 12;
/// The interval width at which the bisection of a probability stops.
const PROBABILITY_PRECISION: f64 = 0.000_5;

fn to_json(value: &impl Serialize) -> Value {
    serde_json::to_value(value).expect("the plan should be serializable")
}

/// Tries the best plan with the field at `path` set to `value`. Returns whether the change was kept.
fn try_value(shrinker: &mut Shrinker<'_>, path: &str, value: Value) -> bool {
    let mut json = to_json(&shrinker.best);
    let Some(field) = json.pointer_mut(path) else {
        // The field belongs to an optional part that the plan does not have, or no longer has.
        return false;
    };
    *field = value;

    serde_json::from_value::<Plan>(json).is_ok_and(|plan| shrinker.try_plan(path, plan))
}

/// Tries to reset the size limits, idle timeout, hash width, links, routing method and engine to their defaults, and to
/// switch off the engine's attention and decode costs.
pub(super) fn restore_defaults(shrinker: &mut Shrinker<'_>) {
    let default_sizes = to_json(&Sizes::default());
    let candidates = [
        ("/sizes", default_sizes.clone()),
        ("/idle_ms", 3_600_000.into()),
        ("/hash_bits", 64.into()),
        ("/links", to_json(&LinkPlan::default())),
        ("/serving/method", to_json(&Method::Covey)),
        (ENGINE_PATH, to_json(&EnginePlan::default())),
        ("/serving/engine/cache", to_json(&CachePlan::default())),
        ("/serving/engine/attention_tokens", 0.into()),
        ("/serving/engine/decode_step_us", 0.into()),
        ("/serving/engine/decode_read_tokens_per_s", 0.into()),
    ];
    for (path, value) in candidates {
        try_value(shrinker, path, value);
    }

    // If the failure depends on one size limit, the others can still be reset individually.
    for (name, value) in default_sizes.as_object().into_iter().flatten() {
        try_value(shrinker, &format!("/sizes/{name}"), value.clone());
    }
}

/// Tries to reduce every number, clear every flag and list, and remove every optional part.
pub(super) fn simplify_fields(shrinker: &mut Shrinker<'_>) {
    let json = to_json(&shrinker.best);
    let mut paths = Vec::new();
    let mut fault_paths = Vec::new();
    for (name, value) in json.as_object().into_iter().flatten() {
        if name == "events" {
            collect_paths(value, format!("/{name}"), &mut fault_paths);
        } else if !EXCLUDED_FIELDS.contains(&name.as_str()) {
            collect_paths(value, format!("/{name}"), &mut paths);
        }
    }
    paths.retain(|path| !path.starts_with(ENGINE_PATH));

    // Faults come last, because they contain many numbers and most of those are just times.
    for path in paths.iter().chain(&fault_paths) {
        if shrinker.is_budget_spent() {
            return;
        }
        simplify_field(shrinker, path);
    }
}

/// Appends the JSON pointer of everything in `value` that might be simplified, parents before their children. `path` is
/// the pointer of `value` itself.
fn collect_paths(value: &Value, path: String, paths: &mut Vec<String>) {
    match value {
        Value::Array(elements) => {
            if !elements.is_empty() {
                paths.push(path.clone());
            }
            for (index, element) in elements.iter().enumerate() {
                collect_paths(element, format!("{path}/{index}"), paths);
            }
        }
        Value::Object(fields) => {
            paths.push(path.clone());
            for (name, field) in fields {
                collect_paths(field, format!("{path}/{name}"), paths);
            }
        }
        Value::Number(_) | Value::Bool(true) => paths.push(path),
        Value::Null | Value::Bool(false) | Value::String(_) => {}
    }
}

/// Tries simpler values for the field at `path`, according to its JSON type.
fn simplify_field(shrinker: &mut Shrinker<'_>, path: &str) {
    let json = to_json(&shrinker.best);
    let mut propose = |value: Value| try_value(shrinker, path, value);

    let empty = match json.pointer(path) {
        Some(Value::Bool(true)) => Value::Bool(false),
        // If the object is required, the candidate fails to parse and is discarded.
        Some(Value::Object(_)) => Value::Null,
        Some(Value::Array(_)) => Value::Array(Vec::new()),
        Some(Value::Number(number)) => match number.as_i64() {
            Some(value) => return reduce_integer(value, propose),
            None => return reduce_probability(number.as_f64().unwrap_or(0.0), propose),
        },
        Some(Value::Null | Value::Bool(false) | Value::String(_)) | None => return,
    };
    propose(empty);
}

/// Moves an integer towards zero: tries 0, then ±1, then bisects. `propose` returns whether a value was kept.
fn reduce_integer(mut value: i64, mut propose: impl FnMut(Value) -> bool) {
    if value == 0 || propose(0.into()) {
        return;
    }
    let unit = value.signum();
    if value == unit || propose(unit.into()) {
        return;
    }

    let mut rejected = unit;
    for _ in 0..BISECTION_STEPS_MAX {
        let middle = rejected + (value - rejected) / 2;
        if middle == rejected {
            return;
        }

        if propose(middle.into()) {
            value = middle;
        } else {
            rejected = middle;
        }
    }
}

/// Moves a probability towards zero: tries 0, then bisects. `propose` returns whether a value was kept.
fn reduce_probability(mut value: f64, mut propose: impl FnMut(Value) -> bool) {
    if value == 0.0 || propose(0.0.into()) {
        return;
    }

    let mut rejected = 0.0;
    while value - rejected > PROBABILITY_PRECISION {
        let middle = f64::midpoint(rejected, value);
        if propose(middle.into()) {
            value = middle
        } else {
            rejected = middle
        }
    }
}
