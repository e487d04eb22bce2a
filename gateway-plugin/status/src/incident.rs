//! [`Incident`]: one current problem of the mesh. One cause is one incident, however many gateways report it.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Effect of every problem that separates replicas.
pub(crate) const SEPARATE: &str =
    "This fails no request. A conversation that moves between these gateways can miss its cache.";

/// A current problem.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incident {
    /// Name of its [`IncidentKind`](crate::IncidentKind).
    pub kind: String,
    /// Whether it needs action now.
    pub severity: Severity,
    /// The problem, as a sentence.
    pub what: String,
    /// The affected gateways, workers or models.
    #[serde(rename = "where")]
    pub location: String,
    /// Time of its start, as far as the gateways know it.
    pub since_ms: u64,
    /// Its effect on requests, in sentences.
    pub effect: String,
    /// What the operator should do, in sentences.
    pub action: String,
}

/// Urgency of an incident, the highest first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[derive(strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Severity {
    /// Requests fail, or the mesh is broken.
    Critical,
    /// Requests are served, but with fewer cache hits or less capacity.
    #[default]
    Warning,
}

impl Severity {
    /// Returns the name used in snapshots, metrics and texts.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The sentences of an [`Incident`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Text {
    /// The problem, without a full stop.
    pub what: String,
    /// Its effect on requests.
    pub effect: String,
    /// What the operator should do.
    pub action: String,
}

impl Text {
    pub(crate) fn new(
        what: impl Into<String>,
        effect: impl Into<String>,
        action: impl Into<String>,
    ) -> Self {
        Self {
            what: what.into(),
            effect: effect.into(),
            action: action.into(),
        }
    }
}

impl fmt::Display for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {} {}", self.what, self.effect, self.action)
    }
}
