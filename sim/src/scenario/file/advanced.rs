//! The table `[advanced]`: the fields of a [`Plan`] under their own names. With it, each plan has a form as a file.

use std::fmt::Write as _;

use serde_json::{Map, Value};

use super::decode::deserialize;
use super::error::Invalid;
use crate::scenario::Plan;

/// Fields of a plan that are keys at the top level of a file.
const TOP_LEVEL: [(&str, &str); 3] = [
    ("nodes", "gateways"),
    ("workers", "workers"),
    ("seed", "seed"),
];

/// Replaces fields of a plan, and checks the result. Events are added to those of the plan.
pub(super) fn apply(mut plan: Plan, advanced: &Map<String, Value>) -> Result<Plan, Invalid> {
    if !advanced.is_empty() {
        let events = std::mem::take(&mut plan.events);
        let mut fields = serde_json::to_value(&plan).expect("plain fields can be encoded");
        merge(&mut fields, &Value::Object(advanced.clone()));
        plan = deserialize(fields).map_err(|invalid| {
            Invalid::new(&format!("advanced.{}", invalid.key), invalid.problem)
        })?;
        plan.events.extend(events);
    }
    plan.check().map_err(|invalid| {
        // The text of the error starts with the path of the field.
        let (field, problem) = invalid.0.split_once(' ').unwrap_or((&invalid.0, ""));
        let key = TOP_LEVEL.iter().find(|(name, _)| *name == field);
        let key = key.map_or_else(|| format!("advanced.{field}"), |(_, key)| (*key).to_owned());
        Invalid::new(&key, format!("it {problem}"))
    })?;
    Ok(plan)
}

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

/// Returns the file that runs exactly this plan with checks. Its first line is the `comment`.
///
/// Fields are also written if they have their default, so that a later change of a default does not change the plan.
#[must_use]
pub fn to_toml(plan: &Plan, comment: &str) -> String {
    let fields = serde_json::to_value(plan).expect("plain fields can be encoded");
    let mut text = format!("# {}\n", comment.replace('\n', " "));
    for (field, key) in TOP_LEVEL {
        let _ = writeln!(text, "{key} = {}", fields[field]);
    }
    text += "check = true\n\n[advanced]\n";
    let mut tables = String::new();
    for (key, value) in entries(&fields) {
        let list = value.as_array();
        if list.is_some_and(Vec::is_empty) || TOP_LEVEL.iter().any(|(field, _)| field == key) {
            continue;
        }
        if value.is_object() {
            let lines: String = entries(value)
                .map(|entry| assignment(entry) + "\n")
                .collect();
            let _ = write!(tables, "\n[advanced.{key}]\n{lines}");
        } else if let Some(list) = list.filter(|list| list[0].is_object()) {
            let lines: String = list
                .iter()
                .map(|item| format!("  {},\n", inline(item)))
                .collect();
            let _ = writeln!(text, "{key} = [\n{lines}]");
        } else {
            let _ = writeln!(text, "{}", assignment((key, value)));
        }
    }
    text + &tables
}

/// Returns the entries of a table. TOML has no null: an absent key stands for it.
fn entries(table: &Value) -> impl Iterator<Item = (&String, &Value)> {
    let all = table.as_object().into_iter().flatten();
    all.filter(|(_, value)| !value.is_null())
}

fn assignment((key, value): (&String, &Value)) -> String {
    format!("{key} = {}", inline(value))
}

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
        // JSON and TOML write these in the same way.
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => value.to_string(),
    }
}
