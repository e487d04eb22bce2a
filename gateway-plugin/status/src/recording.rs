//! Reads a *recording*: a JSON Lines file with one [`MeshSnapshot`] per line.
//!
//! Every version from [`VERSION_MIN`] on stays readable. Older snapshots are converted here, so no other code knows
//! them. The dashboard opens files without a server, and therefore has the same conversions in `src/upgrade.ts`.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::snapshot::{MeshSnapshot, SCHEMA, VERSION};

/// The oldest snapshot version that can be read. Never raise it, because users keep their recordings.
pub const VERSION_MIN: u32 = 6;

/// One line of a recording, in the current version.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Line {
    /// How many snapshots the gateway dropped from its [archive](crate::archive) just before this one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub merged: Option<u64>,
    /// The snapshot.
    #[serde(flatten)]
    pub snapshot: MeshSnapshot,
}

/// Why a line of a recording was rejected.
#[derive(Debug, thiserror::Error)]
pub enum InvalidLine {
    /// The line is damaged, or was cut off by an interrupted download.
    #[error("not JSON")]
    NotJson,
    /// The user has chosen another kind of file.
    #[error("not a snapshot, because it lacks the `schema` {SCHEMA:?} or a `version`")]
    NotSnapshot,
    /// A later release wrote the line. The user needs that release.
    #[error(
        "snapshot version {0} is from a later release, and this one reads up to version {VERSION}; upgrade Covey"
    )]
    LaterVersion(u64),
    /// A development build from before the first release wrote the line.
    #[error("snapshot version {0} is too old, because Covey reads version {VERSION_MIN} and later")]
    EarlierVersion(u64),
    /// A field is missing or has the wrong type.
    #[error("invalid snapshot: {0}")]
    Fields(serde_json::Error),
}

impl Line {
    /// Parses a line of any supported version.
    ///
    /// # Errors
    /// [`InvalidLine`] if the text is not a snapshot that this release can read.
    pub fn parse(text: &str) -> Result<Self, InvalidLine> {
        let mut snapshot: Value = serde_json::from_str(text).map_err(|_| InvalidLine::NotJson)?;

        let version = match snapshot["version"].as_u64() {
            Some(version) if snapshot["schema"] == SCHEMA => version,
            _ => return Err(InvalidLine::NotSnapshot),
        };
        if version > VERSION.into() {
            return Err(InvalidLine::LaterVersion(version));
        }
        if version < VERSION_MIN.into() {
            return Err(InvalidLine::EarlierVersion(version));
        }

        if version == 6 {
            upgrade_6_to_7(&mut snapshot);
        }
        serde_json::from_value(snapshot).map_err(InvalidLine::Fields)
    }
}

/// Converts a snapshot of version 6. Fields that version 7 has dropped are ignored later, like all unknown fields.
fn upgrade_6_to_7(snapshot: &mut Value) {
    snapshot["version"] = json!(7);
    add_unexpected_misses(snapshot);

    for gateway in snapshot["gateways"].as_array_mut().into_iter().flatten() {
        if let Some(traffic) = gateway.get_mut("traffic")
            && let Some(totals) = total_traffic(traffic)
        {
            *traffic = totals;
        }

        // This condition hid the replica's state. An incident of the same name still reports the clock.
        if let Some(condition) = gateway.pointer_mut("/health/condition")
            && *condition == "wrong_clock"
        {
            *condition = json!("unknown");
        }
    }
}

/// Sums the traffic that version 6 listed by class. Returns `None` if the traffic is unknown or malformed.
fn total_traffic(classes: &Value) -> Option<Value> {
    let bytes = |class: &str| classes[class]["bytes"].as_u64();
    let repair_bytes = bytes("repair")?;
    let sent_bytes = repair_bytes
        .saturating_add(bytes("push")?)
        .saturating_add(bytes("control")?);
    Some(json!({ "sent_bytes": sent_bytes, "repair_bytes": repair_bytes }))
}

/// Adds the miss cause `unexpected` to all results. Version 6 counted those misses under its other causes.
fn add_unexpected_misses(snapshot: &mut Value) {
    let add_to = |owner: &mut Value| {
        if let Some(Value::Object(causes)) = owner.pointer_mut("/results/miss_causes") {
            causes.insert("unexpected".to_owned(), json!(0.0));
        }
    };

    add_to(snapshot);
    for list in ["models", "tenants", "workers"] {
        for row in snapshot[list].as_array_mut().into_iter().flatten() {
            add_to(row);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rejected_line_has_its_reason() {
        let line = |fields: &str| format!("{{\"schema\":\"{SCHEMA}\",{fields}}}");

        for (text, reason) in [
            ("{\"schema\":".to_owned(), "not JSON"),
            ("[6]".to_owned(), "not a snapshot"),
            ("{\"version\":7}".to_owned(), "not a snapshot"),
            (line("\"version\":5"), "version 5 is too old"),
            (line("\"version\":99"), "version 99 is from a later release"),
            (line("\"version\":6"), "invalid snapshot"),
            (
                line("\"version\":6,\"gateways\":[1,{\"traffic\":[],\"health\":2}]"),
                "invalid snapshot",
            ),
        ] {
            let error = Line::parse(&text).expect_err("the line is invalid");
            assert!(error.to_string().contains(reason), "{text}: {error}");
        }
    }
}
