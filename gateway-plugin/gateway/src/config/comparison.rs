//! Turns [`Settings`] into the short values that gateways compare with each other.
//!
//! The values are derived from the serialized settings, so a new setting is compared without further code. Numbers,
//! durations and flags appear as they are. Any text could be a misplaced secret, and appears only as a fingerprint. Paths
//! differ between hosts, so only their presence counts.

use std::collections::BTreeMap;
use std::time::Duration;

use covey_status::own::short_hash;
use covey_status::text::plural;
use serde::Deserialize as _;
use serde_json::{Map, Value, json};

use super::paths::{BY_MODEL, is_path};
use super::settings::Settings;

/// The keys that identify an entry in a list of tables, best first. The summaries of `workers` and `keys` compare them.
const IDENTIFIERS: [&str; 3] = ["name", "id", "url"];

/// Returns the value of each setting by its name, such as `limits.queue_timeout`.
pub(super) fn values(settings: &Settings) -> BTreeMap<String, String> {
    let Ok(Value::Object(table)) = serde_json::to_value(settings) else {
        unreachable!("the settings are a table, and the paths in a TOML file are UTF-8");
    };

    let mut values = BTreeMap::new();
    add_table("", &table, &mut values);
    values
}

fn add_table(prefix: &str, table: &Map<String, Value>, values: &mut BTreeMap<String, String>) {
    for (key, value) in table {
        let name = format!("{prefix}{key}");
        if let Some(entries) = value.as_array()
            && ["workers", "keys"].contains(&name.as_str())
        {
            // A list of tables is compared field by field, because a peer may not know all the fields.
            add_entries(&name, entries, values);
        } else if let Some(inner) = value.as_object()
            && !BY_MODEL.contains(&key.as_str())
            && duration(value).is_none()
        {
            add_table(&format!("{name}."), inner, values);
            values.insert(name, "it set".to_owned());
        } else {
            values.insert(name, describe(key, value));
        }
    }
}

/// Adds a fingerprint for each field of a list of tables, which does not depend on the order of the entries.
fn add_entries(name: &str, entries: &[Value], values: &mut BTreeMap<String, String>) {
    let mut by_field: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for entry in entries.iter().filter_map(Value::as_object) {
        let identifier = IDENTIFIERS.iter().find_map(|key| entry.get(*key)?.as_str());
        let identifier = identifier.unwrap_or_default().trim_end_matches('/');

        for (field, value) in entry {
            if !IDENTIFIERS.contains(&field.as_str()) {
                let line = json!([identifier, describe(field, value)]).to_string();
                by_field.entry(field).or_default().push(line);
            }
        }
    }

    for (field, mut lines) in by_field {
        lines.sort_unstable();
        let value = format!("the values {}", short_hash(&lines.concat()));
        values.insert(format!("{name}.{field}"), value);
    }
}

/// Completes the sentence "gw-2 has …" for one setting.
fn describe(key: &str, value: &Value) -> String {
    if let Some(duration) = duration(value) {
        return covey_status::duration::format(duration);
    }

    let mut entries: Vec<String> = match value {
        Value::Null => return "it unset".to_owned(),
        _ if is_path(key) => return "it set".to_owned(),
        Value::Bool(_) | Value::Number(_) => return value.to_string(),
        Value::String(name) if key.ends_with("_header") => {
            return format!("the value {}", short_hash(&name.to_lowercase()));
        }
        Value::String(text) => return format!("the value {}", short_hash(text)),
        Value::Array(items) => items.iter().map(Value::to_string).collect(),
        Value::Object(table) => table.iter().map(|entry| json!(entry).to_string()).collect(),
    };
    if entries.is_empty() {
        return "none".to_owned();
    }

    // The first of the `models` is the default, so it keeps its place.
    entries[usize::from(key == "models")..].sort_unstable();
    let noun = plural(entries.len(), "entry", "entries");
    format!(
        "{} {noun} ({})",
        entries.len(),
        short_hash(&entries.concat())
    )
}

fn duration(value: &Value) -> Option<Duration> {
    value.as_object()?;
    Duration::deserialize(value).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(text: &str) -> BTreeMap<String, String> {
        values(&Settings::parse(text).expect("valid"))
    }

    fn differences(one: &str, other: &str) -> Vec<String> {
        let (one, other) = (of(one), of(other));
        let differs =
            |(name, value): &(String, String)| other.get(name).is_some_and(|it| it != value);
        one.into_iter()
            .filter(differs)
            .map(|(name, _)| name)
            .collect()
    }

    #[test]
    fn a_difference_is_found_under_the_name_of_its_setting() {
        let worker = |rest| format!("workers = [{{ url = 'http://a:1'{rest} }}]");
        for (one, other, name) in [
            ("", "aliases.a = 'b'", "aliases"),
            (
                "",
                "engines.allowed_networks = ['10.0.0.0/8']",
                "engines.allowed_networks",
            ),
            ("models = ['a', 'b']", "models = ['b', 'a']", "models"),
            ("", "limits.queue_timeout = '1s'", "limits.queue_timeout"),
            ("", "tls = { cert_file = 'c', key_file = 'k' }", "tls"),
            ("", "admin.token_file = 't'", "admin.token_file"),
            (&worker(""), &worker(", slots = 2"), "workers.slots"),
        ] {
            assert_eq!(differences(one, other), [name]);
        }
    }

    #[test]
    fn spellings_orders_paths_and_the_settings_of_a_host_are_no_difference() {
        let one = "allow_paths = ['/a', '/b']\nlimits.queue_timeout = '540s'\nengines.api_key_file = 'a'\n\
                   workers = [{ url = 'http://a:1', slots = 1 }, { url = 'http://b:1' }]";
        let other = "allow_paths = ['/b', '/a']\nengines.api_key_file = 'b'\nlisten = '10.0.0.1:1'\nstate_dir = 's'\n\
                     log.filter = 'debug'\nmesh.seeds = ['a']\n\
                     workers = [{ url = 'http://b:1/' }, { url = 'http://a:1', slots = 1 }]";
        assert_eq!(differences(one, other), [""; 0]);
    }

    #[test]
    fn no_text_of_the_settings_is_revealed() {
        let values = of(
            "traces.endpoint = 'http://u:hunter2@c'\naliases.hunter2 = 'hunter2'\nmodels = ['hunter2']",
        );
        assert!(!format!("{values:?}").contains("hunter2"));
    }
}
