//! The `[advanced]` table, which sets [`Plan`] fields directly. This lets any plan be saved as a scenario file.
//!
//! Both directions go through the plan's JSON representation, whose keys are independent of the Rust names. To rename
//! or remove a key, raise the [format version](super::version), and convert older files there.

use std::fmt::Write as _;

use serde_json::{Map, Value};

use super::decode::deserialize;
use super::error::{KeyError, KeyResult, Under};
use crate::scenario::{InvalidPlan, Plan};

/// Plan fields that are top-level keys in a scenario file, as `(field, key)`.
const TOP_LEVEL: [(&str, &str); 3] = [
    ("nodes", "gateways"),
    ("workers", "workers"),
    ("seed", "seed"),
];

/// Overrides plan fields with the `[advanced]` table, and validates the result. The table's `events` are added to the
/// plan's existing events instead of replacing them.
pub(super) fn apply(mut plan: Plan, advanced: &Map<String, Value>) -> KeyResult<Plan> {
    if !advanced.is_empty() {
        let existing_events = std::mem::take(&mut plan.events);
        let mut fields = serde_json::to_value(&plan).expect("the plan should be serializable");
        merge(&mut fields, &Value::Object(advanced.clone()));
        plan = deserialize(fields).under("advanced")?;
        plan.events.extend(existing_events);
    }

    if let Err(InvalidPlan { field, problem }) = plan.check() {
        let key = match top_level_key(&field) {
            Some(key) => key.to_owned(),
            None => format!("advanced.{field}"),
        };
        return Err(KeyError::new(&key, format!("the value {problem}")));
    }
    Ok(plan)
}

/// Rejects the plan fields that only a protocol test uses. Other scenarios derive them from their workloads.
pub(super) fn reject_protocol_test_fields(advanced: &Map<String, Value>) -> KeyResult<()> {
    for field in ["faults_ms", "ops_per_min", "sessions", "depth_max"] {
        if advanced.contains_key(field) {
            let problem = "this key requires `protocol_test = true`";
            return Err(KeyError::new(field, problem).under("advanced"));
        }
    }
    Ok(())
}

fn top_level_key(plan_field: &str) -> Option<&'static str> {
    let (_, key) = TOP_LEVEL.iter().find(|(field, _)| *field == plan_field)?;
    Some(key)
}

/// Merges tables recursively. Any other value in `changes` replaces the one in `base`.
fn merge(base: &mut Value, changes: &Value) {
    match (base, changes) {
        (Value::Object(base), Value::Object(changes)) => {
            for (key, change) in changes {
                merge(base.entry(key).or_insert(Value::Null), change);
            }
        }
        (base, changes) => *base = changes.clone(),
    }
}

/// Renders a scenario file that runs exactly this plan with invariant checks. `comment` becomes the first line.
///
/// Fields with default values are written too, so that changing a default later does not change a saved plan.
#[must_use]
pub fn to_toml(plan: &Plan, comment: &str) -> String {
    let fields = serde_json::to_value(plan).expect("the plan should be serializable");

    let mut text = format!("# {}\n", comment.replace('\n', " "));
    for (field, key) in TOP_LEVEL {
        let _ = writeln!(text, "{key} = {}", fields[field]);
    }
    text += "protocol_test = true\n\n[advanced]\n";

    // TOML requires subtables to follow all of their parent's plain keys.
    let mut subtables = String::new();
    for (key, value) in entries(&fields) {
        let list = value.as_array();
        if list.is_some_and(Vec::is_empty) || top_level_key(key).is_some() {
            continue;
        }

        if value.is_object() {
            let _ = writeln!(subtables, "\n[advanced.{key}]");
            for entry in entries(value) {
                let _ = writeln!(subtables, "{}", assignment(entry));
            }
        } else if let Some(list) = list
            && list[0].is_object()
        {
            // A list of tables gets one line per table.
            let _ = writeln!(text, "{key} = [");
            for item in list {
                let _ = writeln!(text, "  {},", inline(item));
            }
            text += "]\n";
        } else {
            let _ = writeln!(text, "{}", assignment((key, value)));
        }
    }

    text + &subtables
}

/// Returns a table's non-null entries. TOML has no null, so those keys are omitted.
fn entries(table: &Value) -> impl Iterator<Item = (&String, &Value)> {
    let all = table.as_object().into_iter().flatten();
    all.filter(|(_, value)| !value.is_null())
}

fn assignment((key, value): (&String, &Value)) -> String {
    format!("{key} = {}", inline(value))
}

/// Renders a value as single-line TOML.
fn inline(value: &Value) -> String {
    match value {
        Value::Array(list) => {
            let items: Vec<String> = list.iter().map(inline).collect();
            format!("[{}]", items.join(", "))
        }
        Value::Object(_) => {
            let items: Vec<String> = entries(value).map(assignment).collect();
            format!("{{ {} }}", items.join(", "))
        }
        // Scalars have the same syntax in JSON and TOML.
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => value.to_string(),
    }
}
