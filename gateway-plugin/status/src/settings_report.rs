//! [`SettingsReport`]: all settings of one gateway, which it sends to its peers whenever they change.
//!
//! The summaries that gateways exchange every second have room for only a few settings, so the report travels in a
//! register of its own. Gateways of release 0.1.0 neither send nor read it.

use std::collections::BTreeMap;
use std::sync::Arc;

use covey_mesh::input::sanitize_text;
use serde::{Deserialize, Serialize};

/// A gateway's settings, without secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SettingsReport {
    /// The gateway's name.
    pub gateway: String,
    /// The gateway's zone. Only gateways with the same zone and role are compared.
    pub zone: Option<String>,
    /// `gateway`, `picker` or `embedded`.
    pub role: String,
    /// The settings in effect, by name. Each value completes the sentence "gw-2 has …".
    pub values: BTreeMap<String, String>,
    /// The changed settings that take effect only after a restart.
    pub needs_restart: Vec<String>,
}

impl SettingsReport {
    /// Encodes the report with its field names, so that later releases can add fields.
    #[must_use]
    pub fn encode(&self) -> Arc<[u8]> {
        let bytes = rmp_serde::to_vec_named(self).expect("plain data should serialize");
        bytes.into()
    }

    /// Decodes a peer's report, and makes its texts safe to display. Returns `None` if the bytes are not a report.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let report: Self = rmp_serde::from_slice(bytes).ok()?;
        let safe = |text: &String| String::from(sanitize_text(text));

        let values = report.values.iter();
        Some(Self {
            gateway: safe(&report.gateway),
            zone: report.zone.as_ref().map(safe),
            role: safe(&report.role),
            values: values
                .map(|(name, value)| (safe(name), safe(value)))
                .collect(),
            needs_restart: report.needs_restart.iter().map(safe).collect(),
        })
    }
}
